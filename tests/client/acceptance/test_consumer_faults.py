"""A consumer during broker restarts, deletions, signals and forks."""

from __future__ import annotations

import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from rayqueue import TopicPartition, errors
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, numbers, take


def run_script(script: str, *arguments: str) -> None:
    result = subprocess.run([sys.executable, "-c", script, *arguments], capture_output=True, text=True, timeout=50)
    assert result.returncode == 0, result.stderr


@pytest.mark.slow
def test_broker_restarts_cause_no_gap_and_no_duplicate(single: Env, mapped_reads):
    topic = single.topic(2)
    for partition in (0, 1):
        single.fill(topic, 50, partition)
    consumer = single.consumer(topic, mapped_reads=mapped_reads)
    messages = take(consumer, 30)
    for start in (50, 60):
        single.cluster.stop_replica(0)
        messages += consumer.consume(5, timeout=0.1)
        single.cluster.start_replica(0)
        for partition in (0, 1):
            single.fill(topic, 10, partition, start)
    messages += take(consumer, 140 - len(messages))
    for partition in (0, 1):
        assert numbers([m for m in messages if m.partition == partition]) == list(range(70))


@pytest.mark.slow
def test_consumer_continues_when_any_replica_stops(replicated: Env, mapped_reads):
    env, topic = replicated, replicated.topic()
    consumer = env.consumer(topic, mapped_reads=mapped_reads)
    for broker in range(3):
        env.cluster.stop_replica(broker)
        env.fill(topic, 1, start=broker)
        assert numbers(take(consumer, 1)) == [broker]
        env.cluster.start_replica(broker)
        env.wait_for_isr(topic)


@pytest.mark.slow
def test_known_partitions_can_be_assigned_while_the_cluster_is_down(single: Env, mapped_reads):
    topic = single.topic()
    single.fill(topic, 10)
    consumer = single.consumer(topic, mapped_reads=mapped_reads)
    take(consumer, 10)
    single.cluster.stop_broker(0)
    consumer.assign(TopicPartition(topic, 0, 3))
    messages = consumer.consume(2, timeout=0.1)
    with pytest.raises(errors.BrokerNotAvailable):
        single.consumer(request_timeout_ms=300).assign(TopicPartition(topic, 0, 0))
    single.cluster.start_broker(0)
    assert numbers(messages + take(consumer, 7 - len(messages))) == list(range(3, 10))


@pytest.mark.slow
def test_new_consumer_waits_for_a_broker(single: Env):
    topic = single.topic()
    single.fill(topic, 5)
    single.cluster.stop_broker(0)
    restart = threading.Timer(0.3, single.cluster.start_broker, [0])
    restart.start()
    try:
        assert single.read_numbers(topic) == list(range(5))
    finally:
        restart.join()


@pytest.mark.slow
def test_offset_outside_the_log_is_reset_by_the_policy(env: Env, mapped_reads):
    topic = env.topic()
    env.fill(topic, 20)
    env.admin.delete_records({(topic, 0): 12})
    consumer = env.consumer(mapped_reads=mapped_reads, auto_offset_reset="earliest")
    consumer.assign([TopicPartition(topic, 0, 5)])
    assert numbers(take(consumer, 8)) == list(range(12, 20))
    consumer.seek((topic, 0), 10_000)
    assert numbers(take(consumer, 8)) == list(range(12, 20))


@pytest.mark.slow
def test_deleted_topic_raises_until_the_subscription_changes(env: Env, mapped_reads):
    topic, other = env.topic(), env.topic()
    env.fill(topic, 3)
    consumer = env.consumer(topic, mapped_reads=mapped_reads)
    take(consumer, 3)
    env.admin.delete_topic(topic)
    for _ in range(2):
        with pytest.raises(errors.UnknownTopicOrPartition):
            consumer.poll(TIMEOUT)
    env.fill(other, 2)
    consumer.subscribe(other)
    assert numbers(take(consumer, 2)) == [0, 1]


