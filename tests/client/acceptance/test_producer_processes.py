"""The producer under signals, finalizers, forks, green threads and the exit of its process."""

from __future__ import annotations

import subprocess
import sys

import pyarrow as pa
import pytest

from tests.support.env import Env

pytestmark = pytest.mark.slow

PRELUDE = """
import gc, multiprocessing, os, random, signal, sys, time
import rayqueue

servers, topic = sys.argv[1:]

def producer(**settings):
    return rayqueue.Producer(bootstrap_servers=servers, **settings)
"""


def run_script(env: Env, topic: str, script: str, before: str = "") -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", before + PRELUDE + script, env.servers, topic]
    result = subprocess.run(command, capture_output=True, text=True, timeout=55)
    assert result.returncode == 0, result.stderr
    assert "Traceback" not in result.stderr, result.stderr
    return result


UNCLOSED = """
def main(keep):
    unclosed = producer(linger_ms=100_000)
    for number in range(500):
        unclosed.produce(topic, b"%d" % number)
    unclosed.produce_batch(topic, [{"value": b"%d" % number} for number in range(500, 999)])
    unclosed.produce(topic, b"999", on_delivery=lambda error, record: print(record.offset, flush=True))
    keep(unclosed)

def in_child(keep):
    child = multiprocessing.get_context("fork").Process(target=main, args=(keep,))
    child.start()
    child.join()

kept = []
"""


@pytest.mark.parametrize("call", ["main(id)", "in_child(id)", "in_child(kept.append)"])
def test_unclosed_producer_delivers_before_its_process_exits(env: Env, call):
    topic = env.topic()
    assert run_script(env, topic, UNCLOSED + call).stdout.split() == ["999"]
    assert env.read_numbers(topic) == list(range(1000))


EXIT_HANDLER = """
import atexit
unclosed = producer(linger_ms=100_000)
# Ray registers such a handler, which stops a cluster that this process has started.
atexit.register(lambda: (print(len(unclosed)), unclosed.produce(topic, b"1")))
unclosed.produce(topic, b"0")
"""


def test_exit_flushes_before_earlier_exit_handlers_and_closes_after_them(env: Env):
    topic = env.topic()
    assert run_script(env, topic, EXIT_HANDLER).stdout.split() == ["0"]
    assert env.read_numbers(topic) == [0, 1]


EXIT_WITHOUT_A_LEADER = """
unclosed = producer(request_timeout_ms=300)
for _ in range(37):
    unclosed.produce(topic, b"v", on_delivery=lambda error, record: print(type(error).__name__))
"""


def test_exit_fails_and_counts_records_that_cannot_be_delivered(single: Env):
    topic = single.topic()
    single.cluster.stop_replica(0)
    result = run_script(single, topic, EXIT_WITHOUT_A_LEADER)
    assert result.stdout.split() == ["ClientClosed"] * 37
    assert "37" in result.stderr


FORK = """
shared = producer(linger_ms=100_000)
shared.produce(topic, b"0")
shared.flush()
inherited = shared.produce(topic, b"3")
if os.fork() == 0:
    assert len(shared) == shared.flush() == 0
    try:
        inherited.result()
    except rayqueue.RayQueueError:
        shared.produce(topic, b"1")
        shared.close()
        with producer() as new:
            new.produce(topic, b"2")
    os._exit(0)
os.wait()
shared.close()
"""


def test_producer_works_on_both_sides_of_a_fork(env: Env):
    topic = env.topic()
    run_script(env, topic, FORK)
    assert env.read_numbers(topic) == [0, 1, 2, 3]


INTERRUPTS = """
package, interrupts, armed = os.path.dirname(rayqueue.__file__), 0, False

def interrupt(_, frame):
    global armed, interrupts
    if armed and frame.f_code.co_filename.startswith(package):
        armed, interrupts = False, interrupts + 1
        raise KeyboardInterrupt

signal.signal(signal.SIGALRM, interrupt)
accepted, number = [], 0
with producer(buffer_memory=20_000) as shared:
    shared.produce_batch(topic, [{"value": b"-1"}]).result()
    while interrupts < 500:
        number += 1
        try:
            armed = True
            signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-6, 300e-6))
            if number % 10:
                future = shared.produce(topic, b"%d" % number)
            else:
                future = shared.produce_batch(topic, [{"value": b"%d" % number}])
            accepted.append(number)
            random.choice([future.result, future.result, future.done, shared.flush])()
        except KeyboardInterrupt:
            pass
        armed = False
        if number % 3 == 0:
            assert shared.flush(20) == 0
signal.setitimer(signal.ITIMER_REAL, 0)
print(*accepted)
"""


def test_random_interrupts_never_lose_duplicate_or_reorder_records(env: Env):
    topic = env.topic()
    accepted = set(map(int, run_script(env, topic, INTERRUPTS).stdout.split()))
    stored = env.read_numbers(topic)
    assert stored == sorted(set(stored))
    assert accepted <= set(stored)


SIGNAL_HANDLERS = """
futures = []
for trial in range(40):
    shared, results = producer(), []
    futures.append(shared.produce(topic, b"v"))

    def handler(*_):
        futures.append(shared.produce(topic, b"v"))
        results.extend([shared.flush(), shared.close()])

    signal.signal(signal.SIGALRM, handler)
    signal.setitimer(signal.ITIMER_REAL, random.uniform(0.001, 0.005))
    try:
        while True:
            future = shared.produce(topic, "v", key="k")
            futures.append(future)
            if trial % 2:
                future.result()
    except rayqueue.errors.ClientClosed:
        assert len(results) == 2
print(len({future.result(20).offset for future in futures}), len(futures))
"""


