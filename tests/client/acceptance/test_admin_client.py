"""The blocking and the asyncio admin client under timeouts, cancellation, pickling and fork."""

from __future__ import annotations

import asyncio
import gc
import inspect
import multiprocessing
import pickle
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import rayqueue
from rayqueue import NewTopic, TopicPartition, errors
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, unique_name

# The arguments of every method that contacts the cluster.
CALLS = {
    "create_topic": ["t"],
    "create_topics": [[NewTopic("t")]],
    "delete_topic": ["t"],
    "list_subjects": [],
    "describe_subject": ["s"],
    "get_schema": [1],
    "list_remote_files": ["t"],
    "list_stored_topics": [],
    "restore_topic": ["t"],
    "create_backup": [],
    "rebuild_manifests": ["t"],
    "create_partitions": ["t", 2],
    "describe_group_config": ["g"],
    "alter_group_config": ["g", {"share.delivery.count.limit": 2}],
    "list_topics": [],
    "describe_topic": ["t"],
    "describe_topics": [],
    "describe_topic_config": ["t"],
    "alter_topic_config": ["t", {"retention.ms": 1}],
    "alter_topic_schema": ["t"],
    "describe_schema_history": ["t"],
    "describe_cluster_config": [],
    "alter_cluster_config": [{"retention.ms": 1}],
    "preview_config_change": [{"retention.ms": 1}],
    "describe_health": [],
    "delete_records": [{("t", 0): 0}],
    "describe_cluster": [],
    "elect_leaders": [],
    "reassign_partitions": [{("t", 0): [0]}],
    "list_partition_reassignments": [],
    "list_groups": [],
    "describe_group": ["g"],
    "reset_group_offsets": ["g"],
    "delete_group": ["g"],
    "delete_group_offsets": ["g", [("t", 0)]],
    "list_transactions": [],
    "describe_transaction": ["x"],
    "abort_transaction": ["x"],
    "list_stages": [],
    "describe_stage": ["s"],
    "scale_stage": ["s", 2],
    "pause_stage": ["s"],
    "resume_stage": ["s"],
    "replay_stage": ["s"],
    "rollback_stage": ["s"],
    "discard_dead_letters": ["s"],
    "stop_stage": ["s"],
    "delete_stage": ["s"],
    "list_files": ["s"],
    "retry_files": ["s"],
    "create_queue": ["q"],
    "delete_queue": ["q"],
    "list_queues": [],
    "describe_queue": ["q"],
    "describe_queues": [],
    "list_dead_letters": ["q"],
    "resend_dead_letters": ["q"],
    "create_user": ["ana"],
    "alter_user": ["ana", "password"],
    "delete_user": ["ana"],
    "list_users": [],
    "create_acls": [[rayqueue.Acl("ana", "read", "topic", "t")]],
    "delete_acls": [[rayqueue.Acl("ana", "read", "topic", "t")]],
    "list_acls": [],
    "set_quota": [{"producer_byte_rate": 1}, "ana"],
    "delete_quota": ["ana"],
    "list_quotas": [],
}


