"""Delays, time limits, late results, `join` and `purge` of a queue, and the faults that must not use an attempt."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta

import pytest

import rayqueue
from rayqueue import Empty, Queue, errors
from rayqueue.testing import wait_until
from tests.support.cli_support import USAGE_ERROR, Cli
from tests.support.env import TIMEOUT, unique_name

HOUR_S = 3600


@pytest.fixture
def open_queue(shared_cluster):
    def open_queue(**options):
        return Queue(name=unique_name("jobs"), bootstrap_servers=shared_cluster.bootstrap_servers, **options)

    return open_queue


# Delays


def test_other_items_pass_a_delayed_one(open_queue, env):
    queue = open_queue()
    queue.put("first")
    queue.put("in an hour", delay=timedelta(hours=1))
    queue.put("soon", delay=0.2)
    queue.put("second", delay=0)
    assert queue.get_nowait() == "first"
    assert {queue.get(timeout=TIMEOUT), queue.get(timeout=TIMEOUT)} == {"second", "soon"}
    with pytest.raises(Empty):
        queue.get_nowait()
    described = env.admin.describe_queue(queue.name)
    assert (queue.qsize(), described.waiting, described.delayed) == (1, 1, 1)


def test_release_chooses_the_delay_and_uses_an_attempt(open_queue):
    queue = open_queue(retry_delay=HOUR_S)
    queue.put("item")
    with queue.receive() as task:
        task.release(delay=0.05)
    with queue.receive(timeout=TIMEOUT) as task:
        assert task.delivery_count == 2
        asyncio.run(task.release_async("busy", delay="1h"))
    with pytest.raises(Empty):
        queue.get_nowait()


def test_giving_back_with_a_delay_uses_no_attempt(open_queue, env):
    queue = open_queue(max_deliveries=1)
    queue.put("item")
    with queue.receive() as task:
        with pytest.raises(errors.ConfigError):
            task.give_back(delay=-1)
        task.give_back(delay=0.01)
    with queue.receive(timeout=TIMEOUT) as task:
        assert task.delivery_count == 1
        asyncio.run(task.give_back_async(delay="1h"))
    queue.put("other")
    assert queue.get_nowait() == "other"
    described = env.admin.describe_queue(queue.name)
    assert (described.waiting, described.delayed, described.dead) == (1, 1, 0)


@pytest.mark.parametrize("seconds", [-1, float("nan"), float("inf"), 10**400, 1e9, "soon", "30", True])
def test_invalid_delay_or_time_limit_is_rejected(open_queue, seconds):
    with pytest.raises(errors.ConfigError):
        open_queue(time_limit=seconds)
    queue = open_queue()
    with pytest.raises(errors.ConfigError):
        queue.put("item", delay=seconds)
    queue.put("item")
    with queue.receive() as task, pytest.raises(errors.ConfigError):
        task.release(delay=seconds)
    queue.join(timeout=0)


@pytest.mark.slow
def test_delays_survive_a_failover_and_a_restart(start_cluster):
    env = start_cluster(brokers=3, config={"offsets.topic.num.partitions": 1})
    queue = Queue(name="jobs", bootstrap_servers=env.servers)
    queue.put("released")
    queue.receive().release(delay=HOUR_S)
    queue.put("given back")
    queue.receive().give_back(delay=HOUR_S)
    queue.put("put", delay=HOUR_S)
    queue.put("short", delay=2)

    env.cluster.kill_broker(leader := env.admin.describe_topic("jobs").partitions[0].leader)
    assert queue.get(timeout=TIMEOUT) == "short"
    env.cluster.start_broker(leader)
    env.cluster.stop()
    env.cluster.start()

    queue = Queue(name="jobs", bootstrap_servers=env.cluster.bootstrap_servers)
    queue.put("now")
    assert (queue.get(timeout=TIMEOUT), queue.qsize()) == ("now", 3)


@pytest.mark.slow
def test_delay_that_only_the_log_has_stored_survives_a_restart(single):
    queue = Queue(name="jobs", bootstrap_servers=single.servers)
    assert queue.qsize() == 0
    single.cluster.stop_group_coordinator(0)
    queue.put("later", delay=HOUR_S)
    queue.put("now")
    single.cluster.stop_replica(0)
    single.cluster.start_replica(0)
    single.cluster.start_group_coordinator(0)
    assert (queue.get(timeout=TIMEOUT), queue.qsize()) == ("now", 1)


# Time limits and late results


def test_task_that_exceeds_its_time_limit_fails_that_attempt(open_queue):
    queue = open_queue(time_limit=0.2, max_deliveries=2)
    queue.put("item")
    first = queue.receive()
    assert 0 <= first.time_left <= 0.2
    with queue.receive(timeout=TIMEOUT) as second:
        assert second.delivery_count == 2
        wait_until(lambda: first.time_left == 0)
        with pytest.raises(errors.InvalidRecordState):
            first.acknowledge()
        letter = queue.dead_letters.receive(timeout=TIMEOUT)
    assert (letter.value, letter.time_left) == ("item", None) and "time limit" in letter.error


WORKER_THAT_HOLDS_THE_GIL = """
import ctypes, sys, rayqueue
with rayqueue.Queue(name=sys.argv[1], bootstrap_servers=sys.argv[2]).receive(timeout=30) as task:
    print("received", flush=True)
    ctypes.PyDLL(None).getchar()  # This waits for the test without releasing the GIL.
    task.acknowledge()
