"""Runs the workers of a stage on threads of this process."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import pyarrow as pa

from rayqueue.admin.replay import recount_letters
from rayqueue.admin.runner import OperationRunner
from rayqueue.common.protocol.stage_progress import StageProgress
from rayqueue.common.protocol.stages import UpdateStageRequest
from rayqueue.pipelines.stages.calls import CallRequest, Outcome
from rayqueue.pipelines.stages.control.cluster_client import StageClient, deployment_of
from rayqueue.pipelines.stages.failures import FailurePolicy, FailureReport, Verdict
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.worker.threads import StageWorker
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, unique_name

KEYED = {"schema": pa.schema([("id", pa.int32()), pa.field("n", pa.int64(), nullable=False)]), "key_column": "id"}
# Each change is a key with a number, or with None for a tombstone.
CHANGES = [(1, 10), (2, 20), (1, None), (3, 30), (1, 11), (4, None), (2, None), (2, 21), (5, 50)]

NUMBERS = pa.schema({"n": pa.int64()})


@dataclass
class Links:
    """Stands for the supervisor, and calls the peers directly.

    Attributes:
        deaths: Returns how many workers have died on some records.
        streak: The number of records that have failed in a row in the whole stage.
        peers: The other workers by their ids.
        policy: Gives the verdicts.
    """

    deaths: Callable[[Sequence[int]], int] = lambda _: 0
    streak: int = 0
    peers: dict[str, StageWorker] = field(default_factory=dict)
    policy: FailurePolicy = field(
        default_factory=lambda: FailurePolicy(StageSpec(print, "source", (), "group", dead_letter_topic="letters"))
    )

    def judge(self, report: FailureReport) -> Verdict:
        # A thread cannot be replaced by a new process, so the policy sees that the new process has failed too.
        while (verdict := self.policy.judge(time.monotonic(), 0, report)) is Verdict.REPLACE:
            report = replace(report, has_follow_up_error=False)
        return verdict

    def announce(self, record_ids: Sequence[int]) -> int:
        return self.deaths(record_ids)

    def count_failure(self, successes: int, record_id: int) -> int:
        return self.streak

    def ask_free_slots(self, peer: str, on_response: Callable[[int], None]) -> None:
        threading.Thread(target=lambda: on_response(self.peers[peer].free_slots())).start()

    def send_call(self, peer: str, request: CallRequest, on_end: Callable[[Outcome | None], None]) -> None:
        threading.Thread(target=lambda: on_end(self.peers[peer].run_for_peer(request))).start()


def new_spec(env: Env, function: Callable[..., Any], count: int = 20, partitions: int = 1, **fields: Any) -> StageSpec:
    source = fields.pop("source", None) or env.topic(partitions, schema=NUMBERS)
    if "targets" in fields:
        targets = fields.pop("targets")
    else:
        targets = (fields.pop("target", None) or env.topic(partitions, schema=NUMBERS),)
    for partition in range(partitions if count else 0):
        env.write_table(source, pa.table({"n": range(partition, count, partitions)}), partition=partition)
    fields = {"connection": {"bootstrap_servers": env.servers}, "batch_size": 8, "retry_delay": 0.0, **fields}
    return StageSpec(function, source, targets, unique_name("stage"), **fields)


def with_entry(spec: StageSpec) -> StageSpec:
    """Deploys a stage as its supervisor would. Workers cannot join before the dead letters are counted."""
    with closing(StageClient(spec.connection)) as client:
        response = client.update(UpdateStageRequest(spec.group_id, deployment_of(spec), holds_source=spec.wants_hold))
    if response.control.account.is_stale:
        with closing(OperationRunner(spec.connection)) as runner:
            runner.run(recount_letters, spec.group_id)
    return spec


@contextmanager
def running(spec: StageSpec, slot: int = 0, deaths: Callable[..., int] | None = None) -> Iterator[Future[None]]:
    worker = StageWorker(spec, slot, Links(deaths or (lambda _: 0)))
    worker.configure(announces_batches=deaths is not None, peers=())
    with running_worker(worker) as run:
        yield run


@contextmanager
def running_worker(worker: StageWorker) -> Iterator[Future[None]]:
    worker.activate()
    with ThreadPoolExecutor(1, "rayqueue-stage-loop") as pool:
        try:
            yield pool.submit(worker.run)
        finally:
            worker.stop()


def progress(env: Env, spec: StageSpec) -> list[StageProgress]:
    if spec.group_id not in [group.group for group in env.admin.list_groups()]:
        return []
    offsets = env.admin.describe_group(spec.group_id).offsets
    return list(filter(None, (StageProgress.decode(offset.metadata) for offset in offsets)))


def wait_for_progress(env: Env, spec: StageSpec, run: Future[None], count: int) -> None:
    """Waits until the stage has committed `count` input records and resent letters."""

    def committed() -> int:
        return sum(figures.records_in + figures.resent for figures in progress(env, spec))

    wait_until(lambda: run.done() or committed() >= count, TIMEOUT, "the stage")
    assert not run.done(), run.exception()


def wait_for_records(env: Env, spec: StageSpec, run: Future[None], count: int) -> list[int]:
    """Returns the output after `wait_for_progress`."""
    wait_for_progress(env, spec, run, count)
    return [message.value["n"] for message in env.read(spec.targets[0])]


def fail_on(*numbers: int) -> Callable[[pa.Table], pa.Table]:
    def function(batch: pa.Table) -> pa.Table:
        if failing := set(numbers) & set(batch["n"].to_pylist()):
            raise ValueError(f"Cannot process {min(failing)}")
        return batch

    return function


def keyed_source(env: Env, **options: Any) -> str:
    source = env.topic(**KEYED, **options)
    for key, number in CHANGES:
        if number is None:
            env.default_producer.produce(source, None, key=key, headers={"trace": b"t"})
        else:
            env.default_producer.produce(source, {"id": key, "n": number})
    env.default_producer.flush()
    return source
