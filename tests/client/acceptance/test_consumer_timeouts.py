"""Calls of the consumer and the admin client honor their timeouts when the cluster is dead or frozen.

A call that ignored its timeout would wait for ten minutes, so the tests need no tight limit on any duration.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest

import rayqueue
from rayqueue import Acl, NewTopic, errors
from tests.support import asyncio_adapters
from tests.support.env import TIMEOUT

SHORT_S = 0.2
LIMIT_S = 8.0  # This is less than the default `request.timeout.ms`.
PATIENT = {"request_timeout_ms": 600_000, "socket_connection_setup_timeout_ms": 600_000}
PARTITION = ("t", 0)

CLUSTER = """
import sys
from rayqueue.testing import InProcessCluster

with InProcessCluster(sys.argv[1]) as cluster:
    print(cluster.bootstrap_servers, flush=True)
    sys.stdin.read()
"""

# Each call uses a new consumer. Reads must return nothing, and lookups must raise a retriable error.
READS = {
    "poll": lambda consumer: consumer.poll(SHORT_S),
    "consume": lambda consumer: consumer.consume(timeout=SHORT_S),
    "consume_arrow": lambda consumer: consumer.consume_arrow(timeout=SHORT_S),
    "close": lambda consumer: consumer.close(timeout=SHORT_S),
}
LOOKUPS = {
    "committed": lambda consumer: consumer.committed(PARTITION, timeout=SHORT_S),
    "committed, unknown topic": lambda consumer: consumer.committed(("other", 0), timeout=SHORT_S),
    "get_watermark_offsets": lambda consumer: consumer.get_watermark_offsets(PARTITION, timeout=SHORT_S),
    "get_watermark_offsets, unknown topic": lambda consumer: consumer.get_watermark_offsets(("other", 0), SHORT_S),
    "offsets_for_times": lambda consumer: consumer.offsets_for_times({PARTITION: 0}, timeout=SHORT_S),
}
# These calls have no timeout argument, so `request.timeout.ms` limits them.
REQUESTS = {
    "subscribe": lambda consumer: consumer.subscribe("other"),
    "assign": lambda consumer: consumer.assign(("other", 0)),
    "commit": lambda consumer: consumer.commit(offsets={PARTITION: 1}),
    "asynchronous commit": lambda consumer: consumer.commit(offsets={PARTITION: 1}, asynchronous=True).result(),
    "seek_to_end": lambda consumer: (consumer.seek_to_end(), consumer.position(PARTITION)),
    "lag": lambda consumer: consumer.lag(),
    "iter_batches": lambda consumer: list(consumer.iter_batches(stop_at="latest")),
}
ADMIN_ARGUMENTS = {
    "abort_transaction": ("id",),
    "alter_cluster_config": ({"retention.ms": 1},),
    "alter_group_config": ("g", {"share.delivery.count.limit": 2}),
    "alter_topic_config": ("t", {"retention.ms": 1}),
    "alter_topic_schema": ("t",),
    "alter_user": ("u", "password"),
    "create_acls": ([Acl("u", "read", "topic", "t")],),
    "create_partitions": ("t", 2),
    "create_queue": ("q",),
    "create_topic": ("new",),
    "create_topics": ([NewTopic("new")],),
    "create_user": ("u", "password"),
    "delete_acls": ([Acl("u", "read", "topic", "t")],),
    "delete_group": ("g",),
    "delete_group_offsets": ("g", [PARTITION]),
    "delete_queue": ("q",),
    "delete_quota": ("u",),
    "delete_records": ({PARTITION: 1},),
    "delete_stage": ("s",),
    "list_files": ("s",),
    "retry_files": ("s",),
    "delete_topic": ("t",),
    "delete_user": ("u",),
    "describe_group": ("g",),
    "describe_group_config": ("g",),
    "describe_queue": ("q",),
    "describe_schema_history": ("t",),
    "describe_stage": ("s",),
    "describe_subject": ("s",),
    "describe_topic": ("t",),
    "describe_topic_config": ("t",),
    "describe_transaction": ("id",),
    "get_schema": (1,),
    "list_dead_letters": ("q",),
    "list_remote_files": ("t",),
    "preview_config_change": ({"retention.ms": 1},),
    "reassign_partitions": ({PARTITION: [0]},),
    "rebuild_manifests": ("t",),
    "resend_dead_letters": ("q",),
    "reset_group_offsets": ("g",),
    "restore_topic": ("t",),
    "scale_stage": ("s", 2),
    "set_quota": ({"producer_byte_rate": 1}, "u"),
    "pause_stage": ("s",),
    "resume_stage": ("s",),
    "replay_stage": ("s",),
    "rollback_stage": ("s",),
    "discard_dead_letters": ("s",),
    "stop_stage": ("s",),
}

pytestmark = [
    pytest.mark.blocking_only,  # These tests choose the clients themselves.
    pytest.mark.parametrize("clients", [rayqueue, asyncio_adapters], ids=["blocking", "asyncio"]),
    pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["dead", "frozen"]),
]


@pytest.fixture
def cluster(tmp_path, fault) -> Iterator[tuple[str, Callable[[], None]]]:
    """The address of a cluster in another process with one record in the topic "t", and a function to fail it."""
    command = [sys.executable, "-c", CLUSTER, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def fail() -> None:
            process.send_signal(fault)
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)

        try:
            servers = process.stdout.readline().strip()
            with rayqueue.AdminClient(servers) as admin, rayqueue.Producer(bootstrap_servers=servers) as producer:
                admin.create_topic("t")
                producer.produce("t", b"v").result(TIMEOUT)
            yield servers, fail
        finally:
            process.kill()


def outcomes(calls: dict[str, Callable[[], Any]]) -> dict[str, str]:
    """Makes the calls concurrently, and describes how each of them has ended within the limit."""

    def run(call: Callable[[], Any], future: Future[str]) -> None:
        try:
            future.set_result("returned a result" if call() else "returned nothing")
        except errors.RayQueueError as error:
            future.set_result("raised a retriable error" if error.retriable else repr(error))
        except Exception as error:
            future.set_result(repr(error))

    futures: dict[str, Future[str]] = {name: Future() for name in calls}
    for name, call in calls.items():
        threading.Thread(target=run, args=(call, futures[name]), daemon=True).start()
    wait(futures.values(), LIMIT_S)
    return {name: future.result() if future.done() else "is still waiting" for name, future in futures.items()}


@contextmanager
def members(clients: Any, servers: str, names: list[str], **settings: Any) -> Iterator[dict[str, Any]]:
    """Yields a consumer for each name. Each is the only member of its group, and has read the record."""
    settings = {"bootstrap_servers": servers, "auto_offset_reset": "earliest", **settings}
    consumers = {name: clients.Consumer("t", group_id=name, **settings) for name in names}
    try:
        assert all(consumer.poll(TIMEOUT) for consumer in consumers.values())
        yield consumers
    finally:
        for consumer in consumers.values():
            consumer.close(timeout=0)


@pytest.mark.slow
def test_timeout_arguments_are_honored(cluster, clients):
    servers, fail = cluster
    calls = READS | LOOKUPS
    with members(clients, servers, list(calls), **PATIENT) as consumers:
        fail()
        found = outcomes({name: partial(call, consumers[name]) for name, call in calls.items()})
    assert found == dict.fromkeys(READS, "returned nothing") | dict.fromkeys(LOOKUPS, "raised a retriable error")


@pytest.mark.slow
def test_request_timeout_limits_all_other_calls(cluster, clients):
    servers, fail = cluster
    settings = PATIENT | {"request_timeout_ms": 1_500}
    endings = {"unsubscribe": lambda consumer: consumer.unsubscribe(), "close": lambda consumer: consumer.close()}
    methods = [name for name in vars(rayqueue.AdminClient) if not name.startswith("_") and name != "close"]
    with (
        members(clients, servers, [*REQUESTS, *endings], **settings) as consumers,
        clients.AdminClient(servers, **settings) as admin,
    ):
        admin.describe_topic("t")
        fail()
        calls = {name: partial(call, consumers[name]) for name, call in (REQUESTS | endings).items()}
        calls |= {name: partial(getattr(admin, name), *ADMIN_ARGUMENTS.get(name, ())) for name in methods}
        found = outcomes(calls)
    assert found == dict.fromkeys(calls, "raised a retriable error") | dict.fromkeys(endings, "returned nothing")
