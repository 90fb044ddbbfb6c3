"""A replay with an end. The workers run on threads, so no test here needs Ray."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Iterable
from contextlib import ExitStack, closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import rayqueue
from rayqueue import aio, errors
from rayqueue.admin.replay import MAX_REPLAYED_RANGES
from rayqueue.common.protocol.stages import UpdateStageRequest
from rayqueue.pipelines.stages.checkpoint import Checkpoint, CommitOutcome
from rayqueue.pipelines.stages.inputs.topic_input import TopicInput
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.worker import output, threads
from rayqueue.testing import InProcessCluster, wait_until
from tests.pipelines.stages.integration.support import KEYED, NUMBERS, fail_on, new_spec, progress, running, with_entry
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, Env, unique_name
from tests.support.stored_stage import StoredStage, update_stage
from tests.support.transaction_support import restart

pytestmark = pytest.mark.slow

START = datetime.now(UTC).replace(microsecond=0) - timedelta(days=1)


@pytest.fixture(autouse=True)
def short_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker ends only after its running read."""
    monkeypatch.setattr(threads, "MAX_WAIT_S", 0.02)


def at(number: int) -> datetime:
    """Returns the timestamp of the record with a number."""
    return START + timedelta(seconds=number)


def write(env: Env, topic: str, numbers: Iterable[int], partitions: int = 1) -> None:
    for number in numbers:
        env.default_producer.produce(topic, {"n": number}, partition=number % partitions, timestamp=at(number))
    env.default_producer.flush()


def deploy(spec: StageSpec, **fields: Any) -> StageSpec:
    """Stores and records a deployment, as its supervisor would."""
    spec = with_entry(replace(spec, deployment_id=unique_name("deployment"), **fields))
    update_stage(spec.connection, UpdateStageRequest(spec.group_id, deployment_id=spec.deployment_id, function="Model"))
    return spec


def lag(env: Env, spec: StageSpec) -> int | None:
    return env.admin.describe_stage(spec.group_id).lag


def results(env: Env, spec: StageSpec) -> list[int]:
    return [message.value["n"] for message in env.read(spec.targets[0])]


def catch_up(env: Env, spec: StageSpec) -> list[int]:
    """Runs a worker until the stage has no lag, and returns the new results in ascending order."""
    earlier = Counter(results(env, spec))
    with running(spec) as run:
        wait_until(lambda: run.done() or lag(env, spec) == 0, TIMEOUT, "the stage")
        assert not run.done(), run.exception()
    count = env.admin.describe_stage(spec.group_id).records_out
    wait_until(lambda: len(results(env, spec)) >= count, TIMEOUT, "the results")
    return sorted((Counter(results(env, spec)) - earlier).elements())


def three_deployments(env: Env, partitions: int = 1, failing: Iterable[int] = (), **fields: Any) -> StageSpec:
    """Returns a stage whose deployments have processed the numbers 0 to 9, 10 to 19 and 20 to 29."""
    spec = new_spec(env, fail_on(*failing), count=0, partitions=partitions, **fields)
    for first in (0, 10, 20):
        spec = deploy(spec)
        write(env, spec.source, range(first, first + 10), partitions)
        catch_up(env, spec)
    return spec


def stop_at(env: Env, spec: StageSpec, number: int) -> None:
    """Lets the stage fail at a record, after it has committed the earlier ones."""
    with running(replace(spec, fn=fail_on(number), max_retries=0, dead_letter_topic=None)) as run:
        assert isinstance(run.exception(TIMEOUT), errors.StageFailed)
    wait_until(lambda: progress(env, spec)[0].error, TIMEOUT)
    count = progress(env, spec)[0].records_out
    wait_until(lambda: len(results(env, spec)) == count, TIMEOUT)


def test_records_of_one_deployment_are_repeated_once_after_a_restart(tmp_path: Path) -> None:
    with InProcessCluster(tmp_path) as cluster:
        env = Env(cluster)
        spec = three_deployments(env, partitions=2)
        planned = env.admin.replay_stage(spec.group_id, deployment=2, until_deployment=3, dry_run=True)
        assert lag(env, spec) == 0
        changes = env.admin.replay_stage(spec.group_id, deployment=2, until_deployment=3)
        for found in (planned, changes):
            assert [(one.before, one.after, one.repeated) for one in found] == [(15, 5, ((5, 10),))] * 2

        with closing(restart(env)) as env:
            spec = replace(spec, connection={"bootstrap_servers": env.servers})
            env.admin.create_partitions(spec.source, 3)
            wait_until(lambda: len(env.admin.describe_group(spec.group_id).offsets) == 3, TIMEOUT)
            write(env, spec.source, range(30, 36), partitions=3)
            assert lag(env, spec) == 16
            assert catch_up(env, spec) == [*range(10, 20), *range(30, 36)]
            assert not any(one.finished for one in progress(env, spec))
            # The new partition has no record of any earlier deployment.
            env.admin.replay_stage(spec.group_id, deployment=1, until_deployment=2)
            assert catch_up(env, spec) == list(range(10))


