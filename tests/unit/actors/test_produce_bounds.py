"""What bounds a produce stream: the requests of one, and the bytes of all."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import rayqueue
from rayqueue.actors.driver import RunInLoop
from rayqueue.actors.replication.produce_stream import ByteBudget, Window
from rayqueue.testing import wait_until
from rayqueue.testing.inprocess import InProcessCluster

WAIT_S = 20.0


def in_thread(function: Callable[[], object]) -> threading.Thread:
    thread = threading.Thread(target=function, daemon=True)
    thread.start()
    return thread


def is_blocked(thread: threading.Thread) -> bool:
    thread.join(0.05)
    return thread.is_alive()


def test_a_window_lets_no_more_in_than_its_size_until_a_place_is_given_back() -> None:
    window = Window(2)
    window.acquire()
    window.acquire()
    third = in_thread(window.acquire)
    assert is_blocked(third)
    window.release()
    third.join(WAIT_S)
    assert not third.is_alive()
    assert is_blocked(in_thread(window.acquire)), "the place that came free has been taken"


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
def test_no_place_of_a_window_is_lost_or_made_and_no_release_is_missed(size: int) -> None:
    window, rounds, inside, most = Window(size), 20_000, [0], [0]
    lock = threading.Lock()

    def leave() -> None:
        with lock:
            inside[0] -= 1
        window.release()

    with ThreadPoolExecutor(4) as others:

        def take() -> None:
            for _ in range(rounds):
                window.acquire()
                with lock:
                    inside[0] += 1
                    most[0] = max(most[0], inside[0])
                others.submit(leave)

        taking = in_thread(take)
        taking.join(60)
        assert not taking.is_alive(), "a release was missed"
    assert inside[0] == 0 and 1 <= most[0] <= size


def test_a_budget_lets_bytes_in_while_they_fit_and_one_request_always() -> None:
    budget = ByteBudget(100)
    budget.acquire(500)  # larger than all of it, but alone
    second = in_thread(lambda: budget.acquire(60))
    assert is_blocked(second)
    budget.release(500)
    second.join(WAIT_S)
    assert not second.is_alive()
    budget.acquire(40)
    waiting = [in_thread(lambda: budget.acquire(50)) for _ in range(2)]
    assert all(map(is_blocked, waiting))
    budget.release(60)
    wait_until(lambda: sum(thread.is_alive() for thread in waiting) == 1, WAIT_S, "room for one of them")
    budget.release(40)
    for thread in waiting:
        thread.join(WAIT_S)
        assert not thread.is_alive()


def test_what_waits_for_a_follower_does_not_keep_others_out(tmp_path: Path) -> None:
    """Bytes that are in the log are held no longer, however long the ack takes: else a partition whose followers are
    away would stop all that its leader's process leads."""
    with InProcessCluster(tmp_path, brokers=2, config={"queued.max.bytes": 1 << 20}) as cluster:
        admin = rayqueue.AdminClient(bootstrap_servers=cluster.bootstrap_servers)
        admin.create_topic("slow", replication_factor=2, config={"min.insync.replicas": 2})
        admin.create_topic("well", partitions=2, replication_factor=1)
        leader = admin.describe_topic("slow").partitions[0].leader
        beside = next(one.partition for one in admin.describe_topic("well").partitions if one.leader == leader)
        led = next(one for one in cluster._replicas[leader, 0]._table if one.topic == "slow")
        follower, goes_on = cluster._replicas[1 - leader, 0], threading.Event()
        follower._driver.post(RunInLoop(lambda: goes_on.wait(WAIT_S)))
        with (
            rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as first,
            rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as second,
        ):
            waiting = first.produce("slow", bytes(900_000))
            wait_until(lambda: led.log.log_end_offset == 1, WAIT_S, "that it is written")
            second.produce("well", bytes(200_000), partition=beside).result(WAIT_S / 2)
            assert not waiting.done()
            goes_on.set()
            assert waiting.result(WAIT_S).offset == 0
