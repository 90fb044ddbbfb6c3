"""The calls of `rayqueue.Queue` whose requests the caller's thread sends."""

from __future__ import annotations

import gc
import itertools
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from types import CodeType

import pytest

from rayqueue import Empty, Full, Queue
from rayqueue.client.network import blocking_driver, client, direct, scheduler, transport
from rayqueue.client.queue import core
from rayqueue.client.share import acknowledgements, fetcher
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.env import TIMEOUT
from tests.support.interrupting import Interrupter, codes_of

_METHODS = codes_of(
    direct.DirectCalls,
    client.NodeConnection,
    transport.SocketTransport,
    blocking_driver.BlockingDriver,
    scheduler.TaskScheduler,
    scheduler.Future,
    core.QueueCore,
    acknowledgements.AcknowledgementSender,
    fetcher.ShareFetcher,
)
CLIENT_CODE = _METHODS | {inner for code in _METHODS for inner in code.co_consts if isinstance(inner, CodeType)}
# Each call has about a hundred points at which a signal can arrive. Trying all of them takes long.
STRIDES = [7, pytest.param(1, marks=pytest.mark.soak)]

# An interrupt can arrive between the creation of an operation and its start.
pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    with InProcessCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture
def open_queue(shared_cluster):
    """Returns a function that opens a queue and its connections. One failed delivery makes an item a dead letter."""

    def open_queue(**options):
        queue = Queue(bootstrap_servers=shared_cluster.bootstrap_servers, max_deliveries=1, **options)
        warm_up(queue)
        return queue

    return open_queue


def warm_up(queue):
    for _ in range(2):
        queue.put("warm")
        assert queue.get(timeout=TIMEOUT) == "warm"


def interrupters(stride):
    """Yields an interrupter for every n-th point of a call, until five calls in a row have ended before theirs."""
    misses, functions = 0, set()
    for moment in itertools.count(1, stride):
        interrupter = Interrupter(CLIENT_CODE, moment)
        gc.disable()  # The signal must not hit a finalizer.
        try:
            yield interrupter
        finally:
            gc.enable()
        functions.add(interrupter.place.partition(":")[0])
        misses = 0 if interrupter.place else misses + 1
        if misses == 5:
            break
    assert functions & {"send", "_send", "read", "bytes_received"}, "The caller's thread has done no I/O."


def is_interrupted(interrupter, call):
    try:
        with interrupter.armed():
            call()
    except KeyboardInterrupt:
        return True
    return False


@pytest.mark.slow
@pytest.mark.parametrize("stride", STRIDES)
def test_interrupted_put_writes_its_item_at_most_once(open_queue, stride):
    queue, received, confirmed = open_queue(), [], []
    for number, interrupter in enumerate(interrupters(stride)):
        if not is_interrupted(interrupter, lambda number=number: queue.put(number)):
            confirmed.append(number)
        for marker in ("first", "second"):
            queue.put(marker)
            while (item := queue.get(timeout=TIMEOUT)) != marker:
                received.append(item)
    assert len(received) == len(set(received)) and set(confirmed) <= set(received)


@pytest.mark.slow
@pytest.mark.parametrize("stride", STRIDES)
def test_interrupted_get_keeps_its_item(open_queue, stride):
    queue = open_queue()
    for number, interrupter in enumerate(interrupters(stride)):
        queue.put(number)
        if is_interrupted(interrupter, queue.get):
            assert queue.get(timeout=TIMEOUT) == number, interrupter.place
        warm_up(queue)
    assert (queue.size(), queue.dead_letters.size()) == (0, 0)


@pytest.mark.slow
def test_interrupted_task_is_finished_or_delivered_again(open_queue):
    queue = open_queue()
    for number, interrupter in enumerate(interrupters(stride=2)):
        tasks = []

        def work(tasks=tasks):
            tasks.append(queue.receive())
            tasks[0].acknowledge()

        queue.put(number)
        if is_interrupted(interrupter, work) and not tasks:
            with queue.receive(timeout=TIMEOUT) as task:
                assert (task.value, task.delivery_count) == (number, 1), interrupter.place
        wait_until(lambda: queue.in_flight() == 0)
        warm_up(queue)
    assert (queue.size(), queue.dead_letters.size()) == (0, 0)


@pytest.mark.slow
def test_other_threads_are_not_affected_by_interrupts(open_queue):
    queue, stopped = open_queue(), threading.Event()

    def take():
        items = []
        while not stopped.is_set() or queue.size():
            try:
                with queue.receive(timeout=0.05) as task:
                    items.append(task.value)
            except Empty:
                continue
        return items

    def give():
        for number in range(1000, 1100):
            queue.put(number)

    with ThreadPoolExecutor(3) as pool:
        takers, giver = [pool.submit(take), pool.submit(take)], pool.submit(give)
        try:
            for moment in range(1, 100):
                is_interrupted(Interrupter(CLIENT_CODE, moment), lambda moment=moment: queue.put(moment))
            giver.result()
        finally:
            stopped.set()
    items = [item for taker in takers for item in taker.result()]
    assert len(items) == len(set(items)) and set(range(1000, 1100)) <= set(items)


def test_signal_handler_can_put_the_item_for_which_its_thread_waits(open_queue):
    queue = open_queue()
    waiting = Interrupter({blocking_driver.BlockingDriver.wait_foreground.__code__}, 1, signal.SIGUSR1)
    previous = signal.signal(signal.SIGUSR1, lambda *_: (queue.put("late"), queue.size()))
    try:
        with waiting.armed():
            assert queue.get(timeout=TIMEOUT) == "late"
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_rejected_put_is_not_reported_as_an_unknown_outcome(open_queue):
    queue = open_queue(maxsize=1)
    queue.put(1)
    with pytest.raises(Full):
        queue.put_nowait(2)
    assert queue.get_nowait() == 1
    with pytest.raises(Empty):
        queue.get_nowait()
