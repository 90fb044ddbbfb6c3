"""Queues whose workers break, leave or give items back while another one is healthy."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import suppress

import pytest

from rayqueue import Empty, Queue
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, unique_name


def open_workers(servers, *names, **options):
    """Returns handles of a new queue. Each one has other settings, so it is another worker."""
    queue = unique_name("jobs")
    return [Queue(name=queue, client_id=name, bootstrap_servers=servers, **options) for name in names]


def fail(queue, count):
    for _ in range(count):
        with suppress(OSError), queue.receive(timeout=TIMEOUT):
            raise OSError("No \x1b[2J disk")


def run_worker(queue, servers, statement):
    script = f"import os, rayqueue; queue = rayqueue.Queue(name={queue.name!r}, bootstrap_servers={servers!r}); "
    subprocess.run([sys.executable, "-c", script + statement], check=True, timeout=120)


def findings(env):
    return [finding.description for finding in env.admin.describe_health().findings if finding.subject == "queues"]


def test_empty_has_a_cause_while_an_item_is_reserved_for_an_idle_worker(env):
    healthy, broken = open_workers(env.servers, "healthy", "broken", max_deliveries=2)
    healthy.put_nowait_batch("ab")
    with healthy.receive():
        fail(broken, 1)
        with pytest.raises(Empty) as beside_busy_worker:
            broken.receive(block=False)
    with pytest.raises(Empty) as beside_idle_worker:
        broken.receive(timeout=0.01)
    assert beside_busy_worker.value.__cause__ is None and beside_idle_worker.value.__cause__ is not None
    assert healthy.get_nowait() == "b"


def test_item_returns_from_a_worker_that_gives_it_back(env):
    small, large = open_workers(env.servers, "small", "large", max_deliveries=2)
    small.put_nowait_batch(["small", "large"])
    small.receive().acknowledge()
    fail(large, 1)
    small.receive().give_back()
    assert large.get_nowait() == "large"


def test_interrupt_does_not_hand_a_last_delivery_to_a_broken_worker(env):
    healthy, broken = open_workers(env.servers, "healthy", "broken", max_deliveries=2)
    healthy.put_nowait_batch("ab")
    healthy.receive().acknowledge()
    fail(broken, 1)
    with pytest.raises(KeyboardInterrupt), healthy.receive():
        raise KeyboardInterrupt
    wait_until(lambda: healthy.qsize() == 1, TIMEOUT)
    with pytest.raises(Empty):
        broken.receive(block=False)


@pytest.mark.slow
def test_item_does_not_wait_for_a_worker_that_has_exited(env):
    (queue,) = open_workers(env.servers, "remaining", max_deliveries=2)
    queue.put_nowait_batch(["easy", "flaky"])
    run_worker(queue, env.servers, "queue.receive().acknowledge()")
    fail(queue, 1)
    assert queue.get(timeout=3) == "flaky"


@pytest.mark.slow
def test_last_delivery_passes_a_worker_that_dies_and_the_status_reports_the_wait(single):
    (healthy,) = open_workers(single.servers, "healthy", max_deliveries=2, lock_timeout=2)
    healthy.put_nowait_batch(["long", "good"])
    with healthy.receive():
        run_worker(healthy, single.servers, "task = queue.receive(); os._exit(0)")
        wait_until(lambda: healthy.qsize() == 1, TIMEOUT)
        with pytest.raises(subprocess.CalledProcessError):  # The call raises `Empty`.
            run_worker(healthy, single.servers, "task = queue.receive(timeout=1); os._exit(0)")
        (text,) = wait_until(lambda: findings(single), TIMEOUT)
        assert f"Process {os.getpid()} on 127.0.0.1" in text and "offset 1" in text
    with healthy.receive(timeout=TIMEOUT) as task:
        assert (task.value, task.delivery_count) == ("good", 2)
    wait_until(lambda: not findings(single), TIMEOUT)


@pytest.mark.slow
def test_status_names_a_broken_worker_until_it_succeeds(single):
    healthy, broken = open_workers(single.servers, "healthy", "broken")
    healthy.put_nowait_batch(range(20))
    with healthy.receive():
        fail(broken, 6)
    healthy.receive().acknowledge()
    (text,) = wait_until(lambda: [text for text in findings(single) if "in a row" in text], TIMEOUT)
    assert f"Process {os.getpid()} on 127.0.0.1" in text and "OSError: No" in text and "\x1b" not in text
    broken.receive(timeout=TIMEOUT).acknowledge()
    healthy.purge()
    wait_until(lambda: not findings(single), TIMEOUT)
    assert not healthy.dead_letters.qsize()