def test_signal_handler_can_produce_flush_and_close(env: Env):
    topic = env.topic()
    counts = run_script(env, topic, SIGNAL_HANDLERS).stdout.split()
    assert counts == [str(env.partition(topic).end_offset)] * 2


TERMINATION = """
shared = producer(linger_ms=100_000)
for number in range(1000):
    future = shared.produce(topic, b"%d" % number)
signal.signal(signal.SIGALRM, lambda *_: os._exit(shared.close()))
signal.setitimer(signal.ITIMER_REAL, 0.01)
future.result()
signal.pause()
"""


def test_close_in_a_signal_handler_delivers_before_it_returns(env: Env):
    topic = env.topic()
    run_script(env, topic, TERMINATION)
    assert env.read_numbers(topic) == list(range(1000))


FINALIZERS = """
shared, futures = producer(), []
shared.produce(topic, b"v").result()

class Garbage:
    def __init__(self):
        self.cycle = self

    def __del__(self):
        futures.append(shared.produce(topic, b"v"))
        shared.flush()

for _ in range(300):
    gc.set_threshold(random.randint(1, 40), 1, 1000)
    Garbage()
    futures.append(shared.produce(topic, b"v"))
    futures[-1].result()
gc.collect()
assert shared.close() == 0
assert sorted(future.result(0).offset for future in futures) == list(range(1, 601))
"""


def test_finalizer_can_produce_and_flush(env: Env):
    run_script(env, env.topic(), FINALIZERS)


GREEN_THREADS = """
import gevent

def work(start):
    for number in range(start, start + 50):
        shared.produce(topic, b"%d" % number, on_delivery=lambda *_: callbacks.append(gevent.sleep(0))).result()

callbacks = []
with producer(buffer_memory=1024, linger_ms=1) as shared:
    gevent.joinall([gevent.spawn(work, start) for start in range(0, 2000, 50)], raise_error=True)
assert len(callbacks) == 2000
unclosed = producer(linger_ms=100_000)
future = unclosed.produce(topic, b"2000")
with gevent.Timeout(0.05, False):
    future.result()
assert len(unclosed) == 1
"""


def test_producer_cooperates_with_gevent(env: Env):
    topic = env.topic()
    run_script(env, topic, GREEN_THREADS, before="from gevent import monkey; monkey.patch_all()\n")
    assert sorted(env.read_numbers(topic)) == list(range(2001))


def test_producing_records_does_not_import_pandas(env: Env):
    script = """
with producer(linger_ms=100_000) as shared:
    for number in range(1000):
        shared.produce(topic, b"v", None if number % 2 else b"k")
assert "pandas" not in sys.modules
"""
    run_script(env, env.topic(3), script)


POLLING_LOOP = """
with producer() as shared:
    shared.produce(topic, b"0")
    while len(shared):
        shared.poll(0.1)
"""


def test_polling_loop_lets_the_producer_deliver_under_gevent(env: Env):
    topic = env.topic()
    run_script(env, topic, POLLING_LOOP, before="from gevent import monkey; monkey.patch_all()\n")
    assert env.read_numbers(topic) == [0]


FORK_SERVER = """
code = f"import sys; sys.kept = shared; shared.produce({topic!r}, b'0')"
arguments = (code, {"shared": producer(linger_ms=100_000)})
child = multiprocessing.get_context("forkserver").Process(target=exec, args=arguments)
child.start()
child.join()
"""


def test_producer_that_is_passed_to_a_child_of_the_fork_server_delivers_at_exit(env: Env):
    topic = env.topic()
    run_script(env, topic, FORK_SERVER)
    assert env.read_numbers(topic) == [0]


LOG_HANDLER = """
import logging

class Handler(logging.Handler):
    def emit(self, record):
        if record.name == "root":
            try:
                shared.produce(topic, record.getMessage())
            except rayqueue.errors.BrokerNotAvailable:
                print("unavailable")
        else:
            print("warned")

servers = "127.0.0.1:1"
with producer(max_block_ms=5000) as shared:  # The producer logs a warning about its retries after three seconds.
    logging.getLogger().addHandler(Handler())
    logging.warning("message")
"""


def test_log_handler_can_wait_for_a_producer_that_logs(env: Env):
    assert run_script(env, "logs", LOG_HANDLER).stdout.split() == ["unavailable", "warned"]


TYPED_RECORD_ON_THE_LOOP = """
import asyncio, threading

def report(event, arguments):
    on_loop = threading.current_thread() is threading.main_thread()
    if on_loop and event == "import" and arguments[0].startswith("pandas"):
        print(arguments[0])

async def main():
    async with rayqueue.aio.Producer(bootstrap_servers=servers) as shared:
        await shared.send_and_wait(topic, {"number": 1})

sys.addaudithook(report)
asyncio.run(main())
"""


def test_asyncio_producer_does_not_import_pandas_on_the_loop(env: Env):
    topic = env.topic(schema=pa.schema([("number", pa.int64())]))
    assert run_script(env, topic, TYPED_RECORD_ON_THE_LOOP).stdout == ""