"""


@pytest.mark.slow
def test_late_success_finishes_an_item_that_another_worker_holds(open_queue, env):
    queue = open_queue(lock_timeout=0.5, max_deliveries=2)
    queue.put("item")
    command = [sys.executable, "-c", WORKER_THAT_HOLDS_THE_GIL, queue.name, env.servers]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        worker.stdout.readline()
        task = queue.receive(timeout=TIMEOUT)
        worker.communicate(b"\n", timeout=TIMEOUT)
    assert worker.returncode == 0
    queue.join(timeout=TIMEOUT)
    task.release("The second delivery has failed.")
    assert (queue.qsize(), queue.in_flight(), env.admin.describe_queue(queue.name).dead) == (0, 0, 0)


# Faults of the cluster


@pytest.mark.slow
def test_worker_keeps_its_task_through_a_reset_connection(start_cluster):
    env = start_cluster(config={"group.disconnect.grace.ms": 1500})
    queue = Queue(name="jobs", max_deliveries=1, bootstrap_servers=env.servers)
    queue.put("item")
    task = queue.receive()
    with env.cluster.cut_client_link(0):
        pass
    with pytest.raises(Empty):  # The task's session makes no call until the grace period has ended.
        queue.dead_letters.get(timeout=2.5)
    task.acknowledge()


@pytest.mark.slow
@pytest.mark.parametrize("process", ["group_coordinator", "replica"])
def test_worker_keeps_all_of_its_tasks_through_an_outage(single, process):
    queue = Queue(name="jobs", max_deliveries=1, lock_timeout=1, bootstrap_servers=single.servers)
    queue.put_nowait_batch(range(3))
    with ExitStack() as tasks:
        for _ in range(3):
            tasks.enter_context(queue.receive())
            with pytest.raises(Empty):  # The tasks are then renewed by different requests.
                queue.dead_letters.get(timeout=0.2)
        getattr(single.cluster, f"stop_{process}")(0)
        with pytest.raises(Empty):
            queue.dead_letters.get(timeout=2)
        getattr(single.cluster, f"start_{process}")(0)
    queue.join(timeout=TIMEOUT)
    assert single.admin.describe_queue("jobs").dead == 0


# `join` and `purge`


def test_join_waits_for_waiting_delayed_and_running_items(open_queue):
    queue = open_queue()
    queue.put("item")
    with pytest.raises(TimeoutError):
        queue.join(timeout=0)
    with queue.receive() as task:
        with pytest.raises(TimeoutError):
            queue.join(timeout=0.05)
        task.release(delay=0.2)
    with ThreadPoolExecutor(1) as pool:
        joining = pool.submit(queue.join, TIMEOUT)
        with queue.receive(timeout=TIMEOUT) as task:
            assert not joining.done()
            task.reject()
        joining.result()
    assert queue.dead_letters.qsize() == 1


def test_task_that_was_given_back_cannot_end_the_next_delivery(open_queue):
    queue = open_queue()
    queue.put("item")
    first = queue.receive()
    first.give_back()
    with queue.receive(timeout=TIMEOUT):
        with pytest.raises(errors.InvalidRecordState):
            first.acknowledge()
        assert queue.in_flight() == 1


@pytest.mark.slow
def test_many_joins_do_not_hold_up_the_renewal_of_a_lock(env):
    async def main():
        queue = rayqueue.aio.Queue(lock_timeout=1, max_deliveries=1, bootstrap_servers=env.servers)
        await queue.put("item")
        task = await queue.receive(timeout=TIMEOUT)
        joins = asyncio.gather(*(queue.join(TIMEOUT) for _ in range(200)))
        with pytest.raises(Empty):
            await queue.dead_letters.get(timeout=2)
        await task.acknowledge_async()
        await joins

    asyncio.run(main())


def test_purge_keeps_running_tasks_and_dead_letters(open_queue, env):
    queue = open_queue(retry_delay=HOUR_S)
    queue.put_nowait_batch(["dead", "retried", "running", "waiting"])
    queue.put("delayed", delay=HOUR_S)
    queue.receive().reject()
    queue.receive().release()
    task = queue.receive()
    assert (queue.purge(), queue.purge()) == (3, 0)
    task.give_back()
    queue.put("new")
    assert (queue.get_nowait_batch(2), queue.dead_letters.get(timeout=TIMEOUT)) == (["running", "new"], "dead")


def test_asyncio_queue_has_delays_join_and_purge(env):
    async def main():
        queue = rayqueue.aio.Queue(time_limit=60, bootstrap_servers=env.servers)
        await queue.put("later", delay=HOUR_S)
        await queue.put("now")
        async with queue.receive(timeout=TIMEOUT) as task:
            assert task.value == "now" and task.time_left > 0
        assert await queue.purge() == 1
        await queue.join(timeout=TIMEOUT)

    asyncio.run(main())


def test_command_line_sets_a_time_limit_and_purges(env):
    cli, name = Cli(env.servers), unique_name("jobs")
    cli("queue", "create", name, "--time-limit", "10m")
    assert cli.json("group", "config", name)["share.record.time.limit.ms"]["value"] == "600000"
    Queue(name=name, bootstrap_servers=env.servers).put_nowait_batch(range(3))
    cli("queue", "purge", name, status=USAGE_ERROR)
    assert cli.json("queue", "purge", name, "--yes") == {"name": name, "removed": 3}
    assert cli.json("queue", "purge", f"dlq.{name}", "--yes")["removed"] == 0


# Tasks without an outcome


@pytest.mark.parametrize("event", ["the queue is deleted", "the cluster stops"])
def test_dropped_task_that_cannot_be_returned_logs_no_traceback(single, caplog, monkeypatch, event):
    queue = Queue(name="jobs", bootstrap_servers=single.servers)
    queue.put("item")
    task = queue.receive(timeout=TIMEOUT)
    if event == "the queue is deleted":
        single.admin.delete_queue("jobs")
    else:
        single.cluster.stop()
    monkeypatch.setattr("rayqueue.client.queue.core.OUTAGE_TIMEOUT_S", 0.1)
    caplog.clear()
    with caplog.at_level("INFO", "rayqueue.queue"):
        del task
        wait_until(lambda: any(record.exc_info or record.name == "rayqueue.queue" for record in caplog.records))
    assert [record for record in caplog.records if record.exc_info] == []
