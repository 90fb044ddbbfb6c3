"""Consumers and admin clients under interrupts, after a fork and with green threads.

Each test runs a script in a new interpreter, because it changes state that belongs to the whole process.
"""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.env import Env

pytestmark = pytest.mark.slow


def run_script(script: str, *arguments: object, soak: int = 1) -> None:
    command = [sys.executable, "-c", script, *map(str, arguments)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=55 * soak)
    assert result.returncode == 0, result.stderr
    assert "Traceback" not in result.stderr, result.stderr


INTERRUPTS = """
import os, random, signal, sys
import rayqueue

servers, topic = sys.argv[1:3]
package, interrupts = os.path.dirname(rayqueue.__file__), 0

def interrupt(_, frame):
    # An interrupt in the application's own code could discard a record that the consumer has already returned.
    global interrupts
    while frame is not None and not frame.f_code.co_filename.startswith(package):
        frame = frame.f_back
    if frame is not None:
        interrupts += 1
        raise KeyboardInterrupt

def interrupted(call, max_delay_s):
    signal.setitimer(signal.ITIMER_REAL, 1e-6 + random.random() ** 3 * max_delay_s)
    try:
        call()
    except KeyboardInterrupt:
        pass
    signal.setitimer(signal.ITIMER_REAL, 0)

signal.signal(signal.SIGALRM, interrupt)
sys.unraisablehook = lambda unraisable: None  # Python reports an interrupt in a finalizer here.
"""

INTERRUPTED_READS = """
mapped, total = sys.argv[3] == "True", int(sys.argv[4])
consumer = rayqueue.Consumer(
    topic, bootstrap_servers=servers, group_id=topic, auto_offset_reset="earliest", mapped_reads=mapped,
    max_partition_fetch_bytes=4096, auto_commit_interval_ms=5,
)
results, offsets = [], {0: [], 1: []}

def iterate():
    for message in consumer:
        results.append(message)
        if random.random() < 0.1 or message.offset == total - 1:
            break

calls = [
    lambda: results.append(consumer.poll(1)),
    lambda: results.extend(consumer.consume(17, 1)),
    lambda: results.append(consumer.consume_arrow(17, 1)),
    iterate,
]
while min(map(len, offsets.values())) < total:
    interrupted(random.choice(calls), 0.002)
    for result in results:
        if isinstance(result, rayqueue.Message):
            records = [(result.partition, result.offset)]
        else:
            records = [(row["partition"], row["offset"]) for row in result.to_pylist()] if result else []
        for partition, offset in records:
            assert offset == len(offsets[partition]), (partition, offset, len(offsets[partition]))
            offsets[partition].append(offset)
    results.clear()
consumer.close()
assert interrupts > 20, interrupts
"""


def test_interrupts_at_random_times_lose_and_duplicate_no_record(env: Env, mapped_reads, soak):
    topic, total = env.topic(2), 5_000 * soak
    for partition in (0, 1):
        for _ in range(0, total, 50):
            env.fill(topic, 50, partition)
    run_script(INTERRUPTS + INTERRUPTED_READS, env.servers, topic, mapped_reads, total, soak=soak)
    assert [offset.committed for offset in env.admin.describe_group(topic).offsets] == [total, total]


INTERRUPTED_REQUESTS = """
admin = rayqueue.AdminClient(servers)
consumer = rayqueue.Consumer(bootstrap_servers=servers, group_id=topic, auto_offset_reset="earliest")
partition = (topic, 0)
consumer.assign(partition)
calls = [
    admin.list_topics,
    lambda: admin.describe_topic(topic),
    lambda: consumer.commit(offsets={partition: 1}),
    lambda: consumer.committed(partition),
    lambda: consumer.get_watermark_offsets(partition),
    lambda: consumer.seek_to_end(partition),
    lambda: consumer.position(partition),
]
while interrupts < 300:
    interrupted(random.choice(calls), 0.002)
assert admin.describe_topic(topic).records == 3
consumer.seek(partition, 2)
assert consumer.poll(20).offset == 2
consumer.commit()
assert consumer.committed(partition) == 3
consumer.close()
admin.close()
"""


def test_interrupted_requests_leave_the_clients_usable(env: Env):
    topic = env.topic()
    env.fill(topic, 3)
    run_script(INTERRUPTS + INTERRUPTED_REQUESTS, env.servers, topic)


