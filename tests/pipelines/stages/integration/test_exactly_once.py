"""The rules for exact results in the parts of a worker that do I/O, which the simulation replaces by models."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import Any
from unittest.mock import Mock, call, patch

import numpy as np
import pyarrow as pa
import pytest

from rayqueue import TopicPartition, errors
from rayqueue.common.protocol.dead_letters import RecordContent
from rayqueue.common.protocol.stage_progress import StageProgress
from rayqueue.pipelines.datasets.connection import connect
from rayqueue.pipelines.stages.calls import CallRequest, Cause, Outcome, Result
from rayqueue.pipelines.stages.checkpoint import Checkpoint, CommitOutcome
from rayqueue.pipelines.stages.inputs import topic_input
from rayqueue.pipelines.stages.inputs.interface import InputFailed, ReadRecords
from rayqueue.pipelines.stages.inputs.resending import Resender
from rayqueue.pipelines.stages.inputs.tombstones import TombstonePolicy, choose_policy
from rayqueue.pipelines.stages.inputs.topic_columns import TopicColumns
from rayqueue.pipelines.stages.inputs.topic_input import TopicInput
from rayqueue.pipelines.stages.records import RESENT_LANE, Batch, Records
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.waiting import ClusterWait
from rayqueue.pipelines.stages.worker import output, threads
from rayqueue.pipelines.stages.worker.function import UserFunction
from rayqueue.pipelines.stages.worker.output import OutputProducer
from rayqueue.pipelines.stages.worker.results import ResultBuilder
from rayqueue.pipelines.stages.worker.runner import CallRunner
from rayqueue.pipelines.stages.worker.threads import StageWorker
from rayqueue.testing import wait_until
from tests.pipelines.stages.integration.support import (
    NUMBERS,
    Links,
    fail_on,
    keyed_source,
    new_spec,
    progress,
    running,
    wait_for_records,
    with_entry,
)
from tests.pipelines.stages.unit.calls import VALUE_ERROR
from tests.support.env import TIMEOUT, Env

# The outcome of a commit


def abortable(cause: Exception) -> errors.TransactionAbortable:
    error = errors.TransactionAbortable("The transaction has failed.")
    error.__cause__ = cause
    return error


def commit_with(responses: list[Exception | None], is_stopping: bool = False) -> tuple[CommitOutcome, list[str]]:
    """Returns the outcome for some responses to the commit, and the calls that follow the first request."""
    clients = Mock()
    clients.commit_transaction.side_effect = responses
    outcome = output.commit(Checkpoint(), clients, clients, ClusterWait("stage", Mock(wait=lambda _: is_stopping)))
    names = [name for name, _, _ in clients.method_calls]
    assert names[:3] == ["write", "add_progress", "commit_transaction"]
    return outcome, names[3:]


def test_unknown_commit_is_neither_aborted_nor_counted() -> None:
    assert commit_with([errors.CommitOutcomeUnknown("")]) == (CommitOutcome.UNKNOWN, [])
    assert commit_with([errors.CommitTimeout("")], is_stopping=True) == (CommitOutcome.UNKNOWN, [])


def test_commit_that_has_timed_out_is_requested_again() -> None:
    outcome, calls = commit_with([errors.CommitTimeout(""), None])

    assert (outcome, calls) == (CommitOutcome.COMMITTED, ["commit_transaction", "on_committed"])


@pytest.mark.parametrize(
    ("cause", "outcome"),
    [
        (errors.RequestTimeout, CommitOutcome.ABORTED),
        (errors.PartitionNotOwned, CommitOutcome.REJECTED),
        (errors.StaleMemberEpoch, CommitOutcome.REJECTED),
        (errors.UnknownMember, CommitOutcome.REJECTED),
    ],
)
def test_only_the_owner_may_repeat_an_aborted_transaction(cause: type[Exception], outcome: CommitOutcome) -> None:
    assert commit_with([abortable(cause(""))]) == (outcome, ["abort_transaction"])


def test_rejection_that_the_settings_do_not_explain_repeats_no_call() -> None:
    assert commit_with([abortable(errors.InvalidTimestamp(""))])[0] is CommitOutcome.ABORTED


@pytest.mark.parametrize("error", [errors.ProducerFenced(""), abortable(errors.UnknownTopicOrPartition(""))])
def test_permanent_error_is_not_retried(error: Exception) -> None:
    with pytest.raises(type(error)):
        commit_with([error])


# The threads


@pytest.fixture(autouse=True)
def short_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker ends only after its running read."""
    monkeypatch.setattr(threads, "MAX_WAIT_S", 0.02)