@pytest.fixture
def listener():
    """A socket that behaves like a frozen broker. The kernel accepts connections, and nothing responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(TIMEOUT)
        yield listener


def address_of(listener: socket.socket) -> str:
    return f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.fixture(params=["dead", "frozen"])
def unavailable(request, listener) -> str:
    return "127.0.0.1:1" if request.param == "dead" else address_of(listener)


def test_both_clients_have_the_same_methods():
    def signatures(client_class):
        return {name: inspect.signature(method) for name, method in vars(client_class).items() if name[0] != "_"}

    assert signatures(rayqueue.aio.AdminClient) == signatures(rayqueue.AdminClient)
    assert signatures(rayqueue.AdminClient).keys() == {*CALLS, "close"}


# The test's timeout is shorter than the time that a change may take on a reachable cluster.
@pytest.mark.slow
@pytest.mark.timeout(25)
def test_every_blocking_call_times_out(unavailable):
    with rayqueue.AdminClient(unavailable, request_timeout_ms=200) as admin, ThreadPoolExecutor(len(CALLS)) as pool:
        futures = [pool.submit(getattr(admin, name), *arguments) for name, arguments in CALLS.items()]
        for future in futures:
            assert isinstance(future.exception(), (errors.BrokerNotAvailable, errors.RequestTimeout))


@pytest.mark.timeout(25)
def test_every_asyncio_call_times_out(unavailable):
    async def main():
        async with rayqueue.aio.AdminClient(unavailable, request_timeout_ms=200) as admin:
            calls = (getattr(admin, name)(*arguments) for name, arguments in CALLS.items())
            return await asyncio.gather(*calls, return_exceptions=True)

    for outcome in asyncio.run(main()):
        assert isinstance(outcome, (errors.BrokerNotAvailable, errors.RequestTimeout))


@pytest.mark.parametrize("name", ["list_topics", "resend_dead_letters"])
def test_close_ends_a_call_in_another_thread(listener, name):
    admin = rayqueue.AdminClient(address_of(listener), request_timeout_ms="1h")
    with ThreadPoolExecutor() as pool:
        call = pool.submit(getattr(admin, name), *CALLS[name])
        with listener.accept()[0]:
            admin.close()
            assert isinstance(call.exception(TIMEOUT), errors.ClientClosed)
    with pytest.raises(errors.ClientClosed):
        admin.list_topics()


@pytest.mark.slow
def test_asyncio_client_manages_topics_and_groups_without_threads(env, group):
    topic = unique_name("t")

    async def main():
        before = set(threading.enumerate())
        async with rayqueue.aio.AdminClient(env.servers) as admin:
            await admin.list_topics()
            assert set(threading.enumerate()) <= before
            await admin.create_topic(topic, config={"retention.ms": "1d"})
            await admin.create_partitions(topic, 2)
            await admin.reset_group_offsets(group, topics=[topic])
            assert [offset.committed for offset in (await admin.describe_group(group)).offsets] == [0, 0]
            assert await admin.describe_topic(topic) == env.admin.describe_topic(topic)
            await admin.delete_topic(topic)
            with pytest.raises(errors.UnknownTopicOrPartition):
                await admin.describe_topic(topic)
        with pytest.raises(errors.ClientClosed):
            await admin.list_topics()

    asyncio.run(main())


@pytest.mark.slow
def test_asyncio_client_works_after_cancellation_at_any_point(env):
    topic = env.topic(partitions=2)

    async def main():
        cancelled = 0
        for iterations in range(60):
            async with rayqueue.aio.AdminClient(env.servers) as admin:
                call = asyncio.ensure_future(admin.describe_topic(topic))
                for _ in range(iterations):
                    await asyncio.sleep(0)
                cancelled += call.cancel()
                assert (await admin.describe_topic(topic)).records == 0
        assert cancelled

    asyncio.run(main())


def test_generator_argument_may_use_the_client(env):
    topic = env.topic()
    env.fill(topic, 3)
    ends = (TopicPartition(name, 0, env.admin.describe_topic(name).records) for name in [topic])
    assert env.admin.delete_records(ends) == {TopicPartition(topic, 0): 3}


def test_clients_are_pickled_as_their_settings(env):
    topic = env.topic()
    with pickle.loads(pickle.dumps(env.admin)) as copy:
        assert topic in copy.list_topics()

    async def main():
        async with pickle.loads(pickle.dumps(rayqueue.aio.AdminClient(env.servers))) as copy:
            return await copy.list_topics()

    assert topic in asyncio.run(main())


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_inherited_clients_work_in_a_forked_child(env):
    first, second = unique_name("t"), unique_name("t")
    async_admin = rayqueue.aio.AdminClient(env.servers)
    assert asyncio.run(async_admin.list_topics()) == env.admin.list_topics()

    def create_topics():
        env.admin.create_topic(first)
        asyncio.run(async_admin.create_topic(second))

    child = multiprocessing.get_context("fork").Process(target=create_topics, daemon=True)
    child.start()
    child.join(TIMEOUT)
    assert child.exitcode == 0
    assert {first, second} <= set(env.admin.list_topics())
    asyncio.run(async_admin.close())


@pytest.mark.slow
def test_garbage_collected_client_stops_its_thread(env):
    before = set(threading.enumerate())
    admin = rayqueue.AdminClient(env.servers)
    threads = set(threading.enumerate()) - before
    admin.list_topics()
    del admin
    gc.collect()
    wait_until(lambda: not any(thread.is_alive() for thread in threads), TIMEOUT)