FORKED_WORKERS = """
import multiprocessing, pickle, sys
import rayqueue

servers, topic = sys.argv[1:]
settings = {"bootstrap_servers": servers, "auto_offset_reset": "earliest"}
admin = rayqueue.AdminClient(servers)
consumer = rayqueue.Consumer(topic, group_id=topic, **settings)
assert consumer.poll(20).offset == 0
(member,) = admin.describe_group(topic).members

def work(number):
    try:
        consumer.poll(0)
    except rayqueue.RayQueueError:
        consumer.close()  # This must not remove the parent from its group.
    else:
        raise AssertionError("The child used the parent's consumer.")
    with pickle.loads(pickle.dumps(admin)) as own_admin:
        assert topic in own_admin.list_topics()
    with rayqueue.Consumer(topic, group_id=f"{topic}-{number}", stop_at="latest", **settings) as own:
        assert [message.offset for message in own] == [0, 1, 2]

workers = [multiprocessing.get_context("fork").Process(target=work, args=[number]) for number in range(3)]
for worker in workers:
    worker.start()
for worker in workers:
    worker.join(30)
    assert worker.exitcode == 0
assert [other.member_id for other in admin.describe_group(topic).members] == [member.member_id]
assert consumer.poll(20).offset == 1
consumer.close()
"""


def test_forked_workers_create_their_own_clients(env: Env):
    topic = env.topic()
    env.fill(topic, 3)
    run_script(FORKED_WORKERS, env.servers, topic)


GREEN_THREADS = """
from gevent import monkey
monkey.patch_all()
import sys
import gevent
import rayqueue

servers, topic, mapped = sys.argv[1:]
with rayqueue.AdminClient(servers) as admin:
    admin.create_topic(topic)
settings = {"bootstrap_servers": servers, "auto_offset_reset": "earliest", "mapped_reads": mapped == "True"}
consumers = [rayqueue.Consumer(topic, **settings), rayqueue.Consumer(topic, group_id=topic, **settings)]
assert [consumer.poll(0.05) for consumer in consumers] == [None, None]
readers = [gevent.spawn(consumer.poll, None) for consumer in consumers]
gevent.sleep(0)  # The readers start to wait, which must not block this greenlet.
with rayqueue.Producer(bootstrap_servers=servers) as producer:
    producer.produce(topic, b"v").result(20)
assert [reader.get(timeout=20).value for reader in readers] == [b"v", b"v"]
with gevent.Timeout(0.05, False):
    consumers[1].poll(None)
consumers[1].commit()
assert consumers[1].committed((topic, 0)) == 1
readers = [gevent.spawn(list, consumer) for consumer in consumers]
gevent.sleep(0)
for consumer in consumers:
    consumer.close()
assert [reader.get(timeout=20) for reader in readers] == [[], []]
"""


def test_clients_cooperate_with_gevent(env: Env, group, mapped_reads):
    run_script(GREEN_THREADS, env.servers, group, mapped_reads)


UNCLOSED_CONSUMER = """
import sys
import rayqueue

servers, topic = sys.argv[1:]
consumer = rayqueue.Consumer(topic, bootstrap_servers=servers, group_id=topic, auto_offset_reset="earliest")
assert consumer.poll(20).offset == 0
raise SystemExit
"""


def test_exit_without_close_does_not_commit_the_record_in_progress(env: Env):
    topic = env.topic()
    env.fill(topic, 3)
    run_script(UNCLOSED_CONSUMER, env.servers, topic)
    assert env.read_numbers(topic, group_id=topic) == [0, 1, 2]


FORKS_DURING_COLLECTIONS = """
import faulthandler, gc, os, threading
import rayqueue

class Garbage:
    def __init__(self):
        self.cycle, self.is_collected = self, threading.Event()
        self.thread = threading.Thread(target=self.is_collected.wait)
        self.thread.start()

    def __del__(self):
        self.is_collected.set()
        self.thread.join()

faulthandler.dump_traceback_later(30, exit=True)
for allocations in range(1, 30):
    gc.set_threshold(1_000_000)
    Garbage()
    gc.set_threshold(gc.get_count()[0] + allocations)
    if (child := os.fork()) == 0:
        os._exit(0 if gc.isenabled() else 1)
    assert os.waitpid(child, 0)[1] == 0 and gc.isenabled()
    gc.collect()
"""


def test_fork_survives_a_garbage_collection_during_which_a_thread_ends():
    """A fork inspects the stacks of all threads. The script starts a collection at each allocation of that step."""
    run_script(FORKS_DURING_COLLECTIONS)
