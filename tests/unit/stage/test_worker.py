"""The loop of a stage's worker, on threads of this process."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from rayqueue import errors
from rayqueue.client.admin.stages import StageProgress
from rayqueue.stage.spec import StageSpec
from rayqueue.stage.worker import StageWorker
from rayqueue.testing import InProcessCluster, wait_until
from tests.acceptance.support import TIMEOUT, Env, unique_name

NUMBERS = pa.schema({"n": pa.int64()})


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Env]:
    with InProcessCluster(tmp_path_factory.mktemp("cluster")) as cluster, closing(Env(cluster)) as env:
        yield env


def new_spec(env: Env, function: Callable[..., Any], count: int = 20, partitions: int = 1, **fields: Any) -> StageSpec:
    source, target = env.topic(partitions, schema=NUMBERS), env.topic(partitions, schema=NUMBERS)
    for partition in range(partitions):
        env.write_table(source, pa.table({"n": range(partition, count, partitions)}), partition=partition)
    fields = {"connection": {"bootstrap_servers": env.servers}, "batch_size": 8, "retry_delay": 0.0, **fields}
    return StageSpec(function, source, target, unique_name("stage"), **fields)


@contextmanager
def running(spec: StageSpec, slot: int = 0, deaths: Callable[..., int] | None = None) -> Iterator[Future[None]]:
    worker = StageWorker(spec, slot, deaths or (lambda *_: 0))
    worker.announces_batches = deaths is not None
    with ThreadPoolExecutor(1) as pool:
        try:
            yield pool.submit(worker.run)
        finally:
            worker.stop()


def progress(env: Env, spec: StageSpec) -> list[StageProgress]:
    if spec.group_id not in [group.group for group in env.admin.list_groups()]:
        return []
    offsets = env.admin.describe_group(spec.group_id).offsets
    return list(filter(None, (StageProgress.decode(offset.metadata) for offset in offsets)))


def wait_for_records(env: Env, spec: StageSpec, run: Future[None], count: int) -> list[int]:
    """Returns the output once the stage has committed `count` input records."""
    wait_until(lambda: run.done() or sum(one.records_in for one in progress(env, spec)) >= count, TIMEOUT, "the stage")
    assert not run.done(), run.exception()
    return [message.value["n"] for message in env.read(spec.target)]


def fail_on(*numbers: int) -> Callable[[pa.Table], pa.Table]:
    def function(batch: pa.Table) -> pa.Table:
        if failing := set(numbers) & set(batch["n"].to_pylist()):
            raise ValueError(f"Cannot process {min(failing)}")
        return batch

    return function


@pytest.mark.parametrize(
    ("batch_format", "function", "expected"),
    [
        ("pyarrow", lambda batch: batch.filter(pc.field("n") < 3), [0, 1, 2]),
        ("pyarrow", lambda batch: None, []),
        ("pandas", lambda frame: frame.assign(n=-frame["n"]), [-number for number in range(20)]),
        ("numpy", lambda arrays: arrays, list(range(20))),
        ("numpy", lambda arrays: ({"n": [n, n]} for n in arrays["n"].tolist()), sorted(2 * list(range(20)))),
    ],
)
def test_function_can_change_the_number_of_rows(
    env: Env, batch_format: str, function: Any, expected: list[int]
) -> None:
    spec = new_spec(env, function, batch_format=batch_format)
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 20) == expected
    assert progress(env, spec) == [StageProgress(spec.target, "", 20, len(expected))]


def test_transient_failure_is_retried(env: Env) -> None:
    failures = iter([True, True])
    spec = new_spec(env, lambda batch: 1 / 0 if next(failures, False) else batch, columns=("n",), max_retries=2)
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 20) == list(range(20))


def test_failed_records_become_dead_letters(env: Env) -> None:
    def function(batch: pa.Table) -> Any:
        return [{"n": "invalid" if n == 17 else n} for n in fail_on(3, 4)(batch)["n"].to_pylist()]

    spec = new_spec(env, function, dead_letter_topic=env.topic())
    with running(spec, deaths=lambda _, offsets: 4 * (10 in offsets)) as run:
        assert wait_for_records(env, spec, run, 20) == [n for n in range(20) if n not in (3, 4, 10, 17)]
    letters = env.read(spec.dead_letter_topic)
    assert [letter.value for letter in letters] == [b'{"n":%d}' % number for number in (3, 4, 10, 17)]
    headers = dict(letters[1].headers)
    assert (headers["__dlq.errors.offset"], headers["__dlq.errors.message"]) == (b"4", b"ValueError: Cannot process 4")


def test_stage_stops_before_a_failed_record_and_resumes_there(env: Env) -> None:
    spec = new_spec(env, fail_on(13))
    with running(spec) as run, pytest.raises(errors.StageFailed):
        run.result(TIMEOUT)
    stage = env.admin.describe_stage(spec.group_id)
    assert (stage.state, stage.records_in, stage.records_out) == ("failed", 13, 13)
    assert "ValueError: Cannot process 13" in stage.error
    with running(StageSpec(**{**vars(spec), "fn": fail_on()})) as run:
        assert wait_for_records(env, spec, run, 20) == list(range(20))
    assert progress(env, spec) == [StageProgress(spec.target, "", 20, 20)]


@pytest.mark.parametrize("cause", ["constructor", "target"])
def test_stage_that_cannot_continue_is_described_as_failed(env: Env, cause: str) -> None:
    class Broken:
        def __init__(self) -> None:
            raise FileNotFoundError

    spec = new_spec(env, fail_on())
    changes = {"fn": Broken} if cause == "constructor" else {"target": "missing"}
    with running(StageSpec(**{**vars(spec), **changes})) as run, pytest.raises(errors.StageFailed):
        run.result(TIMEOUT)
    assert env.admin.describe_stage(spec.group_id).state == "failed"
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 20) == list(range(20))
    assert env.admin.describe_stage(spec.group_id).state == "stopped"


@pytest.mark.slow
def test_rebalances_and_an_aborted_transaction_repeat_no_result(env: Env) -> None:
    spec = new_spec(env, fail_on(), count=0, partitions=2, commit_interval=60.0)

    def produce(start: int) -> None:
        for partition in range(2):
            env.write_table(spec.source, pa.table({"n": [start + partition]}), partition=partition)
        wait_until(
            lambda: len(env.read(spec.target, isolation_level="read_uncommitted")) >= start + 2, TIMEOUT, "output"
        )

    with running(spec, 0) as first:
        produce(0)
        with running(spec, 1):
            wait_for_records(env, spec, first, 2)
            produce(2)
        with running(spec, 0) as successor:  # It aborts the transaction of `first`, which then fails to commit.
            wait_until(lambda: first.done() or successor.done(), TIMEOUT, "the fencing")
            assert isinstance(first.exception(), errors.ProducerFenced)
    with running(StageSpec(**{**vars(spec), "commit_interval": 0.0})) as run:
        assert sorted(wait_for_records(env, spec, run, 4)) == [0, 1, 2, 3]


@pytest.mark.slow
def test_stage_skips_deleted_records_only_on_request(env: Env) -> None:
    spec = new_spec(env, fail_on(), count=2)
    with running(spec) as run:
        wait_for_records(env, spec, run, 2)
    env.write_table(spec.source, pa.table({"n": [2, 3, 4]}), partition=0)
    env.admin.delete_records({(spec.source, 0): 4})
    with running(spec) as run:
        assert isinstance(run.exception(TIMEOUT), errors.StageFailed)
    with running(StageSpec(**{**vars(spec), "on_missing": "earliest"})) as run:
        assert wait_for_records(env, spec, run, 3) == [0, 1, 4]