def test_only_the_letters_of_the_repeated_records_are_retired(env: Env) -> None:
    spec = three_deployments(env, failing=(9, 10, 19, 20, 29), dead_letter_topic=env.topic(), max_retries=0)

    env.admin.replay_stage(spec.group_id, deployment=2, until_deployment=3)

    assert catch_up(env, replace(spec, fn=fail_on(19))) == list(range(10, 19))
    letters = wait_until(lambda: len(found := env.admin.list_dead_letters(spec.group_id)) == 4 and found, TIMEOUT)
    assert [letter.source_offset for letter in letters] == [9, 20, 29, 19]
    assert env.admin.describe_stage(spec.group_id).waiting_dead_letters == 4


def test_deployment_during_a_replay_owns_the_rest_of_it(env: Env) -> None:
    spec = three_deployments(env)
    env.admin.replay_stage(spec.group_id, deployment=2, until_deployment=3)
    stop_at(env, spec, 15)
    spec = deploy(spec)
    write(env, spec.source, [30])
    assert env.admin.describe_stage(spec.group_id).deployments[-1]["offsets"] == [30]
    assert catch_up(env, spec) == [*range(15, 20), 30]

    env.admin.replay_stage(spec.group_id, deployment=3, until_deployment=4)
    assert catch_up(env, spec) == list(range(20, 30))
    env.admin.replay_stage(spec.group_id, deployment=4)
    assert catch_up(env, spec) == [*range(15, 20), 30]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        pytest.param({"since": at(2), "until": at(4)}, [2, 3, *range(15, 20)], id="earlier"),
        pytest.param({"since": at(22), "until": at(24)}, [*range(15, 20), 22, 23], id="later"),
        pytest.param({"since": at(12), "until": at(17)}, list(range(12, 20)), id="overlapping"),
        pytest.param({"since": at(27)}, [*range(15, 20), 27, 28, 29], id="without an end"),
        pytest.param({"since": at(40), "until": at(50)}, list(range(15, 20)), id="empty"),
    ],
)
def test_second_replay_adds_to_the_first(env: Env, options: dict[str, Any], expected: list[int]) -> None:
    spec = three_deployments(env)
    env.admin.replay_stage(spec.group_id, deployment=2, until_deployment=3)
    stop_at(env, spec, 15)

    env.admin.replay_stage(spec.group_id, **options)

    assert lag(env, spec) == len(expected)
    assert catch_up(env, spec) == expected


def test_reset_replaces_a_replay(env: Env) -> None:
    spec = three_deployments(env)
    env.admin.replay_stage(spec.group_id, deployment=2, until_deployment=3)
    env.admin.reset_group_offsets(spec.group_id, {(spec.source, 0): 18})
    assert catch_up(env, spec) == list(range(18, 30))


def test_worker_does_not_read_all_finished_records(env: Env) -> None:
    spec = deploy(new_spec(env, fail_on(), count=0))
    write(env, spec.source, range(2000))
    catch_up(env, spec)
    env.admin.replay_stage(spec.group_id, since="start", until=at(3))
    write(env, spec.source, [2000])
    with patch.object(TopicInput, "_without_finished", autospec=True, side_effect=TopicInput._without_finished) as spy:
        assert catch_up(env, spec) == [0, 1, 2, 2000]
    assert sum(len(records) for call in spy.call_args_list for records in call.args[1]) < 1000


def test_markers_and_aborted_records_at_the_edges_are_no_lag(env: Env) -> None:
    spec = new_spec(env, fail_on(), count=0)
    with rayqueue.Producer(**spec.connection, transactional_id=unique_name("writer")) as producer:
        producer.init_transactions()
        for number in range(3):
            spec = deploy(spec)
            for value, end in ((-1, producer.abort_transaction), (number, producer.commit_transaction)):
                producer.begin_transaction()
                producer.produce(spec.source, {"n": value}).result(TIMEOUT)
                end()
            wait_until(lambda spec=spec: lag(env, spec) == 1, TIMEOUT)
            assert catch_up(env, spec) == [number]

    env.admin.replay_stage(spec.group_id, deployment=2, until_deployment=3)

    assert lag(env, spec) == 1
    assert catch_up(env, spec) == [1]


