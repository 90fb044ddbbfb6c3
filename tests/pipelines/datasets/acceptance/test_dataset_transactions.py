"""Atomic dataset writes, `stream.write`, and datasets that are read from topics with transactions."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
import uuid
from contextlib import closing
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import pyarrow as pa
import pytest
import ray
from ray.data.checkpoint import CheckpointConfig

import rayqueue
from rayqueue import TopicPartition, errors
from rayqueue.testing import wait_until
from tests.pipelines.datasets.acceptance.support import (  # noqa: F401
    ROWS,
    Worker,
    assignment_sizes,
    fill_with_gaps,
    numbered,
    open_stream,
    small_blocks,
)
from tests.server.transactions.acceptance.support import transactional, values, write
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, Env, unique_name
from tests.support.members import fill_partitions

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


def all_offsets(topic: str, servers: str) -> rayqueue.TopicRange:
    return rayqueue.topic_range(topic, isolation_level="read_uncommitted", bootstrap_servers=servers)


def test_dataset_has_only_committed_records(env: Env) -> None:
    topic, producer = env.topic(2), transactional(env)
    total = fill_with_gaps(env, topic, 2)
    with producer.transaction():
        producer.produce(topic, b"-1").result(TIMEOUT)
        for isolation_level, others in (("read_committed", 0), ("read_uncommitted", 201)):
            dataset = rayqueue.read_topic(topic, isolation_level=isolation_level, bootstrap_servers=env.servers)
            assert dataset.count() == total + others
            assert sorted(int(row["value"]) for row in dataset.take_all()) == [-1] * others + list(range(total))


def test_stream_counts_records_instead_of_offsets(env: Env) -> None:
    topic, group, producer = env.topic(), unique_name("group"), transactional(env)
    write(producer, topic, [b"aborted"] * 9, commit=False)
    assert list(open_stream(env, topic, group, max_records=4)) == []
    assert env.admin.describe_group(group).lag == 0

    write(producer, topic, [b"x"] * 4)
    write(producer, topic, [b"aborted"] * 9, commit=False)
    with closing(Worker(open_stream(env, topic, group, {"records": 5}))) as worker:
        wait_until(lambda: assignment_sizes(env, group) == [1])
        env.fill(topic, 1)
        wait_until(lambda: worker.finished)
    assert rayqueue.read_topic(worker.stream.range, bootstrap_servers=env.servers).count() == 5


def test_stream_starts_after_the_transaction_of_its_predecessor(env: Env) -> None:
    topic, group, producer = env.topic(), unique_name("group"), transactional(env)
    env.fill(topic, 5)
    producer.init_transactions()
    producer.begin_transaction()
    producer.send_offsets_to_transaction([TopicPartition(topic, 0, 3)], group)
    with closing(Worker(open_stream(env, topic, group, 0))) as worker:
        wait_until(lambda: assignment_sizes(env, group) == [1])
        producer.commit_transaction()
        assert wait_until(lambda: worker.finished) == [[(0, 3), (0, 4)]]


def test_only_the_successful_run_of_a_random_task_is_committed(env: Env, tmp_path: Path) -> None:
    topic, servers, mark = env.topic(3), env.servers, tmp_path / "killed"

    def generate(_: Any) -> Any:
        run = uuid.uuid4().hex
        for index in range(10):
            yield {"value": [f"{run} {index} {row}" for row in range(100)], "key": [uuid.uuid4().hex] * 100}
        if not mark.exists():
            wait_until(lambda: all_offsets(topic, servers).offsets >= 300)
            mark.write_text(run)
            os.kill(os.getpid(), signal.SIGKILL)

    dataset = ray.data.range(1, override_num_blocks=1).map_batches(generate)
    result = rayqueue.write_topic(dataset, topic, atomic=True, bootstrap_servers=servers)

    committed = values(env, topic)
    assert len(committed) == len(set(committed)) == result.records == result.written.offsets == 1000
    assert len({value.split()[0] for value in committed} - {mark.read_bytes()}) == 1
    assert not any(value.startswith(mark.read_bytes()) for value in committed)
    assert rayqueue.written_by(topic, result.write_id, bootstrap_servers=servers) == result.written
    both_runs = rayqueue.written_by(
        topic, result.write_id, isolation_level="read_uncommitted", bootstrap_servers=servers
    )
    assert both_runs.offsets >= 1300


def test_failed_write_is_aborted_at_once(env: Env) -> None:
    topic, servers = env.topic(), env.servers

    def fail(first: int) -> None:
        if first >= ROWS - 500:
            wait_until(lambda: all_offsets(topic, servers))
            raise ValueError("the source is broken")

    with pytest.raises(errors.WriteFailed) as caught:
        rayqueue.write_topic(numbered(fail, tasks=1), topic, atomic=True, bootstrap_servers=servers)
    env.default_producer.produce(topic, b"later").result(TIMEOUT)
    assert values(env, topic) == [b"later"]
    assert len(values(env, topic, isolation_level="read_uncommitted")) > 1
    assert not rayqueue.written_by(topic, caught.value.write_id, bootstrap_servers=servers)


def test_interrupted_write_is_aborted_at_once(env: Env, tmp_path: Path) -> None:
    topic, servers, driver, mark = env.topic(), env.servers, os.getpid(), tmp_path / "interrupted"

    def interrupt(first: int) -> None:
        if first >= ROWS - 500 and not mark.exists():
            wait_until(lambda: all_offsets(topic, servers))
            # Ray can run the task again, and a second signal would interrupt the next test.
            with contextlib.suppress(FileExistsError):
                (tmp_path / "signalled").mkdir()
                os.kill(driver, signal.SIGINT)
            wait_until(mark.exists)

    with pytest.raises(KeyboardInterrupt):
        rayqueue.write_topic(numbered(interrupt, tasks=1), topic, atomic=True, bootstrap_servers=servers)
    mark.touch()
    env.default_producer.produce(topic, b"later").result(TIMEOUT)
    assert values(env, topic) == [b"later"]


def test_write_outlasts_the_longest_transaction_timeout_and_is_reported(start_cluster, tmp_path: Path) -> None:
    timeout_s, mark = 4, tmp_path / "paused"
    env = start_cluster(config={"transaction.max.timeout.ms": 1000 * timeout_s})
    topic, servers = env.topic(), env.servers

    def pause(first: int) -> None:
        if first >= ROWS - 500 and not mark.exists():
            mark.touch()
            wait_until(lambda: all_offsets(topic, servers))
            time.sleep(1.5 * timeout_s)
            with rayqueue.AdminClient(servers) as admin:
                mark.write_text(" ".join(admin.describe_health().problems))

    settings = {"transaction.timeout.ms": 1000 * timeout_s}
    dataset = numbered(pause, tasks=1)
    rayqueue.write_topic(dataset, topic, atomic=True, producer_config=settings, bootstrap_servers=servers)
    assert f"rayqueue transaction abort write-{topic}" in mark.read_text()
    assert len(values(env, topic)) == ROWS and env.admin.describe_health().healthy


# No public call can inject a fault between the last task of a write and its commit.
COMMIT = "rayqueue.pipelines.datasets.transaction.WriteTransaction.commit"


def test_write_that_is_stuck_is_aborted_as_advised(start_cluster, monkeypatch) -> None:
    env = start_cluster(config={"transaction.max.timeout.ms": 4000})
    topic, commit = env.topic(), resolve_name(COMMIT)

    def commit_after_the_advice(transaction: Any, writers: list[int]) -> None:
        (problem,) = wait_until(lambda: env.admin.describe_health().problems)
        Cli(env.servers).follow(problem, "abort")
        wait_until(lambda: env.admin.describe_health().healthy)
        commit(transaction, writers)

    monkeypatch.setattr(COMMIT, commit_after_the_advice)
    dataset, settings = ray.data.from_arrow(pa.table({"value": [b"a"]})), {"transaction.timeout.ms": 4000}
    with pytest.raises(errors.RayQueueError):
        rayqueue.write_topic(dataset, topic, atomic=True, producer_config=settings, bootstrap_servers=env.servers)
    assert values(env, topic) == [] and env.admin.describe_health().healthy


def test_unconfirmed_commit_is_reported_as_unknown(start_cluster, monkeypatch) -> None:
    env = start_cluster(brokers=1)
    topic, commit = env.topic(), resolve_name(COMMIT)

    def commit_without_a_coordinator(transaction: Any, writers: list[int]) -> None:
        env.cluster.stop_group_coordinator(0)
        commit(transaction, writers)

    monkeypatch.setattr(COMMIT, commit_without_a_coordinator)
    dataset, settings = ray.data.from_arrow(pa.table({"value": [b"a"]})), {"max.block.ms": 5000}
    with pytest.raises(errors.CommitOutcomeUnknown):
        rayqueue.write_topic(dataset, topic, atomic=True, producer_config=settings, bootstrap_servers=env.servers)


@pytest.mark.parametrize("has_started_writing", [False, True])
def test_stream_that_has_lost_its_partitions_cannot_write(start_cluster, monkeypatch, has_started_writing) -> None:
    env = start_cluster(brokers=1, config={"group.disconnect.grace.ms": 300})
    source, target, group, commit = env.topic(), env.topic(), unique_name("group"), resolve_name(COMMIT)
    env.fill(source, 5)

    def lose_the_partition() -> None:
        with env.cluster.cut_client_link(0):
            time.sleep(3)  # The session of the stream expires.
        assert len(list(open_stream(env, source, group))) == 1

    def commit_late(transaction: Any, writers: list[int]) -> None:
        lose_the_partition()
        commit(transaction, writers)

    stream = open_stream(env, source, group, columns=["value"], session_timeout_ms=2000)
    for dataset in stream:
        if has_started_writing:
            monkeypatch.setattr(COMMIT, commit_late)
        else:
            lose_the_partition()
        with pytest.raises(errors.WriteFailed):
            stream.write(dataset, target)
    assert values(env, target) == []
    assert len(values(env, target, isolation_level="read_uncommitted")) == 5 * has_started_writing


# The driver stops when its tasks have written all rows, just before it commits them.
STALLED_DRIVER = """
import sys, threading
import ray, rayqueue
from rayqueue.pipelines.datasets.transaction import WriteTransaction

