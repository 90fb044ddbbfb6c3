"""Reading a topic continuously as a sequence of Ray datasets.

Most tests inspect `stream.range` instead of executing the datasets, because a Ray Data job takes about a second.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

import rayqueue
from rayqueue import errors
from rayqueue.testing import wait_until
from tests.pipelines.datasets.acceptance.support import Records, Worker, assignment_sizes, datasets, open_stream
from tests.support.env import TIMEOUT, Env, unique_name
from tests.support.members import fill_partitions

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180), pytest.mark.usefixtures("ray_connection")]


@pytest.fixture
def group() -> str:
    return unique_name("group")


def records(partitions: int, start: int, end: int) -> Records:
    return [(partition, offset) for partition in range(partitions) for offset in range(start, end)]


def test_datasets_contain_the_records(env: Env, group):
    topic = env.topic(partitions=2)
    fill_partitions(env, topic, 2, 500)
    counts, values = [], []
    for dataset in open_stream(env, topic, group, columns=["offset", "value"], max_records=600):
        assert dataset.schema().names == ["offset", "value"]
        counts.append(dataset.count())
        values += [int(row["value"]) for row in dataset.take_all()]
    assert counts == [600, 400]
    assert sorted(values) == list(range(1000))


def test_available_now_reads_only_new_records_on_each_run(env: Env, group):
    topic = env.topic(partitions=3)
    assert list(open_stream(env, topic, group)) == []
    for start in (0, 10):
        fill_partitions(env, topic, 3, 10)
        assert list(datasets(open_stream(env, topic, group))) == [records(3, start, start + 10)]
    fill_partitions(env, topic, 3, 10)
    assert [len(dataset) for dataset in datasets(open_stream(env, topic, group, max_records=12))] == [12, 12, 6]


@pytest.mark.parametrize("ending", ["break", "exception"])
def test_unfinished_dataset_is_repeated_with_the_same_range(env: Env, group, ending):
    topic = env.topic(partitions=2)
    fill_partitions(env, topic, 2, 20)
    stream = open_stream(env, topic, group, max_records=10)
    with suppress(ZeroDivisionError):
        for number, _ in enumerate(stream):
            if number == 2 and ending == "break":
                break
            if number == 2:
                raise ZeroDivisionError
    unfinished = stream.range
    env.fill(topic, 50)
    ranges = [stream.range for _ in stream]
    assert ranges[0] == unfinished
    assert sum(one.offsets for one in ranges) == 20 + 50


def test_record_trigger_waits_for_enough_records(env: Env, group):
    topic = env.topic()
    env.fill(topic, 4)
    with closing(Worker(open_stream(env, topic, group, {"records": 5}))) as worker:
        wait_until(lambda: assignment_sizes(env, group) == [1])
        env.fill(topic, 1)
        assert wait_until(lambda: worker.finished) == [records(1, 0, 5)]


def test_time_trigger_yields_whatever_has_arrived(env: Env, group):
    topic = env.topic()
    with closing(Worker(open_stream(env, topic, group, 0.1))) as worker:
        for total in (3, 6):
            env.fill(topic, 3)
            wait_until(lambda total=total: worker.processed == records(1, 0, total))
    assert not env.admin.describe_group(group).members


def test_stop_commits_the_current_dataset(env: Env, group):
    topic = env.topic()
    env.fill(topic, 3)
    stream = open_stream(env, topic, group, 0)
    for _ in stream:
        stream.stop()
    assert env.admin.describe_group(group).lag == 0
    env.fill(topic, 3)
    stopped_early = open_stream(env, topic, group)
    stopped_early.stop()
    assert list(stopped_early) == []
    assert env.admin.describe_group(group).lag == 3


@pytest.mark.parametrize("handler", ["stop", "KeyboardInterrupt"])
def test_signal_ends_a_waiting_stream(env: Env, group, handler):
    stream = open_stream(env, env.topic(), group, {"records": 5})

    def send_signal() -> None:
        wait_until(lambda: assignment_sizes(env, group) == [1])
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        threading.Thread(target=send_signal).start()
        if handler == "stop":
            signal.signal(signal.SIGINT, lambda *_: stream.stop())
            assert list(stream) == []
        else:
            with pytest.raises(KeyboardInterrupt):
                list(stream)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert not env.admin.describe_group(group).members


def test_latest_starts_at_the_end_as_of_the_first_run(env: Env, group):
    topic = env.topic()
    env.fill(topic, 5)
    assert list(open_stream(env, topic, group, auto_offset_reset="latest")) == []
    env.fill(topic, 5)
    assert list(datasets(open_stream(env, topic, group, auto_offset_reset="latest"))) == [records(1, 5, 10)]


def test_deleted_records_raise_or_are_skipped(env: Env, group):
    topic = env.topic()
    env.fill(topic, 10)
    list(open_stream(env, topic, group))
    env.fill(topic, 10)
    env.admin.delete_records({(topic, 0): 15})
    with pytest.raises(errors.OffsetOutOfRange):
        list(open_stream(env, topic, group))
    assert list(datasets(open_stream(env, topic, group, on_missing="earliest"))) == [records(1, 15, 20)]


def test_deleted_topic_ends_the_stream_with_an_error(env: Env, group):
    topic = env.topic()
    env.fill(topic, 5)
    stream = datasets(open_stream(env, topic, group, 0))
    assert next(stream)
    env.admin.delete_topic(topic)
    with pytest.raises(errors.UnknownTopicOrPartition):
        next(stream)


@pytest.mark.parametrize("trigger", [0, "available_now"])
def test_recreated_topic_ends_the_stream_with_an_error(env: Env, group, trigger):
    topic = env.topic()
    env.fill(topic, 10)
    stream = datasets(open_stream(env, topic, group, trigger, max_records=5, metadata_max_age_ms=100))
    assert next(stream) == records(1, 0, 5)
    env.admin.delete_topic(topic)
    env.admin.create_topic(topic)
    env.fill(topic, 8)
    with pytest.raises(errors.UnknownTopicOrPartition):
        next(stream)
    assert list(datasets(open_stream(env, topic, group))) == [records(1, 0, 8)]


def test_topic_recreated_while_records_wait_for_the_trigger_raises(env: Env, group):
    topic = env.topic()
    env.fill(topic, 4)
    stream = open_stream(env, topic, group, {"records": 5})
    with ThreadPoolExecutor(1) as executor:
        first = executor.submit(next, datasets(stream))
        try:
            wait_until(lambda: assignment_sizes(env, group) == [1] and env.admin.describe_group(group).lag == 4)
            env.admin.delete_topic(topic)
            env.admin.create_topic(topic)
            env.fill(topic, 5)
            assert isinstance(first.exception(TIMEOUT), errors.UnknownTopicOrPartition)
        finally:
            stream.stop()


@pytest.mark.parametrize("auto_offset_reset", ["earliest", "latest"])
def test_records_deleted_while_a_dataset_is_processed_raise(env: Env, group, auto_offset_reset):
    topic = env.topic()
    assert list(open_stream(env, topic, group)) == []
    env.fill(topic, 20)
    stream = datasets(open_stream(env, topic, group, 0, max_records=5, auto_offset_reset=auto_offset_reset))
    assert next(stream) == records(1, 0, 5)
    env.admin.delete_records({(topic, 0): 20})
    with pytest.raises(errors.OffsetOutOfRange):
        next(stream)


def test_partitions_added_between_two_runs_are_read_from_their_start(env: Env, group):
    topic = env.topic()
    assert list(open_stream(env, topic, group, auto_offset_reset="latest")) == []
    env.admin.create_partitions(topic, 2)
    env.fill(topic, 2, partition=1)
    assert list(datasets(open_stream(env, topic, group, auto_offset_reset="latest"))) == [[(1, 0), (1, 1)]]


def test_added_partitions_are_read_from_their_start(env: Env, group):
    topic = env.topic()
    stream = open_stream(env, topic, group, 0, auto_offset_reset="latest", metadata_max_age_ms=300)
    with closing(Worker(stream)) as worker:
        wait_until(lambda: assignment_sizes(env, group) == [1])
        env.admin.create_partitions(topic, 2)
        env.fill(topic, 5, partition=1)
        wait_until(lambda: worker.processed == [(1, offset) for offset in range(5)])


def test_partitions_move_between_streams_only_between_datasets(env: Env, group):
    topic = env.topic(partitions=4)
    fill_partitions(env, topic, 4, 50)
    with closing(Worker(open_stream(env, topic, group, 0.02), paused=True)) as first:
        wait_until(lambda: first.current)
        with closing(Worker(open_stream(env, topic, group, 0.02))) as second:
            wait_until(lambda: len(assignment_sizes(env, group)) == 2)
            fill_partitions(env, topic, 4, 50)
            first.proceed.set()
            wait_until(lambda: assignment_sizes(env, group) == [2, 2])
            fill_partitions(env, topic, 4, 50)
            wait_until(lambda: len(first.processed) + len(second.processed) >= 600)
        fill_partitions(env, topic, 4, 50)
        wait_until(lambda: len(first.processed) + len(second.processed) >= 800)
    assert second.processed
    assert sorted(first.processed + second.processed) == records(4, 0, 200)


KILLED_STREAM = """
import sys, threading, rayqueue
servers, topic, group = sys.argv[1:]
stream = rayqueue.stream_topic(topic, group, 0, max_records=60, bootstrap_servers=servers)
for number, _ in enumerate(stream):
    if number == 1:
        print("digest", stream.range.digest, flush=True)
        threading.Event().wait()
