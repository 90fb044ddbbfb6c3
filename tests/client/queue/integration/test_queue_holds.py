"""An open handle keeps an unnamed queue from expiring."""

from __future__ import annotations

import asyncio
import pickle
from collections import Counter
from collections.abc import Iterator
from contextlib import closing

import pytest

from rayqueue import Queue, aio
from rayqueue.server.share import queue_leader
from rayqueue.server.share.queue_leader import QueueLeader
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.env import TIMEOUT, Env, unique_name


class Leaders:
    """Makes the expiration of a queue due as soon as its present leader has a hold on it, and watches the outcome."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._checks: Counter[str] = Counter()
        self._held: set[QueueLeader] = set()
        delete_if_expired = QueueLeader._delete_if_expired

        async def check(leader: QueueLeader) -> None:
            if leader._is_held():
                self._held.add(leader)
            if leader in self._held:
                leader._used_at_s -= 2 * 24 * 3600
                await delete_if_expired(leader)
                self._checks[leader.share.group_id] += 1

        monkeypatch.setattr(queue_leader, "CLEANUP_INTERVAL_S", 0.01)
        monkeypatch.setattr(QueueLeader, "_delete_if_expired", check)

    def wait_until_kept(self, name: str) -> None:
        target = self._checks[name] + 3
        wait_until(lambda: self._checks[name] >= target, TIMEOUT, "the queue to outlast its expiration")


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Env]:
    with InProcessCluster(tmp_path_factory.mktemp("cluster")) as cluster, closing(Env(cluster)) as env:
        yield env


@pytest.fixture
def leaders(monkeypatch: pytest.MonkeyPatch) -> Leaders:
    return Leaders(monkeypatch)


def idle_handle(servers: str):
    return Queue(bootstrap_servers=servers)


def unused_copy(servers: str):
    return pickle.loads(pickle.dumps(Queue(bootstrap_servers=servers)))


def dead_letters(servers: str):
    return Queue(bootstrap_servers=servers).dead_letters


def asyncio_producer(servers: str):
    queue = aio.Queue(bootstrap_servers=servers)
    asyncio.run(queue.put("item"))
    return queue


def original_of_the_copy_that_created_it(servers: str):
    queue = aio.Queue(bootstrap_servers=servers)
    asyncio.run(pickle.loads(pickle.dumps(queue)).put("item"))
    return queue


@pytest.mark.parametrize(
    "open_handle",
    [
        unused_copy,
        *(
            pytest.param(one, marks=pytest.mark.slow)
            for one in (idle_handle, dead_letters, asyncio_producer, original_of_the_copy_that_created_it)
        ),
    ],
)
def test_queue_lasts_as_long_as_its_last_handle(env: Env, leaders: Leaders, open_handle) -> None:
    other = Queue(bootstrap_servers=env.servers)  # It keeps the connection open.
    handle = open_handle(env.servers)
    name = handle.name.removeprefix("dlq.")
    leaders.wait_until_kept(name)
    assert name in env.admin.list_topics()
    del handle
    wait_until(lambda: name not in env.admin.list_topics())
    leaders.wait_until_kept(other.name)
    assert other.empty()


@pytest.mark.slow
def test_idle_handle_holds_its_queue_at_each_new_leader(tmp_path, leaders: Leaders) -> None:
    with InProcessCluster(tmp_path, brokers=3) as cluster, closing(Env(cluster)) as env:
        queue = Queue(bootstrap_servers=env.servers)
        queue.put("item")
        leaders.wait_until_kept(queue.name)
        cluster.kill_broker(env.partition(queue.name).leader)
        leaders.wait_until_kept(queue.name)
        cluster.stop()
        cluster.start()
        leaders.wait_until_kept(queue.name)
        assert queue.get(timeout=TIMEOUT) == "item"


def test_use_during_the_last_check_of_the_leadership_cancels_the_expiration(env: Env, monkeypatch) -> None:
    checks: list[QueueLeader] = []
    name = unique_name("jobs")
    delete_if_expired = QueueLeader._delete_if_expired

    async def use_during_check(leader: QueueLeader) -> None:
        if leader.share.group_id == name:
            leader._used_at_s -= 2 * 3600
            asyncio.get_running_loop().call_soon(leader.note_use)
            await delete_if_expired(leader)
            checks.append(leader)

    monkeypatch.setattr(queue_leader, "CLEANUP_INTERVAL_S", 0.01)
    monkeypatch.setattr(QueueLeader, "_delete_if_expired", use_during_check)
    env.admin.create_queue(name)
    env.admin.alter_topic_config(name, {"queue.expiration.ms": "1h"})
    checks.clear()
    wait_until(lambda: len(checks) >= 3 or name not in env.admin.list_topics())
    assert name in env.admin.list_topics()