def test_edges_of_the_range_can_be_compacted_away(tmp_path: Path) -> None:
    with (
        InProcessCluster(tmp_path, config={"log.retention.check.interval.ms": 10}) as cluster,
        closing(Env(cluster)) as env,
    ):
        config = {"cleanup.policy": "compact", "segment.ms": 1, "min.cleanable.dirty.ratio": 0}
        source = env.topic(**KEYED, config=config)
        spec = new_spec(env, lambda batch: batch.select(["n"]), count=0, source=source, on_tombstone="skip")

        def produce(key: int, number: int) -> None:
            env.default_producer.produce(source, {"id": key, "n": number}).result(TIMEOUT)

        for first in (0, 3, 6):
            spec = deploy(spec)
            for number in range(first, first + 3):
                produce(number, number)
            catch_up(env, spec)
        for key in (3, 5, 6, 8):
            produce(key, 10 + key)
        wait_until(lambda: len(env.read(source)) == 9, TIMEOUT, "the compaction")

        env.admin.replay_stage(spec.group_id, deployment=2, until_deployment=3)

        assert catch_up(env, spec) == [4, 13, 15, 16, 18]


@pytest.mark.parametrize("kind", ["tombstone", "undecodable"])
def test_finished_record_that_would_stop_the_stage_is_left_out(env: Env, kind: str) -> None:
    if kind == "tombstone":
        spec = new_spec(env, lambda batch: batch.select(["n"]), count=0, source=env.topic(**KEYED), on_tombstone="skip")
        values: list[Any] = [{"id": 0, "n": 0}, None, {"id": 2, "n": 2}, {"id": 3, "n": 3}]
        strict: dict[str, Any] = {"on_tombstone": "error"}
    else:
        settings = {"value_format": "json", "value_schema": NUMBERS}
        spec = new_spec(env, lambda batch: batch.select(["n"]), count=0, source=env.topic(), consumer_settings=settings)
        spec = replace(spec, dead_letter_topic=env.topic())
        values = [b'{"n": 0}', b"{", b'{"n": 2}', b'{"n": 3}']
        strict = {"dead_letter_topic": None}

    def produce(number: int) -> None:
        key = 1 if values[number] is None else None
        env.default_producer.produce(spec.source, values[number], key=key, timestamp=at(number)).result(TIMEOUT)

    for number in range(3):
        produce(number)
    assert catch_up(env, deploy(spec)) == [0, 2]
    env.admin.replay_stage(spec.group_id, since="start", until=at(1))
    produce(3)

    assert catch_up(env, replace(spec, **strict)) == [0, 3]


def test_deleted_records_that_the_replay_leaves_out_are_not_missed(env: Env) -> None:
    spec = three_deployments(env, on_missing="earliest")
    env.admin.replay_stage(spec.group_id, deployment=2, until_deployment=3)
    write(env, spec.source, [30])
    env.admin.delete_records({(spec.source, 0): 25})
    stage = env.admin.describe_stage(spec.group_id)
    assert (stage.lag, stage.missed_records) == (1, 10)
    assert catch_up(env, spec) == [30]
    assert env.admin.describe_stage(spec.group_id).missed_records == 10


def test_records_are_read_again_if_the_finished_ranges_cannot_be_fetched(env: Env) -> None:
    spec = three_deployments(env)
    env.admin.replay_stage(spec.group_id, deployment=2, until_deployment=3)
    original = TopicInput._without_finished
    failures = [errors.RequestTimeout("")]

    def fail_once(stage_input: TopicInput, parts: list[Any]) -> list[Any]:
        pending = original(stage_input, parts)
        if parts and failures:
            raise failures.pop()
        return pending

    with patch.object(TopicInput, "_without_finished", fail_once):
        assert catch_up(env, spec) == list(range(10, 20))


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 5))])
def test_replays_are_exact_while_workers_die_and_commits_fail(env: Env, seed: int) -> None:
    rng = random.Random(seed)
    spec = deploy(new_spec(env, fail_on(), count=0, partitions=3, batch_size=4, commit_interval=0.0))
    write(env, spec.source, range(300), partitions=3)
    catch_up(env, spec)
    repeated: set[int] = set()
    for first in rng.sample(range(250), 4):
        env.admin.replay_stage(spec.group_id, since=at(first), until=at(first + 40))
        repeated.update(range(first, first + 40))
    write(env, spec.source, range(300, 330), partitions=3)
    assert lag(env, spec) == len(repeated) + 30
    commit = output.commit
    # Each death costs a rebalance, so their number is limited.
    faults = ["none", "rejection", "death before", "death after"] * 2
    rng.shuffle(faults)
    upcoming = iter(faults)

    def unreliable_commit(checkpoint: Checkpoint, *arguments: Any) -> CommitOutcome:
        fault = next(upcoming, "none")
        if fault == "rejection":
            return CommitOutcome.REJECTED
        outcome = CommitOutcome.UNKNOWN if fault == "death before" else commit(checkpoint, *arguments)
        return outcome if fault == "none" else CommitOutcome.UNKNOWN

    with patch.object(output, "commit", unreliable_commit), ExitStack() as workers:
        runs = [workers.enter_context(running(spec, slot)) for slot in range(2)]

        def replace_dead_workers() -> bool:
            for slot, run in enumerate(runs):
                if run.done():
                    runs[slot] = workers.enter_context(running(spec, slot))
            return lag(env, spec) == 0

        wait_until(replace_dead_workers, 3 * TIMEOUT, "the stage")

    expected = sorted([*range(330), *repeated])
    wait_until(lambda: len(results(env, spec)) >= len(expected), TIMEOUT)
    assert sorted(results(env, spec)) == expected


