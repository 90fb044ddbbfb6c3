"""How the process of a queue's worker forks and ends."""

from __future__ import annotations

import re
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from rayqueue import Queue
from tests.support.env import TIMEOUT, unique_name

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

GUIDE = Path(__file__).parents[4] / "docs/guides/work-queues.md"
PRELUDE = """
import multiprocessing, os, signal, sys, threading, time
import rayqueue

def open_queue():
    return rayqueue.Queue(name=sys.argv[1], bootstrap_servers=sys.argv[2])
"""
# Three threads hold a task, and two wait for one.
THREADS = """
def start_threads():
    queue = open_queue()
    holding = threading.Semaphore(0)

    def work():
        with queue.receive():
            holding.release()
            threading.Event().wait()

    for _ in range(5):
        threading.Thread(target=work, daemon=True).start()
    for _ in range(3):
        holding.acquire()
"""


@pytest.fixture
def queue(shared_cluster):
    return Queue(name=unique_name("jobs"), max_deliveries=1, bootstrap_servers=shared_cluster.bootstrap_servers)


@pytest.fixture
def run_worker(queue, shared_cluster):
    def run_worker(*parts: str) -> subprocess.CompletedProcess[str]:
        script = "\n".join(map(textwrap.dedent, [PRELUDE, *parts]))
        command = [sys.executable, "-c", script, queue.name, shared_cluster.bootstrap_servers]
        return subprocess.run(command, capture_output=True, text=True, timeout=120)

    return run_worker


def test_orderly_exits_with_threads_use_no_attempt(queue, run_worker):
    queue.put_nowait_batch(range(3))
    script = """
        rayqueue.Queue  # The child inherits the imported modules.
        child = multiprocessing.get_context("fork").Process(target=start_threads)
        child.start()
        child.join()
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        start_threads()
        signal.raise_signal(signal.SIGTERM)
    """
    assert "KeyboardInterrupt" in run_worker(THREADS, script).stderr
    assert (queue.qsize(), queue.in_flight()) == (3, 0)
    assert sorted(queue.get_nowait_batch(3)) == [0, 1, 2]


def test_crash_fails_the_tasks_of_all_threads(queue, run_worker):
    queue.put_nowait_batch(range(3))
    assert run_worker(THREADS, "start_threads(); raise MemoryError").returncode == 1
    assert sorted(queue.dead_letters.get(timeout=TIMEOUT) for _ in range(3)) == [0, 1, 2]


def test_exit_in_a_task_uses_an_attempt_unless_a_signal_has_stopped_the_worker(queue, run_worker):
    queue.put_nowait_batch(["exits", "times out", "is stopped"])
    script = """
        queue = open_queue()
        signal.signal(signal.SIGALRM, lambda *_: sys.exit())
        signal.signal(signal.SIGTERM, lambda number, frame: sys.exit())
        for number in (None, signal.SIGALRM, signal.SIGTERM):
            try:
                with queue.receive():
                    sys.exit() if number is None else signal.raise_signal(number)
            except SystemExit:
                pass
    """
    assert run_worker(script).returncode == 0
    assert queue.get_nowait() == "is stopped"
    assert {queue.dead_letters.get(timeout=TIMEOUT) for _ in range(2)} == {"exits", "times out"}


def test_timer_of_the_guide_ends_only_a_worker_that_hangs(queue, run_worker, shared_cluster):
    (recipe,) = re.findall(r"^def process_or_exit.*?(?=\n\n\n)", GUIDE.read_text(), re.DOTALL | re.MULTILINE)
    Queue(name=queue.name, time_limit=2, bootstrap_servers=shared_cluster.bootstrap_servers)
    queue.put_nowait_batch([0, 3600])
    script = """
        queue = open_queue()
        with queue.receive() as task:
            process_or_exit(task, time.sleep)
        for thread in threading.enumerate():
            if isinstance(thread, threading.Timer):
                thread.join()
        print("survived", flush=True)
        with queue.receive() as task:
            process_or_exit(task, time.sleep)
    """
    worker = run_worker(recipe, script)
    assert (worker.returncode, worker.stdout) == (1, "survived\n")
    assert queue.dead_letters.get(timeout=TIMEOUT) == 3600


@pytest.mark.parametrize("module", ["stringprep", "rayqueue.client.queue.core"])
def test_child_works_after_a_fork_during_an_import_on_another_thread(queue, run_worker, module):
    """The I/O thread imports the first module. The application's thread imports the second one."""
    script = f"""
        importing = threading.Event()
        forking = threading.Event()

        def pause_import(event, arguments):
            if event == "import" and arguments[0] == {module!r} and not importing.is_set():
                importing.set()
                forking.wait()
                time.sleep(0.2)  # A fork that does not wait happens during this time.

        sys.addaudithook(pause_import)
        os.register_at_fork(before=forking.set)
        parent = threading.Thread(target=lambda: open_queue().put("parent"))
        parent.start()
        assert importing.wait(60)
        child = multiprocessing.get_context("fork").Process(target=lambda: open_queue().put("child"), daemon=True)
        child.start()
        child.join(60)
        parent.join()
    """
    assert run_worker(script).returncode == 0
    assert sorted(queue.get_nowait_batch(2)) == ["child", "parent"]