"""


def test_dataset_of_a_killed_process_is_repeated_with_the_same_range(start_cluster, group, ray_address):
    env = start_cluster(config={"group.disconnect.grace.ms": 300})
    topic = env.topic(partitions=3)
    fill_partitions(env, topic, 3, 30)
    command = [sys.executable, "-c", KILLED_STREAM, env.servers, topic, group]
    environment = {**os.environ, "RAY_ADDRESS": ray_address}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            digest = next(line.split()[1] for line in process.stdout if line.startswith("digest"))
        finally:
            process.kill()
    fill_partitions(env, topic, 3, 30)
    stream = open_stream(env, topic, group)
    ranges = [stream.range for _ in stream]
    assert ranges[0].digest == digest
    assert [one.offsets for one in ranges] == [30, 90]


@pytest.mark.parametrize("session_expires", [False, True])
def test_stream_continues_after_a_group_coordinator_outage(single: Env, group, session_expires, caplog):
    topic = single.topic(partitions=3)
    fill_partitions(single, topic, 3, 10)
    settings = {"session_timeout_ms": 500 if session_expires else 60_000, "request_timeout_ms": 1000}
    with closing(Worker(open_stream(single, topic, group, 0, **settings), paused=True)) as worker:
        wait_until(lambda: worker.current)
        single.cluster.stop_group_coordinator(0)
        caplog.clear()
        worker.proceed.set()
        # The stream logs a warning when its commit fails or its session expires.
        wait_until(lambda: any(record.name == "rayqueue.stream" for record in caplog.records))
        single.cluster.start_group_coordinator(0)
        fill_partitions(single, topic, 3, 10)
        wait_until(lambda: set(worker.processed) == set(records(3, 0, 20)))
    if not session_expires:
        assert len(worker.processed) == 60


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"trigger": "hourly"}, errors.ConfigError),
        ({"max_records": 0}, errors.ConfigError),
        ({"on_missing": "skip"}, errors.ConfigError),
        ({"columns": ["valeu"]}, errors.SchemaMismatch),
        ({"auto_offset_reset": "newest"}, errors.ConfigError),
        ({"sesion_timeout_ms": 1000}, errors.ConfigError),
        ({"group_id": ""}, errors.ConfigError),
        ({"group_id": None}, errors.ConfigError),
        ({"topic": "nowhere"}, errors.UnknownTopicOrPartition),
    ],
)
def test_invalid_arguments_are_rejected_before_the_loop(env: Env, group, arguments, error):
    with pytest.raises(error):
        rayqueue.stream_topic(**{"topic": env.topic(), "group_id": group, **arguments}, bootstrap_servers=env.servers)


def test_dotted_consumer_settings_are_accepted(env: Env, group):
    topic = env.topic()
    env.fill(topic, 1)
    stream = open_stream(env, topic, group, **{"group.instance.id": "mine"})
    assert [env.admin.describe_group(group).members[0].instance_id for _ in stream] == ["mine"]


def test_remote_args_cause_no_deprecation_warning(env: Env, group: str):
    topic = env.topic()
    env.fill(topic, 3)
    remote_args = {"num_cpus": 0.5}
    assert [len(dataset.take_all()) for dataset in open_stream(env, topic, group, ray_remote_args=remote_args)] == [3]