def stored_stage(env: Env, target: str) -> StoredStage:
    """Returns a stage whose two deployments have processed the numbers 0 to 9 and 10 to 29."""
    name = unique_name("stage")
    stage = StoredStage({"bootstrap_servers": env.servers}, name, env.topic(schema=NUMBERS), target, name)
    write(env, stage.source, range(30))
    for offset in (10, 30):
        stage.deploy()
        stage.update(function="Model")
        stage.commit(offset)
    return stage


@pytest.mark.parametrize("is_indirect", [False, True])
@pytest.mark.parametrize("kind", ["sink", "compacted"])
def test_end_is_rejected_if_old_results_could_undo_later_ones(env: Env, kind: str, is_indirect: bool) -> None:
    last = "" if kind == "sink" else unique_name("table")
    if last:
        env.admin.create_topic(last, config={"cleanup.policy": "compact"})
    stage = stored_stage(env, env.topic() if is_indirect else last)
    if is_indirect:
        StoredStage(stage.settings, name := unique_name("later"), stage.target, last, name)

    for dry_run in (True, False):
        with pytest.raises(errors.ConfigError):
            env.admin.replay_stage(stage.name, deployment=1, until_deployment=2, force=True, dry_run=dry_run)
    assert env.admin.describe_stage(stage.name).lag == 0
    # This end leaves nothing out.
    assert env.admin.replay_stage(stage.name, deployment=2, until=at(99), dry_run=True)[0].repeated == ((10, 30),)
    env.admin.replay_stage(stage.name, deployment=1, until_deployment=2, out_of_order=True)
    assert env.admin.describe_stage(stage.name).lag == 10


def test_invalid_ends_change_nothing(env: Env) -> None:
    stage = stored_stage(env, env.topic())
    for invalid in (
        {"until": at(5)},
        {"since": "start", "until": 5},
        {"since": at(5), "until": at(5)},
        {"deployment": 1, "until_deployment": 1},
        {"deployment": 2, "until_deployment": 3},
        {"deployment": 1, "until_deployment": 2, "until": at(5)},
    ):
        with pytest.raises(errors.ConfigError):
            env.admin.replay_stage(stage.name, **invalid)
    for number in range(MAX_REPLAYED_RANGES):
        env.admin.replay_stage(stage.name, since=at(2 * number), until=at(2 * number + 1))
    with pytest.raises(errors.ConfigError):
        env.admin.replay_stage(stage.name, since=at(25), until=at(26))
    assert env.admin.describe_stage(stage.name).lag == MAX_REPLAYED_RANGES


def test_range_whose_start_was_deleted_needs_force(env: Env) -> None:
    stage = stored_stage(env, env.topic())
    for start, expected in ((4, (4, ((4, 10),))), (12, (30, ()))):
        env.admin.delete_records({(stage.source, 0): start})
        options = {"deployment": 1, "until_deployment": 2, "dry_run": True}
        with pytest.raises(errors.OffsetOutOfRange):
            env.admin.replay_stage(stage.name, **options)
        (change,) = env.admin.replay_stage(stage.name, **options, force=True)
        assert (change.after, change.repeated) == expected


def test_command_and_asyncio_client_take_an_end(env: Env) -> None:
    stage = stored_stage(env, env.topic())
    cli = Cli(env.servers)

    async def replay() -> None:
        async with aio.AdminClient(**stage.settings) as admin:
            await admin.replay_stage(stage.name, since=at(20), until=at(22))

    assert "0-9" in cli("stage", "replay", stage.name, "--deployment", "1", "--until-deployment", "2", "--yes").stdout
    cli("stage", "replay", stage.name, "--deployment", "2", "--until", f"@{at(13).isoformat()}", "--yes")
    asyncio.run(replay())
    assert env.admin.describe_stage(stage.name).lag == 15