def stall(*_):
    print("written", flush=True)
    threading.Event().wait()

WriteTransaction.commit = stall
servers, source, target, group = sys.argv[1:]
ray.init(log_to_driver=False, logging_level="ERROR")
stream = rayqueue.stream_topic(source, group, "available_now", ["value"], bootstrap_servers=servers)
for dataset in stream:
    stream.write(dataset, target, producer_config={"transaction.timeout.ms": 900_000})
"""


def test_next_driver_aborts_the_write_of_a_killed_one(start_cluster, ray_address: str) -> None:
    env = start_cluster(brokers=1, config={"group.disconnect.grace.ms": 300})
    source, target, group = env.topic(2), env.topic(2), unique_name("group")
    fill_partitions(env, source, 2, 30)
    command = [sys.executable, "-c", STALLED_DRIVER, env.servers, source, target, group]
    environment = {**os.environ, "RAY_ADDRESS": ray_address}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert "written\n" in process.stdout
        finally:
            process.kill()
    assert len(values(env, target, isolation_level="read_uncommitted")) == 60

    stream = open_stream(env, source, group, columns=["value"])
    for dataset in stream:
        stream.write(dataset, target)
        break  # The write has committed the dataset.
    assert sorted(env.read_numbers(target)) == list(range(60))
    assert list(stream) == []


def test_dataset_is_repeated_until_its_only_write_succeeds(env: Env) -> None:
    source, target, group = env.topic(), env.topic(), unique_name("group")
    env.fill(source, 5)
    stream, ranges = open_stream(env, source, group, columns=["value"]), []
    for dataset in stream:
        ranges.append(stream.range)
        if len(ranges) == 1:
            with pytest.raises(errors.UnknownTopicOrPartition):
                stream.write(dataset, "missing")
        else:
            assert stream.write(dataset.limit(0), target).records == 0
        with pytest.raises(errors.InvalidTransactionState):
            stream.write(dataset, target)
    with pytest.raises(errors.InvalidTransactionState):
        stream.write(dataset, target)
    assert ranges == [ranges[0]] * 2
    assert env.admin.describe_group(group).lag == 0


# Ray Data's checkpoints


@pytest.fixture
def checkpoints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CheckpointConfig:
    config = CheckpointConfig(id_column="id", checkpoint_path=str(tmp_path / "checkpoints"))
    monkeypatch.setattr(ray.data.DataContext.get_current(), "checkpoint_config", config)
    return config


def test_atomic_write_rejects_the_checkpoints_of_its_dataset(env: Env, checkpoints) -> None:
    topic, dataset = env.topic(schema=pa.schema({"id": pa.int64()})), ray.data.range(4, override_num_blocks=1)
    ray.data.DataContext.get_current().checkpoint_config = None  # The dataset has its own copy.
    with pytest.raises(errors.ConfigError):
        rayqueue.write_topic(dataset, topic, atomic=True, bootstrap_servers=env.servers)
    assert not all_offsets(topic, env.servers)

    ray.data.DataContext.get_current().checkpoint_config = checkpoints
    dataset.context.checkpoint_config = None
    assert rayqueue.write_topic(dataset, topic, atomic=True, bootstrap_servers=env.servers).records == 4


def test_datasets_of_a_stream_use_no_checkpoints(env: Env, checkpoints) -> None:
    source, target = (env.topic(schema=pa.schema({"id": pa.int64()})) for _ in range(2))
    env.write_table(source, pa.table({"id": range(4)}))
    group = unique_name("group")
    stream = open_stream(env, source, group, columns=["id"])
    for _ in stream:
        with pytest.raises(errors.ConfigError):
            stream.write(ray.data.range(4), target)
        break
    assert [finding.subject for finding in env.admin.describe_health().findings if group in str(finding)] == ["groups"]

    unfinished = stream.range
    env.write_table(source, pa.table({"id": [4]}))
    written = [(stream.write(dataset, target).records, stream.range) for dataset in stream]
    assert written[0] == (4, unfinished)
    assert [message.value["id"] for message in env.read(target)] == list(range(5))
    assert ray.data.DataContext.get_current().checkpoint_config is checkpoints


def test_offsets_of_several_partitions_cannot_identify_checkpointed_rows(env: Env, checkpoints, tmp_path: Path) -> None:
    topic = env.topic(partitions=2)
    fill_partitions(env, topic, 2, 1)
    checkpoints.id_column = "offset"
    with pytest.raises(errors.ConfigError):
        rayqueue.read_topic(topic, bootstrap_servers=env.servers).write_parquet(str(tmp_path / "output"))
    one_partition = rayqueue.read_topic(topic, {0: "earliest"}, columns=["offset"], bootstrap_servers=env.servers)
    one_partition.write_parquet(str(tmp_path / "output"))
    assert [len(dataset.take_all()) for dataset in open_stream(env, topic, unique_name("group"))] == [2]


# Options of Ray Data that skip or retry work


# Ray 2.61 warns about `retry_exceptions` in a transformation, but still applies it.
ignores_deprecated_remote_args = pytest.mark.filterwarnings("ignore:`ray_remote_args` is deprecated")


def numbered_topic(env: Env) -> str:
    topic = env.topic(schema=pa.schema({"id": pa.int64()}))
    env.write_table(topic, pa.table({"id": range(4)}))
    return topic


def skip_errors(dataset: ray.data.Dataset) -> ray.data.Dataset:
    dataset.context.max_errored_blocks = 1
    return dataset


def skip_errors_in_a_union(dataset: ray.data.Dataset) -> ray.data.Dataset:
    return skip_errors(ray.data.range(1)).union(dataset)


def retry_some_errors_of_actors(dataset: ray.data.Dataset) -> ray.data.Dataset:
    dataset.context.actor_task_retry_on_errors = [ConnectionError]
    return dataset


def retry_some_errors_of_a_function(dataset: ray.data.Dataset) -> ray.data.Dataset:
    return dataset.map(dict, retry_exceptions=[ConnectionError]).select_columns(["id"])


@ignores_deprecated_remote_args
@pytest.mark.parametrize(
    "configure", [skip_errors, skip_errors_in_a_union, retry_some_errors_of_actors, retry_some_errors_of_a_function]
)
def test_writes_and_streams_reject_an_option_that_hides_errors(env: Env, configure) -> None:
    source = numbered_topic(env)
    target = env.topic(schema=pa.schema({"id": pa.int64()}))
    for atomic in (False, True):
        with pytest.raises(errors.ConfigError):
            rayqueue.write_topic(configure(ray.data.range(4)), target, atomic=atomic, bootstrap_servers=env.servers)

    group = unique_name("group")
    stream = open_stream(env, source, group, columns=["id"])
    with pytest.raises(errors.ConfigError):
        for dataset in stream:
            stream.write(configure(dataset), target)
    with pytest.raises(errors.ConfigError):
        for dataset in stream:
            configure(dataset).take_all()
    assert not all_offsets(target, env.servers)
    assert env.admin.describe_group(group).lag == 4


def test_advice_for_max_errored_blocks_works(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray.data.DataContext.get_current(), "max_errored_blocks", -1)
    topic = numbered_topic(env)
    dataset = rayqueue.read_topic(topic, bootstrap_servers=env.servers)
    with pytest.raises(errors.ConfigError):
        dataset.take_all()
    dataset.context.max_errored_blocks = 0
    assert len(dataset.take_all()) == 4

    inverses = ray.data.range(2, override_num_blocks=2).map(lambda row: {"id": 1 // int(row["id"])}).materialize()
    inverses.context.max_errored_blocks = 0
    assert rayqueue.write_topic(inverses, topic, bootstrap_servers=env.servers).records == 1


@ignores_deprecated_remote_args
@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("option", ["retried_map_errors", "retry_exceptions"])
def test_write_task_that_is_retried_after_an_error_writes_each_row_once(
    env: Env, tmp_path: Path, option: str, atomic: bool
) -> None:
    topic = env.topic(schema=pa.schema({"id": pa.int64()}))
    servers = env.servers
    settings = {"isolation_level": "read_uncommitted", "bootstrap_servers": servers}
    marker = tmp_path / "failed"

    def fail_once_after_the_first_rows(_):
        yield pa.table({"id": range(1000)})
        yield pa.table({"id": range(1000, 2000)})
        if not marker.exists():
            marker.touch()
            wait_until(partial(rayqueue.topic_range, topic, **settings), TIMEOUT)
            raise ConnectionError("transient")
        yield pa.table({"id": range(2000, 3000)})

    dataset = ray.data.range(1, override_num_blocks=1)
    dataset.context.target_max_block_size = 8000
    remote_args = {}
    if option == "retry_exceptions":
        remote_args = {"retry_exceptions": True}
    else:
        dataset.context.retried_map_errors = ["transient"]
        dataset.context.max_map_retries = 1
    dataset = dataset.map_batches(fail_once_after_the_first_rows, batch_size=None, **remote_args)
    rayqueue.write_topic(dataset, topic, atomic=atomic, ray_remote_args=remote_args, bootstrap_servers=servers)
    assert marker.exists()
    assert sorted(message.value["id"] for message in env.read(topic)) == list(range(3000))
