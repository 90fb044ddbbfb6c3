"""The backlog of a stage in the status, the console and the metrics."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest

import rayqueue
from rayqueue import errors
from rayqueue.common.health.stages import StageStatus
from rayqueue.common.protocol.stages import StageActivity, StageReport
from rayqueue.pipelines.stages.control.activity import BacklogRate
from rayqueue.testing import wait_until
from tests.console.support import Api, Scrape
from tests.pipelines.stages.integration.support import running, wait_for_progress
from tests.server.backlog.support import BUFFER, CONFIG, IdleStage, expect_start, limit_disks, write
from tests.support.cli_support import USAGE_ERROR, Cli
from tests.support.env import TIMEOUT, Env
from tests.support.tiering_support import TIERED, wait_until_only_remote

pytestmark = pytest.mark.usefixtures("quick_holds")


def problems_of(stage: IdleStage) -> list[str]:
    return [text for text in stage.env.admin.describe_health().problems if text.startswith(f"Stage {stage.name!r}")]


def test_wait_is_a_problem_only_while_the_reader_is_stopped(env: Env) -> None:
    source = env.topic()
    buffer = env.topic(config=BUFFER)
    reader = IdleStage(env, buffer)
    writer = IdleStage(env, source, buffer)
    write(env, buffer, 3)
    env.fill(source, 10, timestamp=round(1000 * (time.time() - 3600)))
    with running(writer.spec):
        wait_until(lambda: env.admin.describe_stage(writer.name).waiting_for == reader.name, TIMEOUT)
        writer.update(report=StageReport("running"), activity=StageActivity(0, 0, backlog_rate=2))
        (status,) = [stage for stage in env.admin.describe_health().stages if stage.name == writer.name]
        assert status.lag_seconds >= 3600 and status.catch_up_seconds == 5
        assert not problems_of(writer)
        reader.update(report=StageReport("stopped"))
        (problem,) = wait_until(lambda: problems_of(writer), TIMEOUT)
        assert env.admin.describe_stage(writer.name).catch_up_seconds is None
        Cli(env.servers).follow(problem, "delete")
        wait_until(lambda: env.admin.describe_stage(writer.name).lag == 0 and not problems_of(writer), TIMEOUT)


def test_deletion_shows_the_held_records_before_its_confirmation(env: Env) -> None:
    topic = env.topic()
    stage = IdleStage(env, topic)
    env.fill(topic, 7)
    assert f"7 records of {topic}" in Cli(env.servers)("stage", "delete", stage.name, status=USAGE_ERROR).stderr
    assert stage.described().holds_source


def test_description_of_a_topic_names_the_stages_that_hold_it(env: Env) -> None:
    topic = env.topic()
    stage = IdleStage(env, topic)
    IdleStage(env, topic, name="")
    cli = Cli(env.servers)
    (line,) = [line for line in cli("topic", "describe", topic).stdout.splitlines() if " holds " in line]
    assert stage.name in line
    assert cli.json("topic", "describe", topic)["held_by"] == [stage.name]


def test_overtaken_stage_reports_what_it_has_missed(env: Env) -> None:
    topic = env.topic(config=BUFFER)
    stage = IdleStage(env, topic, name="")
    write(env, topic, 8)
    expect_start(env, topic, 5)
    with running(stage.spec) as run, pytest.raises(errors.StageFailed, match="5 records"):
        run.result(TIMEOUT)
    stage.update(report=StageReport("failed"))
    assert env.admin.describe_stage(stage.name).missed_records == 5
    assert "5 records" in problems_of(stage)[0]


def test_stage_that_skips_deleted_records_keeps_their_number(env: Env) -> None:
    topic = env.topic()
    stage = IdleStage(env, topic, on_missing="earliest")
    for runs in (1, 2):
        env.fill(topic, 8)
        env.admin.delete_records({(topic, 0): 8 * runs - 3})
        with running(stage.spec) as run:
            wait_for_progress(env, stage.spec, run, 3 * runs)
        assert env.admin.describe_stage(stage.name).missed_records == 5 * runs


def test_preview_shows_whether_a_change_keeps_the_held_records(env: Env) -> None:
    topic = env.topic()
    env.fill(topic, 1)
    for waits in (True, False):
        (affected,) = env.admin.preview_config_change({"retention.bytes": 1, "retention.wait.for.stages": waits}, topic)
        assert affected.keeps_held_records == waits


@pytest.mark.slow
@pytest.mark.parametrize(("remedy", "loses_name"), [("delete", False), ("delete", True), ("alter-config", False)])
def test_stopped_stage_that_holds_expired_files_is_a_problem(env: Env, remedy: str, loses_name: bool) -> None:
    topic = env.topic(config=TIERED | {"retention.ms": 1})
    stage = IdleStage(env, topic)
    env.fill(topic, 5)
    wait_until_only_remote(env, topic)
    wait_until(lambda: env.admin.describe_stage(stage.name).held_bytes, TIMEOUT)
    assert not problems_of(stage)
    stage.update(report=StageReport("stopped"))
    other = IdleStage(env, env.topic(), name=stage.name if loses_name else "")
    Cli(env.servers).follow(problems_of(stage)[0], remedy)
    assert other.described()
    expect_start(env, topic, 5)
    wait_until(lambda: "It holds" not in str(problems_of(stage)), TIMEOUT)


@pytest.mark.slow
def test_held_records_endanger_a_disk_with_their_compressed_size(start_cluster, monkeypatch) -> None:
    limit_disks(monkeypatch, 8 << 20)
    env = start_cluster(config=CONFIG)
    topic = env.topic(config={"retention.records": 1, "segment.bytes": 256 << 10})
    stage = IdleStage(env, topic)
    with rayqueue.Producer(bootstrap_servers=env.servers, batch_size=1) as producer:
        for _ in range(10):  # Together the records are larger than the disk.
            for _ in range(50):
                producer.produce(topic, bytes(20_000))
            producer.flush()
            wait_until(lambda: not env.partition(topic).compression_backlog, TIMEOUT)

    excess = wait_until(lambda: (found := stage.described().excess) and found.size > 9_000_000 and found, TIMEOUT)

    assert excess.broker_id is None


@pytest.mark.slow
def test_held_records_are_reported_while_their_topic_still_accepts_writes(start_cluster, monkeypatch) -> None:
    limit_disks(monkeypatch, 8 << 20)
    env = start_cluster(config=CONFIG, console=True)
    topic = env.topic(config={"retention.ms": 1})
    stage = IdleStage(env, topic)
    env.fill_batches(topic, 40, size=100_000)
    api = Api(env.cluster.console_url)
    wait_until(lambda: Scrape(api).values("rayqueue_stage_endangers_disk", broker=0), TIMEOUT)
    stage.update(report=StageReport())
    metrics = Scrape(api)
    assert metrics.value("rayqueue_stage_held_bytes") > 3 << 20 and metrics.value("rayqueue_stage_lag_seconds") > 0
    assert "broker 0" in problems_of(stage)[0].lower()
    env.fill_batches(topic, 20, size=100_000)


def test_rate_leaves_out_the_time_without_input() -> None:
    stage = StageStatus("name", "group", "source", "target", "running", workers=1)
    rate = BacklogRate()
    for now_s, lag, records_in in [(0, 0, 0), (100, 0, 0), (110, 500, 10), (120, 900, 60)]:
        rate.observe(now_s, replace(stage, lag=lag, records_in=records_in))
    assert rate.per_second == 5
