"""The disk space of a queue: finished items behind an unfinished one, and dead letters on a full disk."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from rayqueue import Queue, errors
from rayqueue.server.share import queue_leader
from rayqueue.server.share.active_partition import ActiveSharePartition
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.env import TIMEOUT, Env, unique_name
from tests.support.queue_support import reject

ITEM_BYTES = 100_000
SEGMENT_BYTES = 1 << 20
ITEMS = 80

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Env]:
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), brokers=3) as cluster, closing(Env(cluster)) as env:
        yield env


@pytest.fixture
def replicated(tmp_path: Path) -> Iterator[Env]:
    """A cluster for a test that injects faults."""
    with InProcessCluster(tmp_path, brokers=3) as cluster, closing(Env(cluster)) as env:
        yield env


@pytest.fixture(autouse=True)
def frequent_cleanup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_leader, "CLEANUP_INTERVAL_S", 0.05)


def small_queue(env: Env) -> Queue:
    queue = Queue(name=unique_name("jobs"), format="bytes", bootstrap_servers=env.servers)
    for name in (queue.name, f"dlq.{queue.name}"):
        env.admin.alter_topic_config(name, {"segment.bytes": SEGMENT_BYTES})
    return queue


def put_items(queue: Queue) -> None:
    for _ in range(ITEMS):
        queue.put(bytes(ITEM_BYTES))


def finish_items(queue: Queue) -> None:
    for _ in range(ITEMS):
        queue.get(timeout=TIMEOUT)


def is_small(env: Env, broker: int, name: str) -> bool:
    try:
        sizes = [path.stat().st_size for path in env.cluster.segment_files(broker, name)]
    except FileNotFoundError:
        return False  # The replica is replacing its segments.
    return 0 < sum(sizes) < 3 * SEGMENT_BYTES


def wait_until_small(env: Env, name: str, brokers: tuple[int, ...] = (0, 1, 2)) -> None:
    wait_until(lambda: all(is_small(env, broker, name) for broker in brokers))


@pytest.mark.parametrize("mapped_reads", [True, False])
def test_all_replicas_free_the_finished_items_behind_a_running_task(env: Env, mapped_reads: bool) -> None:
    queue = small_queue(env)
    queue.put(b"long")
    with queue.receive(timeout=TIMEOUT):
        put_items(queue)
        finish_items(queue)
        queue.put(b"last")
        wait_until_small(env, queue.name)
        values = [message.value for message in env.read(queue.name, mapped_reads=mapped_reads)]
        assert (values[0], values[-1]) == (b"long", b"last") and len(values) < ITEMS / 2
        described = env.admin.describe_queue(queue.name)
        assert (described.waiting, described.in_flight) == (1, 1)
    assert queue.get(timeout=TIMEOUT) == b"last"
    wait_until(lambda: env.partition(queue.name).start_offset == ITEMS + 2)


def test_delayed_item_keeps_only_its_segment(env: Env) -> None:
    queue = small_queue(env)
    queue.put(b"later", delay=3600)
    put_items(queue)
    finish_items(queue)
    wait_until_small(env, queue.name)
    assert env.read(queue.name)[0].value == b"later" and queue.purge() == 1


def test_nothing_is_freed_until_the_share_coordinator_has_stored_it(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    store, attempts = ActiveSharePartition.store, []

    async def fail_for_the_cleanup(share: ActiveSharePartition) -> None:
        if asyncio.current_task().get_coro().__name__ == "_clean_up_periodically":
            attempts.append(share)
            raise errors.RequestTimeout("The share coordinator is slow.")
        await store(share)

    queue = small_queue(env)
    queue.put(b"long")
    with queue.receive(timeout=TIMEOUT):
        with monkeypatch.context() as patch:
            patch.setattr(ActiveSharePartition, "store", fail_for_the_cleanup)
            put_items(queue)
            finish_items(queue)
            attempts.clear()
            wait_until(lambda: len(attempts) >= 3)
            assert len(env.read(queue.name)) == ITEMS + 1
        wait_until_small(env, queue.name)


def test_dead_letters_are_listed_across_freed_segments(env: Env) -> None:
    queue = small_queue(env)
    letters = Queue(name=f"dlq.{queue.name}", format="bytes", bootstrap_servers=env.servers)
    queue.put(b"first")
    reject(queue, 1)
    with letters.receive(timeout=TIMEOUT):
        put_items(letters)
        finish_items(letters)
        queue.put(b"last")
        reject(queue, 1)
        wait_until_small(env, letters.name)
        values = [letter.value for letter in env.admin.list_dead_letters(queue.name)]
    assert (values[0], values[-1]) == (b"first", b"last")


@pytest.mark.parametrize("loses_files", [False, True])
def test_follower_that_was_down_frees_the_space_and_can_lead(replicated: Env, loses_files: bool) -> None:
    env, queue = replicated, small_queue(replicated)
    queue.put(b"long")
    task = queue.receive(timeout=TIMEOUT)
    put_items(queue)
    leader, (absent, present) = env.leader(queue.name), env.followers(queue.name)
    env.cluster.stop_replica(absent)
    finish_items(queue)
    put_items(queue)
    finish_items(queue)
    wait_until_small(env, queue.name, (leader, present))
    if loses_files:
        env.cluster.delete_partition_files(absent, queue.name)
    env.cluster.start_replica(absent)
    env.wait_for_isr(queue.name)
    wait_until_small(env, queue.name)
    env.move_leader(queue.name, absent)
    queue.put(b"new")
    assert queue.get(timeout=TIMEOUT) == b"new"
    task.release()
    assert queue.get(timeout=TIMEOUT) == b"long" and queue.qsize() == 0


def test_full_disks_take_dead_letters_and_free_space_but_reject_clients(replicated: Env) -> None:
    env, queue = replicated, small_queue(replicated)
    queue.put_nowait_batch([b"long", b"broken"])
    put_items(queue)
    with queue.receive(timeout=TIMEOUT), ExitStack() as faults:
        for broker in range(3):
            faults.enter_context(env.cluster.full_disk(broker))
        queue.receive(timeout=TIMEOUT).reject("broken")
        finish_items(queue)
        wait_until(lambda: queue.in_flight() == 1)
        wait_until_small(env, queue.name)
        (letter,) = env.admin.list_dead_letters(queue.name)
        assert letter.value == b"broken" and len(env.partition(f"dlq.{queue.name}").isr) == 3
        with pytest.raises(errors.RayQueueError):
            env.producer(delivery_timeout_ms=500).produce(f"dlq.{queue.name}", b"forged").result()
    assert not any(b"forged" in env.stored_bytes(broker, f"dlq.{queue.name}") for broker in range(3))
