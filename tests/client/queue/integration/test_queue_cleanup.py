"""A queue keeps its finished items on disk until the share coordinator has stored that they are finished."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from rayqueue import Queue
from rayqueue.server.share import active_partition, manager, queue_leader
from rayqueue.server.share.queue_leader import QueueLeader
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.env import TIMEOUT, Env, unique_name

ITEMS = 4
SEGMENT_BYTES = 1024


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Env]:
    with InProcessCluster(tmp_path_factory.mktemp("cluster")) as cluster, closing(Env(cluster)) as env:
        yield env


@pytest.mark.parametrize("has_running_task", [False, True], ids=["prefix", "behind-a-task"])
def test_segments_are_freed_only_after_the_state_is_stored(env: Env, monkeypatch, has_running_task: bool) -> None:
    name = unique_name("jobs")
    cleanups: list[QueueLeader] = []

    async def count_cleanup(leader: QueueLeader) -> None:
        if leader.share.group_id == name:
            cleanups.append(leader)

    monkeypatch.setattr(queue_leader, "CLEANUP_INTERVAL_S", 0.01)
    monkeypatch.setattr(QueueLeader, "_delete_if_expired", count_cleanup)  # Every cleanup ends with this call.
    queue = Queue(name=name, format="bytes", bootstrap_servers=env.servers)
    env.admin.alter_topic_config(name, {"segment.bytes": SEGMENT_BYTES})
    for _ in range(ITEMS):
        queue.put(bytes(SEGMENT_BYTES))
    size_before = env.partition(name).size
    share = wait_until(lambda: cleanups, TIMEOUT)[-1].share
    replica = env.cluster._replicas[0, 0]
    call_coordinator = share._services.store.call
    is_available = asyncio.Event()

    async def call_when_available(*arguments: object) -> object:
        await is_available.wait()
        return await call_coordinator(*arguments)

    def finish_waiting_items() -> None:
        share.serving_machine().purge(ITEMS)
        share.changed(store=True)
        cleanups.clear()

    with ExitStack() as tasks:
        if has_running_task:
            tasks.enter_context(queue.receive(timeout=TIMEOUT))
        with ExitStack() as outage, monkeypatch.context() as patch:
            outage.callback(replica.call_on_loop, is_available.set)
            patch.setattr(share._services.store, "call", call_when_available)
            patch.setattr(active_partition, "COORDINATOR_WAIT_S", 0.01)
            replica.call_on_loop(finish_waiting_items)
            wait_until(lambda: len(cleanups) >= 2, TIMEOUT, "a whole cleanup")
            assert not share.partition.leader.finished_ranges  # The replicas free these in the background.
            assert len(env.read(name)) == ITEMS
        wait_until(lambda: env.partition(name).size < size_before, TIMEOUT, "the segments to be freed")


def test_limit_for_deletions_applies_only_to_small_logs(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(queue_leader, "CLEANUP_INTERVAL_S", 0.01)
    monkeypatch.setattr(manager, "SMALL_DELETIONS_PER_S", 1e-6)  # The process starts without a token.
    with InProcessCluster(tmp_path) as cluster, closing(Env(cluster)) as env:
        for name, size in (("small", 1), ("large", queue_leader.SMALL_LOG_BYTES)):
            queue = Queue(name=name, bootstrap_servers=env.servers)
            queue.put(bytes(size))
            queue.get(timeout=TIMEOUT)
        wait_until(lambda: not env.partition("large").size)
        assert len(env.read("small")) == 1
