"""Pausing and replaying a stage, and the count of its dead letters. No test here needs Ray."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

import rayqueue
from rayqueue import aio, errors
from rayqueue.admin.replay import recount_letters
from rayqueue.admin.runner import OperationRunner
from rayqueue.client.admin import stages
from rayqueue.common.health.stages import StageStatus, stages_behind
from rayqueue.common.protocol.dead_letters import Failure, build_dead_letter
from rayqueue.pipelines.stages.control.supervisor_handle import SupervisorName
from tests.pipelines.stages.integration.support import (
    fail_on,
    new_spec,
    running,
    wait_for_progress,
    wait_for_records,
    with_entry,
)
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, Env, unique_name
from tests.support.stored_stage import StoredStage

START = datetime.now(UTC) - timedelta(days=1)


def stored_stage(env: Env) -> StoredStage:
    """Returns a stage that has given up four records, whose timestamps are an hour apart."""
    name = unique_name("stage")
    stage = StoredStage({"bootstrap_servers": env.servers}, name, env.topic(), env.topic(), name, env.topic())
    for hour in range(6):
        env.default_producer.produce(stage.source, b"", timestamp=START + timedelta(hours=hour)).result(TIMEOUT)
    stage.update(function="Embedder")
    stage.give_up(4)
    return stage


def waiting(env: Env, name: str) -> list[int | None]:
    """Returns the offsets of the records whose letters wait, after a comparison with the count."""
    offsets = [letter.source_offset for letter in env.admin.list_dead_letters(name)]
    assert env.admin.describe_stage(name).waiting_dead_letters == len(offsets)
    return offsets


def test_each_failed_record_gets_one_result_after_a_seek_and_a_resend(env: Env) -> None:
    spec = with_entry(new_spec(env, fail_on(0, 2, 3), count=5, dead_letter_topic=env.topic(), max_retries=0))
    with running(spec) as run:
        wait_for_progress(env, spec, run, 5)
    env.admin.reset_group_offsets(spec.group_id, {(spec.source, 0): 2})
    assert waiting(env, spec.group_id) == [0]
    with running(replace(spec, fn=fail_on(3))) as run:
        wait_for_progress(env, spec, run, 8)
    assert waiting(env, spec.group_id) == [0, 3]
    assert env.admin.resend_dead_letters(spec.group_id).resent == 2
    with running(replace(spec, fn=fail_on())) as run:
        assert wait_for_records(env, spec, run, 10) == [1, 4, 2, 4, 0, 3]
    assert waiting(env, spec.group_id) == []


def test_later_seek_does_not_revive_retired_letters(env: Env) -> None:
    stage = stored_stage(env)
    for offset, expected in ((3, [0, 1, 2]), (1, [0]), (4, [0])):
        env.admin.reset_group_offsets(stage.name, {(stage.source, 0): offset})
        assert waiting(env, stage.name) == expected
    assert len(env.admin.describe_group(stage.name).stored_stage.control.account.retired) == 1


def test_letters_are_counted_after_a_seek_that_erases_the_counters_and_after_a_new_topic(env: Env) -> None:
    stage = stored_stage(env)
    stage.commit(2)
    first_topic = stage.dead_letter_topic
    for stage.dead_letter_topic, expected in ((first_topic, [0, 1]), (env.topic(), []), (first_topic, [0, 1])):
        stage.deploy()
        OperationRunner(stage.settings).run(recount_letters, stage.name, is_supervisor=True)
        assert waiting(env, stage.name) == expected


def test_seek_waits_for_the_transaction_of_a_lost_worker(env: Env) -> None:
    stage = stored_stage(env)
    with rayqueue.Producer(**stage.settings, transactional_id=stage.name) as zombie:
        zombie.init_transactions()
        zombie.begin_transaction()
        position = rayqueue.TopicPartition(stage.source, 0, 5)
        zombie.send_offsets_to_transaction([position], rayqueue.ConsumerGroupMetadata(stage.name))
        with pytest.raises(errors.GroupNotEmpty):
            env.admin.reset_group_offsets(stage.name, "start")
        zombie.commit_transaction()
    (change,) = env.admin.replay_stage(stage.name, since="start")
    assert (change.before, change.after) == (5, 0)


def test_replay_never_skips_records_and_refuses_deleted_ones(env: Env) -> None:
    stage = stored_stage(env)

    def target(**options: object) -> int:
        return env.admin.replay_stage(stage.name, dry_run=True, **options)[0].after

    assert [target(since=START + timedelta(hours=hour)) for hour in (-1, 1.5, 4.5, 9)] == [0, 2, 4, 4]
    env.admin.delete_records({(stage.source, 0): 1})
    assert (target(since="start"), target(since=START + timedelta(hours=1.5))) == (1, 2)
    for expired in ({"deployment": 1}, {"since": START}):
        with pytest.raises(errors.OffsetOutOfRange):
            target(**expired)
        assert target(**expired, force=True) == 1
    for invalid in ({}, {"since": "end"}, {"since": 3}, {"deployment": 2}, {"since": "start", "deployment": 1}):
        with pytest.raises(errors.ConfigError):
            target(**invalid)
    assert waiting(env, stage.name) == [0, 1, 2, 3]


def test_discard_clears_the_count_even_if_letters_were_deleted(env: Env) -> None:
    stage = stored_stage(env)

    async def repair() -> list[int]:
        async with aio.AdminClient(**stage.settings) as admin:
            await admin.replay_stage(stage.name, since=START + timedelta(hours=2.5))
            await admin.delete_records({(stage.dead_letter_topic, 0): 1})
            return [await admin.discard_dead_letters(stage.name) for _ in range(2)]

    assert asyncio.run(repair()) == [3, 0]
    assert waiting(env, stage.name) == []


def test_resend_stops_counting_a_letter_without_content(env: Env) -> None:
    stage = stored_stage(env)
    letter = build_dead_letter(Failure(stage.name, stage.source, 0, 4, 1, "ValueError"), "It was compacted.")
    env.default_producer.produce(stage.dead_letter_topic, None, headers=letter.headers).result(TIMEOUT)
    stage.commit(5, dead_letters=5)
    assert env.admin.resend_dead_letters(stage.name).resent == 4
    assert env.admin.describe_stage(stage.name).waiting_dead_letters == 4
    with pytest.raises(errors.ConfigError):
        env.admin.discard_dead_letters(stage.name)


def test_paused_stage_cannot_be_awaited_or_resumed_without_its_code(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    stage = stored_stage(env)
    handle = rayqueue.Stage(SupervisorName(stage.name, stage.name, "", stage.deployment_id), stage.settings)
    stage.report("waiting", "No node has a GPU.")
    with pytest.raises(errors.RequestTimeout, match=f"No node has a GPU.*{stage.source}"):
        handle.wait(0, until_caught_up=True)
    stage.report("paused")
    assert handle.pause().state == "paused"
    with pytest.raises(errors.ConfigError):
        handle.wait(0, until_caught_up=True)
    monkeypatch.setattr(stages, "SUPERVISOR_TIMEOUT_MS", 500)
    with pytest.raises(errors.ConfigError):
        handle.resume()
    assert handle.status().state == "paused"


@pytest.mark.slow
def test_commands_ask_first_and_take_several_names(env: Env) -> None:
    cli = Cli(env.servers)
    first, second = stored_stage(env), stored_stage(env)
    for command in (f"stage replay {first.name} --deployment 1", f"stage discard {second.name}"):
        name = command.split()[2]
        cli(*command.split(), status=2)
        assert len(waiting(env, name)) == 4
        cli(*command.split(), "--yes")
        assert waiting(env, name) == []
    for command, state in (("pause", "paused"), ("stop", "stopped")):
        for stage in (first, second):
            stage.report("paused" if command == "pause" else "failed")
        cli("stage", command, first.name, second.name)
        assert {env.admin.describe_stage(stage.name).state for stage in (first, second)} == {state}
    cli("stage", "delete", first.name, "misspelled", "--yes", status=1)
    cli("stage", "delete", first.name, second.name, "--yes")
    assert not {first.name, second.name} & {stage.name for stage in env.admin.list_stages()}


def test_downstream_stage_follows_all_of_its_writers() -> None:
    edges = {"first": ("a", "b,c"), "last": ("c", "a"), "detour": ("b", "c"), "unrelated": ("x", "b")}
    pipeline = [StageStatus(name, name, *topics, "running") for name, topics in edges.items()]
    pipeline.append(StageStatus("", "ended", "b", "", "not running"))
    assert [stage.group_id for stage in stages_behind(pipeline[0], pipeline)] == ["detour", "last"]


def test_status_of_a_stage_has_both_documented_names() -> None:
    assert rayqueue.admin.StageDescription is rayqueue.StageStatus