def test_recreated_topic_is_read_from_its_beginning(env: Env):
    topic = env.topic()
    env.fill(topic, 3)
    consumer = env.consumer(topic)
    take(consumer, 3)
    env.admin.delete_topic(topic)
    with pytest.raises(errors.UnknownTopicOrPartition):
        consumer.poll(TIMEOUT)
    env.admin.create_topic(topic)
    env.producer().produce(topic, b"new").result(TIMEOUT)

    def poll_new_topic():
        try:
            return consumer.poll(0.1)
        except errors.UnknownTopicOrPartition:  # The consumer has not refreshed its metadata yet.
            return None

    message = wait_until(poll_new_topic)
    assert (message.offset, message.value) == (0, b"new")


def test_keyboard_interrupt_ends_a_poll_and_leaves_the_consumer_usable(env: Env):
    topic = env.topic()
    consumer = env.consumer(topic)
    interrupt = threading.Timer(0.2, signal.pthread_kill, [threading.get_ident(), signal.SIGINT])
    with pytest.raises(KeyboardInterrupt):
        interrupt.start()
        consumer.poll(TIMEOUT)
    env.fill(topic, 1)
    assert numbers(take(consumer, 1)) == [0]


def test_poll_from_a_second_thread_is_rejected(env: Env):
    consumer, failures = env.consumer(), []
    with ThreadPoolExecutor(1) as pool:
        # The callback runs inside the first thread's poll.
        consumer.subscribe(env.topic(), on_assign=lambda *_: failures.append(pool.submit(consumer.poll, 0).exception()))
        wait_until(lambda: consumer.poll(0) or failures)
    assert isinstance(failures[0], errors.RayQueueError)
    assert consumer.poll(0) is None


def test_closed_consumer_rejects_calls(env: Env):
    consumer = env.consumer(env.topic())
    consumer.close()
    consumer.close()
    with pytest.raises(errors.RayQueueError):
        consumer.poll(0)


RELEASES_SOCKETS = """
import contextlib, gc, os, sys
from rayqueue import Consumer
from rayqueue.testing import wait_until

def open_sockets():
    gc.collect()
    sockets = []
    for fd in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):  # The descriptor has been closed since it was listed.
            if os.readlink(f"/proc/self/fd/{fd}").startswith("socket:"):
                sockets.append(fd)
    return sockets

def connected_consumer():
    consumer = Consumer(sys.argv[2], bootstrap_servers=sys.argv[1], auto_offset_reset="earliest")
    assert consumer.poll(20) is not None
    assert open_sockets() != inherited
    return consumer

inherited = open_sockets()
closed = connected_consumer()
closed.close()
wait_until(lambda: open_sockets() == inherited, 20, "the closed consumer's sockets to close")
connected_consumer()
wait_until(lambda: open_sockets() == inherited, 20, "the dropped consumer's sockets to close")
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="The test reads /proc/self/fd.")
def test_closed_or_garbage_collected_consumer_releases_its_sockets(env: Env):
    topic = env.topic()
    env.fill(topic, 1)
    run_script(RELEASES_SOCKETS, env.servers, topic)


FORKS = """
import gc, os, signal, sys
from rayqueue import AdminClient, Consumer

servers, topic = sys.argv[1:]
consumer = Consumer(topic, bootstrap_servers=servers, group_id=topic, auto_offset_reset="earliest")
assert consumer.poll(20).offset == 0
gc.disable()
cycle = [AdminClient(servers)]  # A connected client that only the child's garbage collector will find.
cycle[0].list_topics()
cycle.append(cycle)
del cycle
if (child := os.fork()) == 0:
    signal.alarm(20)
    gc.collect()
    sys.exit(7)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
assert consumer.poll(20).offset == 1
consumer.commit()
consumer.close()
"""


@pytest.mark.slow
def test_exit_of_a_forked_child_does_not_affect_the_parents_clients(env: Env):
    topic = env.topic()
    env.fill(topic, 2)
    run_script(FORKS, env.servers, topic)