def replace_first_commit(monkeypatch: pytest.MonkeyPatch, outcome: CommitOutcome) -> None:
    """Gives the first checkpoint with results another outcome. An unknown one is committed nevertheless."""
    commit = output.commit

    def replacement(checkpoint: Checkpoint, *arguments: Any) -> CommitOutcome:
        if not checkpoint.results:
            return commit(checkpoint, *arguments)
        monkeypatch.setattr(output, "commit", commit)
        if outcome is CommitOutcome.UNKNOWN:
            commit(checkpoint, *arguments)
        return outcome

    monkeypatch.setattr(output, "commit", replacement)


def test_worker_asks_for_a_successor_after_an_unknown_commit(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    replace_first_commit(monkeypatch, CommitOutcome.UNKNOWN)
    spec = new_spec(env, fail_on(), count=2, commit_interval=0.0)

    with running(spec) as run:
        assert isinstance(run.exception(TIMEOUT), errors.ProducerFenced)
    assert len(env.read(spec.targets[0])) == 2


def test_worker_reads_the_records_of_a_rejected_commit_again(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    replace_first_commit(monkeypatch, CommitOutcome.REJECTED)
    function = Mock(wraps=fail_on())
    spec = new_spec(env, function, count=2, commit_interval=0.0)

    with running(spec) as run:
        assert wait_for_records(env, spec, run, 2) == [0, 1]
    assert function.call_count == 2


@pytest.mark.parametrize(("callback", "arguments"), [("on_revoked", ([1],)), ("on_lost", ())])
def test_input_stays_in_its_rebalance_callback_until_it_is_released(callback: str, arguments: tuple[Any, ...]) -> None:
    mailbox = threads._Mailbox()
    machine = Mock()
    with ThreadPoolExecutor(1) as pool, closing(mailbox):
        for _ in range(2):  # A release counts for one rebalance.
            rebalance = pool.submit(getattr(mailbox, callback), *arguments)
            (event,) = mailbox.take(TIMEOUT)
            event(machine, 0.0)
            with pytest.raises(TimeoutError):
                rebalance.result(0.02)
            mailbox.release_input()
            rebalance.result(TIMEOUT)
    assert machine.method_calls == [getattr(call, callback)(*arguments)] * 2


def test_worker_fences_its_predecessor_only_when_it_is_activated(env: Env, join: Join) -> None:
    spec = new_spec(env, fail_on(), count=0)
    predecessor = join(spec)
    wait_until(lambda: predecessor.input.read(1, (), 0.01).positions, TIMEOUT)
    standby = StageWorker(replace(spec, deployment_id="next"), 0, Links())
    with ThreadPoolExecutor(1) as pool, ExitStack() as cleanup:
        cleanup.callback(standby.stop)
        pool.submit(standby.run)
        wait_until(lambda: standby.report().is_constructed, TIMEOUT)
        assert predecessor.commit(Checkpoint(positions={0: 0})) is CommitOutcome.COMMITTED

        standby.activate()
        wait_until(lambda: standby.report().is_ready, TIMEOUT)
        with pytest.raises(errors.ProducerFenced):
            predecessor.commit(Checkpoint(positions={0: 1}))


# The input and the output


class Member:
    """The clients of a worker, which the test uses in place of the state machine."""

    def __init__(self, spec: StageSpec, slot: int, cleanup: ExitStack) -> None:
        self.spec = spec
        self.listener = Mock()
        self.producer = OutputProducer(spec, {**spec.connection, "transactional_id": spec.transactional_id(slot)})
        cleanup.enter_context(self.producer)
        self.producer.init_transactions()
        with connect(spec.connection) as (client, _):
            source = client.topic(spec.source)
            policy = choose_policy(spec, source, [client.topic(name) for name in spec.targets])
        self.columns = TopicColumns(spec, source, policy, self.producer.accepts_column)
        self.input = cleanup.enter_context(closing(TopicInput(spec, self.columns)))
        self.consumer = self.input._consumer
        with patch.object(self.consumer, "subscribe", wraps=self.consumer.subscribe) as subscribe:
            self.input.start(self.listener)
        self.callbacks = subscribe.call_args.kwargs

    def read_parts(self) -> list[ReadRecords]:
        return wait_until(lambda: self.input.read(100, (), 0.01).parts, TIMEOUT, "records")

    def read(self) -> Records:
        return self.read_parts()[0].records

    def call(self, records: Records) -> Outcome:
        def create_builder(batch: Batch) -> ResultBuilder:
            return ResultBuilder(self.spec, self.producer, batch, self.input.forwards_tombstones)

        outcome: Future[Outcome] = Future()
        with closing(UserFunction(self.spec)) as function:
            runner = CallRunner(self.spec, function, create_builder, lambda _: 0)
            runner.start(CallRequest(Batch.of([records])), outcome.set_result)
            return outcome.result(TIMEOUT)

    def process(self, records: Records) -> Checkpoint:
        checkpoint = Checkpoint(positions={records.lane: int(records.positions[-1]) + 1})
        checkpoint.add_results([records], list(self.call(records).results))
        return checkpoint

    def commit(self, checkpoint: Checkpoint) -> CommitOutcome:
        return output.commit(checkpoint, self.producer, self.input, ClusterWait("stage", threading.Event()))


Join = Callable[..., Member]


@pytest.fixture
def join() -> Iterator[Join]:
    with ExitStack() as cleanup:
        yield lambda spec, slot=0: Member(spec, slot, cleanup)


def test_input_skips_aborted_records(env: Env, join: Join) -> None:
    spec = new_spec(env, fail_on(), count=0)
    member = join(spec)
    member.producer.begin_transaction()
    member.producer.produce(spec.source, {"n": -1}).result(TIMEOUT)
    member.producer.abort_transaction()
    env.write_table(spec.source, pa.table({"n": [1]}))

    assert member.read().table["n"].to_pylist() == [1]


def test_aborted_transaction_leaves_no_result_no_letter_and_no_offset(env: Env, join: Join) -> None:
    spec = new_spec(env, fail_on(), count=2, dead_letter_topic=env.topic())
    member = join(spec)
    checkpoint = member.process(member.read())
    checkpoint.letters.append(RecordContent(None, b"letter", []))

    def fail() -> None:
        member.producer.flush()
        raise abortable(errors.RequestTimeout(""))

    with patch.object(member.producer, "commit_transaction", fail):
        assert member.commit(checkpoint) is CommitOutcome.ABORTED
    assert progress(env, spec) == []

    assert member.commit(checkpoint) is CommitOutcome.COMMITTED
    assert wait_until(lambda: progress(env, spec), TIMEOUT)[0].records_in == 2
    assert len(wait_until(lambda: env.read(spec.targets[0]), TIMEOUT)) == 2
    assert len(wait_until(lambda: env.read(spec.dead_letter_topic), TIMEOUT)) == 1


def test_only_the_owner_commits_and_a_closed_input_commits_nothing(env: Env, join: Join) -> None:
    spec = new_spec(env, fail_on(), count=2)
    owner = join(spec)
    checkpoint = owner.process(owner.read())
    other = join(spec, 1)
    other.input.read(0, (), 0.0)
    wait_until(lambda: len(env.admin.describe_group(spec.group_id).members) == 2, TIMEOUT)

    assert other.commit(checkpoint) is CommitOutcome.REJECTED

    owner.input.read(1, (), 0.0)
    owner.input.close()
    env.write_table(spec.source, pa.table({"n": [2]}))
    assert other.read().start == 0
    assert env.read(spec.targets[0]) == []


def test_input_reports_revoked_and_lost_lanes(env: Env, join: Join) -> None:
    member = join(new_spec(env, fail_on(), count=0))

    for name, partition in (("on_revoke", 0), ("on_revoke", 1), ("on_lost", 0)):
        member.callbacks[name](member.consumer, [Mock(partition=partition)])

    assert member.listener.method_calls == [call.on_revoked([0, RESENT_LANE]), call.on_revoked([1]), call.on_lost()]


def test_input_leaves_the_expiry_of_its_session_to_the_supervisor(env: Env, join: Join) -> None:
    with patch.object(topic_input, "InternalConsumer", wraps=topic_input.InternalConsumer) as create:
        join(new_spec(env, fail_on(), count=0))

    assert create.call_args.args[0].is_supervised


def test_partition_that_returns_continues_with_the_progress_of_its_other_owner(env: Env, join: Join) -> None:
    spec = new_spec(env, fail_on(), count=3)
    member = join(spec)
    records = member.read()
    member.commit(member.process(records.slice(0, 1)))
    wait_until(lambda: progress(env, spec), TIMEOUT)
    member.callbacks["on_revoke"](member.consumer, [Mock(partition=0)])
    member.consumer.commit(offsets=[TopicPartition(spec.source, 0, 2, StageProgress("target", records_in=2).encode())])

    member.commit(member.process(records.slice(2, 3)))

    wait_until(lambda: progress(env, spec)[0].records_in == 3, TIMEOUT)


def test_records_are_read_again_after_a_failed_lookup(env: Env, join: Join) -> None:
    spec = new_spec(env, fail_on(), count=2)
    member = join(spec)
    with (
        patch.object(member.columns, "records", side_effect=errors.BrokerNotAvailable("")),
        pytest.raises(errors.BrokerNotAvailable),
    ):
        member.read()
    env.write_table(spec.source, pa.table({"n": [2]}))

    assert member.read().start == 0


def test_input_does_not_skip_deleted_records(env: Env, join: Join) -> None:
    spec = new_spec(env, fail_on(), count=3)
    member = join(spec)
    member.commit(member.process(member.read().slice(0, 1)))
    env.admin.delete_records({(spec.source, 0): 2})

    member.input.rewind()

    with pytest.raises(InputFailed):
        member.read()


def test_undecodable_record_fails_alone(env: Env, join: Join) -> None:
    source = env.topic()
    env.write_table(source, pa.table({"value": [b"not JSON", b'{"n": 1}', b'{"n": 2}']}))
    settings = {"value_format": "json", "value_schema": NUMBERS}
    member = join(new_spec(env, fail_on(), count=0, source=source, consumer_settings=settings))

    ((record, error),) = member.read_parts()

    assert (record.start, error.cause, member.read().start) == (0, Cause.RECORD, 1)


def test_tombstone_stops_a_stage_whose_target_has_other_keys(env: Env, join: Join) -> None:
    member = join(new_spec(env, fail_on(), count=0, source=keyed_source(env)))
    assert member.columns.tombstones is TombstonePolicy.STOP

    before, tombstone = member.read_parts()

    assert (len(before.records), tombstone.records.start, tombstone.error.cause) == (2, 2, Cause.DEPLOYMENT)


def test_sink_gets_the_keys_whose_order_it_must_keep(env: Env, join: Join) -> None:
    member = join(new_spec(env, print, count=0, source=keyed_source(env), targets=()))

    assert None not in member.read().keys


@pytest.mark.parametrize("event", ["crash", "rewind", "rebalance"])
def test_resent_letters_continue_at_their_committed_position(env: Env, join: Join, event: str) -> None:
    spec = with_entry(new_spec(env, fail_on(), count=3, batch_size=2, dead_letter_topic=env.topic()))
    member = join(spec)
    records = member.read()
    letters = [member.input.build_letter(records.slice(row, row + 1), VALUE_ERROR, 1) for row in range(3)]
    letters.insert(1, RecordContent(None, b'{"n": -1}', []))  # It belongs to no stage.
    member.commit(Checkpoint(letters=letters, positions={0: 3}))
    wait_until(lambda: env.admin.resend_dead_letters(spec.group_id).resent, TIMEOUT)
    member.input.rewind()  # This ends the pause between two checks for letters.
    resent = member.read()
    assert resent.table["n"].to_pylist() == [0, 1]

    with patch.object(Resender, "store", side_effect=errors.RequestTimeout("")):  # Only the group has the position.
        member.commit(member.process(resent.slice(0, 1)))
    with patch("rayqueue.pipelines.stages.timer.Timer.is_running", return_value=False):
        assert member.input.read(100, (), 0.0) == ([], {0: 3, RESENT_LANE: 3})
    if event == "crash":
        member.input.close()
        member = join(spec)
    elif event == "rewind":
        member.input.rewind()
    else:
        wait_until(lambda: progress(env, spec)[0].resent, TIMEOUT)
        member.callbacks["on_revoke"](member.consumer, [Mock(partition=0)])

    rest = member.read()
    assert rest.table["n"].to_pylist() == [1, 2]
    member.commit(member.process(rest))
    for _ in range(2):  # The first read ends the lane, and the second one looks for further letters.
        assert member.input.read(100, (), 0.0) == ([], {0: 3})


@pytest.mark.parametrize(
    ("function", "settings"),
    [
        (lambda _: {"unknown": [1]}, {}),
        (lambda batch: batch.slice(1), {"keep_key_and_headers": True}),
        (lambda batch: batch, {"targets": ()}),
        (lambda batch: {"unknown": batch}, {"returns_by_topic": True}),
    ],
)
def test_result_of_the_wrong_form_blames_no_record(env: Env, join: Join, function: Any, settings: Any) -> None:
    member = join(new_spec(env, function, count=2, **settings))

    assert member.call(member.read()).cause is Cause.DEPLOYMENT


def test_results_are_copied_and_follow_their_source_partition_in_order(env: Env, join: Join) -> None:
    buffer = np.arange(3)
    spec = new_spec(env, lambda _: pa.table({"n": buffer}), count=1, target=env.topic(3, schema=NUMBERS))
    member = join(spec)
    (result,) = member.call(member.read()).results
    buffer[:] = -1
    first = Result(result.topic, result.rows.slice(0, 2), np.array([1, 3]))
    second = Result(result.topic, result.rows.slice(2), np.array([1]))

    member.commit(Checkpoint(results=[first, second]))

    written = env.read(result.topic, isolation_level="read_uncommitted")
    assert sorted((one.partition, one.offset, one.value["n"]) for one in written) == [(0, 0, 1), (1, 0, 0), (1, 1, 2)]
