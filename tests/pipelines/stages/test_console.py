"""The states of stages in the status, the command line, the console and the metrics. No test here runs a worker."""

from __future__ import annotations

import asyncio
import json
import math
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

import rayqueue
from rayqueue import aio, errors
from rayqueue.admin.replay import recount_letters
from rayqueue.admin.runner import OperationRunner
from rayqueue.cli import stage as stage_commands
from rayqueue.client.admin import stages
from rayqueue.client.admin.streams import StreamFailure
from rayqueue.common.config.names import GROUPS_TOPIC
from rayqueue.common.health.status import Finding
from rayqueue.common.protocol.groups import STREAM_MARK
from rayqueue.common.protocol.stages import ControlChange, StageActivity, StageReport, UpdateStageRequest, join_targets
from rayqueue.common.util.commands import for_cluster
from rayqueue.testing import InProcessCluster, wait_until
from tests.common.security.support import PASSWORD, TOKEN, SecureEnv
from tests.console.support import Api, Scrape
from tests.support.cli_support import Cli, advised
from tests.support.env import TIMEOUT, Env, take, unique_name
from tests.support.stored_stage import StoredStage, delete_stage_group, update_stage
from tests.support.transaction_support import commit_stage_progress

REASON = "The model server refuses connections."
TRACEBACK = 'Traceback (most recent call last):\n  File "model.py", line 3\nConnectionError: refused'


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    config = {"num.replica.actors": 1, "offsets.topic.num.partitions": 1, "group.initial.rebalance.delay.ms": 0}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config, console=True) as cluster:
        yield cluster


@pytest.fixture
def env(cluster: InProcessCluster) -> Iterator[Env]:
    with closing(Env(cluster)) as env:
        yield env
    with closing(Env(cluster)) as env:
        for summary in env.admin.list_groups():
            delete_stage_group(env, summary.group)


@pytest.fixture
def cli(env: Env) -> Cli:
    return Cli(env.servers)


@pytest.fixture(autouse=True)
def lasting_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stages, "SUPERVISOR_TIMEOUT_MS", 3_600_000)


@pytest.fixture(autouse=True)
def ray_stops(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Any, ...]]:
    """The calls that would have stopped a stage through Ray, which has no stage."""
    calls: list[tuple[Any, ...]] = []
    monkeypatch.setattr(stage_commands, "_stop_through_ray", lambda *arguments: calls.append(arguments))
    return calls


def lose_supervisors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stages, "SUPERVISOR_TIMEOUT_MS", 0)


def deploy(
    env: Env, name: str = "embed", group_id: str = "", records: int = 3, targets: list[str] | None = None
) -> StoredStage:
    source = env.topic()
    env.fill(source, records)
    settings = {"bootstrap_servers": env.servers}
    target = env.topic() if targets is None else join_targets(targets)
    return StoredStage(settings, group_id or unique_name("group"), source, target, name, env.topic())


def join(env: Env, stage: StoredStage, **settings: Any) -> rayqueue.Consumer:
    consumer = env.consumer(stage.source, group_id=stage.group_id, enable_auto_commit=False, **settings)
    take(consumer, 1)
    return consumer


def findings(env: Env) -> list[Finding]:
    status = env.admin.describe_health()
    assert not status.groups_error
    return status.findings


def sampled(url: str, topic: str, token: str | None = None) -> Api:
    """Makes the console take a new sample, as it does after every change."""
    api = Api(url, token)
    assert api.request("PATCH", f"/api/topics/{topic}", {}).status == 200
    return api


# Findings


@pytest.mark.slow
@pytest.mark.parametrize("state", ["failed", "retrying", "stalled", "waiting"])
def test_problem_is_shown_everywhere_with_its_reason(env: Env, cli: Cli, state: str):
    stage = deploy(env)
    stage.report(state, REASON, TRACEBACK)
    (finding,) = findings(env)
    assert finding.subject == "stages" and REASON in finding.description

    status = cli.json("status", status=1)
    listed = cli.json("stage", "list")
    assert 0 < status["stages"][0].pop("lag_seconds") <= listed[0].pop("lag_seconds")
    assert status["problems"] == [str(finding)] and status["stages"] == listed
    assert ["embed", state, "0", "3", "0", "-", "-"] in [line.split()[:7] for line in cli.lines("status", status=1)]
    described = cli(*advised(finding)["describe"]).stdout
    assert REASON in described and all(line in described for line in TRACEBACK.split("\n"))

    api = sampled(env.cluster.console_url, stage.source)
    in_console = for_cluster(str(finding), "inprocess")  # The reader of the console has not selected the cluster.
    assert api.get("/api/overview").json()["problems"] == [in_console] != [str(finding)]
    page = api.get("/api/stage", id=stage.group_id).json()
    assert (page["state"], page["error"], page["lag"]) == (state, TRACEBACK, 3)
    assert str(Finding(**page["finding"])) == in_console
    metrics = Scrape(api)
    assert metrics.value("rayqueue_stage_problem", consumergroup=stage.group_id, kind=state) == 1
    assert metrics.value("rayqueue_stage_state", state=state) == metrics.total("rayqueue_stage_state") == 1
    assert metrics.value("rayqueue_stage_failed") == (state == "failed")


@pytest.mark.slow
@pytest.mark.parametrize("remedy", ["deploy", "stop", "delete"])
@pytest.mark.parametrize("state", ["failed", "not running"])
def test_each_advice_ends_the_finding(env: Env, cli: Cli, monkeypatch: pytest.MonkeyPatch, state: str, remedy: str):
    stage = deploy(env, "my model", records=0)
    stage.report("failed" if state == "failed" else "running", REASON)
    lose_supervisors(monkeypatch)
    (finding,) = findings(env)
    assert state in finding.description
    if remedy == "deploy":
        monkeypatch.undo()
        stage.deploy()
    else:
        cli(*advised(finding)[remedy], input="y\n")
    assert findings(env) == []
    expected = {"deploy": ["starting"], "stop": ["stopped"], "delete": []}[remedy]
    assert [stage.state for stage in env.admin.list_stages()] == expected


@pytest.mark.slow
def test_unnamed_stage_that_is_not_running_is_reported_once_records_wait(env: Env, monkeypatch: pytest.MonkeyPatch):
    stage = deploy(env, name="")
    stage.commit(3)
    lose_supervisors(monkeypatch)
    assert findings(env) == []
    env.fill(stage.source, 1)
    (finding,) = findings(env)
    assert advised(finding)["stop"] == ["stage", "stop", stage.group_id]


@pytest.mark.slow
def test_stopped_stage_is_reported_once_its_next_records_are_deleted(env: Env, cli: Cli):
    stage = deploy(env)
    stage.commit(1)
    stage.report("stopped")
    env.admin.delete_records({(stage.source, 0): 1})
    assert findings(env) == []
    env.admin.delete_records({(stage.source, 0): 2})
    (finding,) = findings(env)
    assert "on_missing" in finding.advice and advised(finding).keys() == {"delete"}
    assert "on_missing" in cli("stage", "describe", "embed").stdout
    assert Scrape(sampled(env.cluster.console_url, stage.source)).value("rayqueue_stage_problem", kind="overtaken") == 1
    cli.follow(finding, "delete")
    assert findings(env) == []


@pytest.mark.parametrize("deleted", [0, 1])
def test_stream_that_cannot_continue_is_deleted_as_advised(env: Env, cli: Cli, deleted: int):
    source = env.topic()
    env.fill(source, 2)
    offset = rayqueue.TopicPartition(source, 0, 0, metadata=StreamFailure(REASON, STREAM_MARK).encode())
    env.consumer(group_id="my stream", enable_auto_commit=False).commit(offsets=[offset])
    env.admin.delete_records({(source, 0): deleted})
    (finding,) = findings(env)
    cli.follow(finding, "delete")
    assert findings(env) == []


def test_paused_stage_without_its_code_is_not_advised_to_resume(env: Env, cli: Cli, monkeypatch: pytest.MonkeyPatch):
    stage = deploy(env)
    stage.update(report=StageReport("paused"), change=ControlChange(stage.source, True))
    assert "resume" in advised(cli("stage", "describe", "embed").stdout)
    lose_supervisors(monkeypatch)
    assert not advised(cli("stage", "describe", "embed").stdout + cli("status").stdout)


@pytest.mark.slow
def test_advice_never_names_the_stage_that_has_taken_over_a_name(env: Env, cli: Cli):
    other_group, same_group = deploy(env), deploy(env, group_id="embed")
    for stage in (other_group, same_group):
        stage.report("failed", REASON)
    successor = deploy(env)
    api = sampled(env.cluster.console_url, successor.source)
    assert api.post("/api/stage/dead-letters/resend?id=embed", {}).status == 404
    for finding in findings(env):
        cli(*advised(finding)["delete"], input="y\n")
    assert [(stage.group_id, stage.state) for stage in env.admin.list_stages()] == [(successor.group_id, "starting")]


def test_stuck_worker_is_reported_once(env: Env):
    stage = deploy(env)
    stage.report("running")
    join(env, stage, max_poll_interval_ms=200, heartbeat_interval_ms=50)
    assert [finding.subject for finding in wait_until(lambda: findings(env))] == ["groups"]
    stage.report("stalled", REASON)
    assert [finding.subject for finding in findings(env)] == ["stages"]


@pytest.mark.slow
def test_texts_of_a_stage_cannot_control_the_terminal(env: Env, cli: Cli):
    hostile = "\x1b]0;title\x07\rtext"
    stage = deploy(env, f"name{hostile}", "group")
    stage.give_up(1)
    with closing(OperationRunner(stage.settings)) as runner:  # A supervisor does this before a worker can join.
        runner.run(recount_letters, stage.group_id)
    join(env, stage, client_id=hostile)
    for state in ("running", hostile, "failed"):
        stage.report(state, hostile, f"first\n{hostile}")
        exit_status = int(state == "failed")
        results = [cli("status", status=exit_status), cli("stage", "list"), cli("stage", "describe", "group")]
        for text in [*(result.stdout + result.stderr for result in results), *map(str, findings(env))]:
            assert "title" in text and text.replace("\n", "").isprintable()


# Commands


def test_running_stage_is_healthy_and_shows_its_workers(env: Env, cli: Cli):
    stage = deploy(env)
    join(env, stage, client_id="worker-0")
    stage.report("running", "One worker waits for a GPU.", TRACEBACK)
    assert "waits for a GPU" in cli("status").stdout
    cli("stage", "scale", "embed", 2, 8)
    lines = [line.split() for line in cli.lines("stage", "describe", "embed")]
    assert ["Concurrency", "2", "to", "8"] in lines
    assert [line[-3:] for line in lines if line[:1] == ["worker-0"]] == [["3", stage.source, "0"]]
    assert cli.json("stage", "scale", stage.group_id, 3)["concurrency"] == [3, 3]
    cli("stage", "scale", "embed", 3, 2, status=2)
    described = cli.json("stage", "describe", "embed")
    assert (described["concurrency"], described["members"][0]["assignment"]) == ([3, 3], [f"{stage.source}-0"])


def test_inactive_or_missing_stage_cannot_be_scaled(env: Env):
    deploy(env).report("failed")
    with pytest.raises(errors.ConfigError):
        env.admin.scale_stage("embed", 2)
    with pytest.raises(errors.StageNotFound):
        env.admin.scale_stage("missing", 2)


@pytest.mark.slow
@pytest.mark.parametrize("is_deployed_again", [False, True])
def test_stop_waits_for_the_supervisor(env: Env, is_deployed_again: bool):
    stage = deploy(env)
    with ThreadPoolExecutor(1) as pool:
        stopping = pool.submit(env.admin.stop_stage, "embed", 7)
        wait_until(lambda: stage.update().stop_timeout_ms == 7000)
        assert env.admin.describe_stage("embed").state == "stopping" and not stopping.done()
        if is_deployed_again:
            stage.deploy()
            assert isinstance(stopping.exception(TIMEOUT), errors.GroupNotEmpty)
        else:
            stage.report("stopped")
            assert stopping.result(TIMEOUT).state == "stopped"


@pytest.mark.slow
def test_stop_ends_although_the_supervisor_does_not_follow(env: Env, monkeypatch: pytest.MonkeyPatch):
    deploy(env)
    monkeypatch.setattr(stages, "STOP_MARGIN_MS", 0)
    with pytest.raises(errors.RequestTimeout):
        env.admin.stop_stage("embed", 0)


@pytest.mark.slow
def test_stop_uses_ray_only_where_the_cluster_cannot_help(env: Env, cli: Cli, ray_stops: list[tuple[Any, ...]]):
    deploy(env).report("failed")
    assert cli.json("stage", "stop", "embed")["state"] == "stopped"
    cli("stage", "stop", "missing", "-b", env.servers, status=1)
    cli("stage", "stop", "embed", "-b", "127.0.0.1:1", status=1)
    assert ray_stops == []

    cli("stage", "stop", "before-its-first-commit", status=1)
    Cli("127.0.0.1:1")("stage", "stop", "unreachable", status=1)
    assert ray_stops == [("before-its-first-commit", 60), ("unreachable", 60)]


@pytest.mark.slow
def test_delete_needs_a_confirmation(env: Env, cli: Cli):
    stage = deploy(env)
    stage.report("stopped")
    cli("stage", "delete", "embed", input="n\n", status=1)
    cli("stage", "delete", "embed", input="", status=2)
    assert len(env.admin.list_stages()) == 1
    assert cli.json("stage", "delete", "embed", "--yes") == {"deleted": ["embed"]}
    assert env.admin.list_groups() == [] and stage.source in env.admin.list_topics()


@pytest.mark.slow
def test_resending_for_a_stopped_stage_stores_a_request(env: Env, cli: Cli):
    name = unique_name("embed")
    env.admin.create_queue(name)  # The commands of `rayqueue stage` must not take the queue for the stage.
    stage = deploy(env, name)
    stage.give_up(3)
    stage.report("stopped")
    commands = advised(cli("status").stdout)
    assert [letter["source_offset"] for letter in cli.json(*commands["dead-letters"])] == [0, 1, 2]
    assert Scrape(sampled(env.cluster.console_url, stage.source)).value("rayqueue_stage_waiting_dead_letters") == 3

    messages = cli(*commands["resend"], "-n", 2, input="y\n").stderr
    assert f"Nothing is added to {stage.source}" in messages and "is stopped" in messages
    assert [letter["source_offset"] for letter in cli.json(*commands["dead-letters"])] == [2]
    assert [(letters.start, letters.end) for letters in stage.update().letters] == [(0, 2)]
    assert env.admin.describe_topic(stage.source).records == 3
    assert "were resent" in cli("status").stdout


# Targets


@pytest.mark.slow
def test_sink_differs_from_a_stage_with_several_targets(env: Env, cli: Cli):
    targets = [env.topic(), env.topic()]
    deploy(env, "route", "a", targets=targets)
    sink = deploy(env, "index", "b", targets=[])
    commit_stage_progress(sink.settings, "c", sink.source, 1, target="")  # Offsets without an entry are no stage.

    expected = [(targets, False), ([], True)]
    assert [(list(stage.targets), stage.is_sink) for stage in env.admin.list_stages()] == expected
    assert [(stage["targets"], stage["is_sink"]) for stage in cli.json("stage", "list")] == expected
    assert [line.split()[4] for line in cli.lines("stage", "list")[1:]] == [",".join(targets), "(sink)"]
    api = sampled(env.cluster.console_url, sink.source)
    assert [(stage["targets"], stage["is_sink"]) for stage in api.get("/api/stages").json()["rows"]] == expected
    assert Scrape(api).value("rayqueue_stage_workers", consumergroup="a", target=",".join(targets)) == 0


@pytest.mark.parametrize("remedy", ["replay", "discard"])
def test_any_compacted_target_rejects_resending_and_gets_other_advice(env: Env, cli: Cli, remedy: str):
    stage = deploy(env, targets=[env.topic(), env.topic(config={"cleanup.policy": "compact"})])
    stage.give_up(1)
    with pytest.raises(errors.ConfigError) as refusal:
        env.admin.resend_dead_letters("embed", force=True)
    assert stage.update().letters == []
    status = cli("status").stdout
    (*_, note) = sampled(env.cluster.console_url, stage.source).get("/api/stage", id=stage.group_id).json()["notes"]
    assert advised(status) == advised(cli.follow(refusal.value, "describe").stdout)
    # The reader of the console has not selected the cluster in a shell.
    assert advised(note) == {name: [*words, "--name", "inprocess"] for name, words in advised(status).items()}
    assert "resend" not in advised(status)
    cli.follow(status, remedy)
    assert not advised(cli("status").stdout)


def test_kafka_source_with_a_compacted_target_is_advised_neither_a_resend_nor_a_replay(env: Env, cli: Cli):
    stage = deploy(env, targets=[env.topic(config={"cleanup.policy": "compact"})])
    stage.give_up(1)
    stage.commit(1, dead_letters=1, origin="kafka://host/topic")
    assert advised(cli("status").stdout).keys() == {"dead-letters", "discard"}
    cli.follow(cli("status").stdout, "discard")
    assert not advised(cli("status").stdout)


def test_advised_replay_ends_the_dead_letters_of_a_sink(env: Env, cli: Cli):
    stage = deploy(env, group_id="my sink", targets=[])
    stage.give_up(1)
    cli.follow(cli("status").stdout, "replay")
    assert env.admin.describe_stage("embed").lag == 3 and not advised(cli("status").stdout)


def test_letters_with_keys_need_no_confirmation_if_the_stage_has_targets(env: Env):
    deploy(env, targets=[env.topic(), env.topic()]).give_up(1, keys={0: b"key"})
    assert env.admin.resend_dead_letters("embed").resent == 1


@pytest.mark.slow
@pytest.mark.parametrize("client", ["blocking", "asyncio", "console"])
def test_resending_a_key_to_a_sink_needs_force(env: Env, client: str):
    stage = deploy(env, targets=[])
    stage.give_up(3, keys={2: b""})

    async def resend_with_asyncio(**options: Any) -> int:
        async with aio.AdminClient(bootstrap_servers=env.servers) as admin:
            return (await admin.resend_dead_letters("embed", **options)).resent

    def resend(**options: Any) -> int:
        if client == "blocking":
            return env.admin.resend_dead_letters("embed", **options).resent
        if client == "asyncio":
            return asyncio.run(resend_with_asyncio(**options))
        api = sampled(env.cluster.console_url, stage.source)
        response = api.post(f"/api/stage/dead-letters/resend?id={stage.group_id}", options)
        if response.status == 400:
            raise errors.ConfigError(response.body.decode())
        return response.json()["resent"]

    assert resend(limit=1) == 1  # This letter has no key.
    with pytest.raises(errors.ConfigError):
        resend()
    assert [letters.end for letters in stage.update().letters] == [1]
    assert resend(force=True) == 2


@pytest.mark.slow
def test_command_warns_before_it_resends_to_a_sink(env: Env, cli: Cli):
    stage = deploy(env, targets=[])
    stage.give_up(2, keys={0: b"key", 1: b"key"})
    assert "undo a newer write" in cli("stage", "resend", "embed", input="n\n", status=1).stderr
    cli("stage", "resend", "embed", input="", status=2)
    assert stage.update().letters == []
    cli("stage", "resend", "embed", "-n", 1, input="y\n")
    assert cli.json("stage", "resend", "embed", "--yes")["resent"] == 1


@pytest.mark.slow
def test_deletion_of_a_topic_names_the_stages_that_use_it(env: Env, cli: Cli):
    shared = env.topic()
    route = deploy(env, "route", targets=[env.topic(), shared])
    StoredStage(route.settings, unique_name("group"), shared, "", "index")
    users = {
        route.source: {"route"},
        route.dead_letter_topic: {"route"},
        shared: {"route", "index"},
        env.topic(): set(),
    }
    api = sampled(env.cluster.console_url, shared)
    for topic, names in users.items():
        question = cli("topic", "delete", topic, input="n\n", status=1).stderr
        assert set(re.findall(r"Stage '(\w+)'", question)) == names
        assert api.get(f"/api/topics/{topic}").json()["stage_uses"] == question.splitlines()[: len(names)]


def test_topic_can_be_deleted_while_the_stages_are_unknown(env: Env, cli: Cli, monkeypatch: pytest.MonkeyPatch):
    def fail(admin: rayqueue.AdminClient) -> None:
        raise errors.GroupCoordinatorNotAvailable(REASON)

    topic = env.topic()
    monkeypatch.setattr(rayqueue.AdminClient, "list_stages", fail)
    assert REASON in cli("topic", "delete", topic, input="y\n").stderr
    assert topic not in env.admin.list_topics()


# Activity


def activity_of(env: Env) -> tuple[float | None, float | None]:
    stage = env.admin.describe_stage("embed")
    return stage.busy_fraction, stage.mean_batch_size


@pytest.mark.slow
def test_activity_is_shown_everywhere(env: Env, cli: Cli):
    stage = deploy(env)
    join(env, stage)
    stage.update(report=StageReport("running"), activity=StageActivity(0.75, 12.5))
    assert activity_of(env) == (0.75, 12.5)
    for command, columns in [(["status"], slice(5, 7)), (["stage", "list"], slice(-2, None))]:
        rows = [line.split() for line in cli.lines(*command)]
        assert [row[columns] for row in rows if "embed" in row] == [["75%", "12.5"]]
    described = cli("stage", "describe", "embed").stdout
    assert "75%" in described and "12.5" in described
    api = sampled(env.cluster.console_url, stage.source)
    (row,) = api.get("/api/stages", sort="busy_fraction").json()["rows"]
    assert (row["busy_fraction"], row["mean_batch_size"]) == (0.75, 12.5)
    metrics = Scrape(api)
    assert metrics.value("rayqueue_stage_busy_ratio") == 0.75
    assert metrics.value("rayqueue_stage_mean_batch_records") == 12.5


def test_activity_is_known_only_while_the_current_deployment_reports_it(env: Env, monkeypatch: pytest.MonkeyPatch):
    stage = deploy(env)
    running = StageReport("running")
    activity = StageActivity(0.5, 4)
    stage.update(report=running, activity=activity)
    replaced = UpdateStageRequest(stage.group_id, deployment_id=stage.deployment_id, report=running, activity=activity)
    stage.deploy()
    update_stage(stage.settings, replaced)
    assert activity_of(env) == (None, None)

    stage.update(report=running, activity=activity)
    stage.update()  # A worker's poll is no report.
    assert activity_of(env) == (0.5, 4)
    with monkeypatch.context() as patch:
        lose_supervisors(patch)
        assert activity_of(env) == (None, None)
    stage.update(report=StageReport("stopped"), activity=activity)
    assert activity_of(env) == (None, None)


@pytest.mark.parametrize(
    ("reported", "shown"), [((0, 0), (0, None)), ((1.001, 1), (1, 1)), ((math.nan, math.inf), (None, None))]
)
def test_activity_stays_in_its_documented_range(env: Env, reported: tuple[float, float], shown: tuple[Any, Any]):
    deploy(env).update(report=StageReport("running"), activity=StageActivity(*reported))
    assert activity_of(env) == shown


@pytest.mark.slow
@pytest.mark.parametrize("brokers", [1, 3])
def test_idle_stage_writes_nothing_to_the_offsets_topic(tmp_path, brokers: int):
    config = {"num.replica.actors": 1, "offsets.topic.num.partitions": 1, "group.initial.rebalance.delay.ms": 0}
    with InProcessCluster(tmp_path, brokers=brokers, config=config) as cluster, closing(Env(cluster)) as env:
        stage = deploy(env)
        join(env, stage, heartbeat_interval_ms=20)
        stage.report("running")

        def end_offset() -> int:
            return env.admin.describe_topic(GROUPS_TOPIC).partitions[0].end_offset

        before = end_offset()
        for number in range(20):
            stage.update(report=StageReport("running"), activity=StageActivity(number / 100, 0))
            stage.update()
            assert env.admin.describe_stage("embed").busy_fraction == number / 100
        assert end_offset() == before
        stage.report("retrying")
        assert end_offset() == before + 1


# Users


def deploy_securely(env: SecureEnv, **topics: str) -> StoredStage:
    topics = {role: env.topic(records=1) for role in ("source", "target", "dead_letter_topic")} | topics
    stage = StoredStage(env.superuser, unique_name("group"), name=unique_name("embed"), **topics)
    stage.give_up(1)
    return stage


@pytest.mark.slow
@pytest.mark.parametrize("hidden", ["source", "target", "dead_letter_topic"])
def test_console_does_not_name_a_hidden_topic_of_a_stage(secure: SecureEnv, hidden: str):
    secret = unique_name("secret")
    secure.admin.create_topic(secret)
    stage = deploy_securely(secure, **{hidden: secret})
    stage.report("failed", f"Cannot use {secret}.", f"Traceback: {secret}")
    secure.admin.delete_topic(secret)  # The user sees every topic that exists.
    user = secure.user("describe cluster", "read topic *", "read group *")
    secure.admin.create_acls([rayqueue.Acl(user, "all", "topic", secret, permission="deny")])
    superuser = sampled(secure.cluster.console_url, secure.topic(), TOKEN)
    session = Api(superuser.url).log_in(user, PASSWORD)
    assert secret in json.dumps(superuser.get("/api/stage", id=stage.group_id).json())
    lists = ("/metrics", "/api/overview", "/api/pipeline", "/api/stages")
    for path in (*lists, "/api/stage", "/api/stage/dead-letters", "/api/group"):
        assert secret.encode() not in session.get(path, id=stage.group_id).body, path
    assert session.get("/api/stage", id=stage.group_id).status == (200 if hidden == "dead_letter_topic" else 404)


@pytest.mark.slow
def test_console_shows_a_stage_only_to_users_who_see_all_of_its_targets(secure: SecureEnv):
    first, second = secure.topic(), secure.topic()
    stage = deploy_securely(secure, target=join_targets([first, second]))
    user = secure.user(f"describe group {stage.group_id}", f"describe topic {stage.source}", f"describe topic {first}")
    session = Api(sampled(secure.cluster.console_url, first, TOKEN).url).log_in(user, PASSWORD)
    assert session.get("/api/stage", id=stage.group_id).status == 404
    assert session.get(f"/api/topics/{first}").json()["stage_uses"] == []
    secure.allow(user, f"describe topic {second}")
    wait_until(lambda: session.get("/api/stage", id=stage.group_id).status == 200)


@pytest.mark.slow
def test_user_who_sees_no_group_can_delete_the_source_of_a_stage(secure: SecureEnv):
    stage = deploy_securely(secure)
    user = secure.user(f"all topic {stage.source}")
    cli = Cli(secure.cluster.bootstrap_servers)
    cli.environment |= {"RAYQUEUE_USERNAME": user, "RAYQUEUE_PASSWORD": PASSWORD}
    result = cli("topic", "delete", stage.source, input="y\n")
    assert stage.name not in result.stderr and stage.source not in secure.admin.list_topics()


@pytest.mark.slow
def test_entry_is_returned_only_to_its_supervisor_and_to_users_who_see_the_source(secure: SecureEnv):
    stage = deploy_securely(secure)
    user = secure.user(f"read group {stage.group_id}")
    request = UpdateStageRequest(stage.group_id)
    with rayqueue.AdminClient(**secure.login(user)) as admin:
        assert admin.describe_group(stage.group_id).stored_stage is None
    assert update_stage(secure.login(user), request) is None
    assert update_stage(secure.login(user), UpdateStageRequest(stage.group_id, deployment_id=stage.deployment_id))
    secure.allow(user, f"describe topic {stage.source}")
    assert update_stage(secure.login(user), request)


def test_operator_of_a_stage_needs_only_the_documented_permissions(secure: SecureEnv):
    stage = deploy_securely(secure)
    user = secure.user(f"describe group {stage.group_id}", f"describe topic {stage.source}")
    with rayqueue.AdminClient(**secure.login(user)) as admin:
        assert admin.describe_stage(stage.name) == secure.admin.describe_stage(stage.name)
        secure.allow(user, f"read topic {stage.dead_letter_topic}", f"describe topic {stage.target}")
        assert len(admin.list_dead_letters(stage.name)) == 1
        for change in (admin.stop_stage, admin.resend_dead_letters, lambda name: admin.scale_stage(name, 2)):
            with pytest.raises(errors.GroupAuthorizationFailed):
                change(stage.name)
        secure.allow(user, f"read group {stage.group_id}")
        admin.scale_stage(stage.name, 2)
        assert admin.resend_dead_letters(stage.name).resent == 1
        stage.report("failed")
        admin.stop_stage(stage.name)
        with pytest.raises(errors.GroupAuthorizationFailed):
            admin.delete_stage(stage.name)
        secure.allow(user, f"delete group {stage.group_id}")
        admin.delete_stage(stage.name)


@pytest.mark.slow
def test_user_who_cannot_see_the_target_cannot_resend_into_a_compacted_one(secure: SecureEnv):
    stage = deploy_securely(secure, target=secure.topic(config={"cleanup.policy": "compact"}))
    user = secure.user(
        f"read group {stage.group_id}", f"read topic {stage.source}", f"read topic {stage.dead_letter_topic}"
    )
    with rayqueue.AdminClient(**secure.login(user)) as admin, pytest.raises(errors.TopicAuthorizationFailed):
        admin.resend_dead_letters(stage.group_id)
    with pytest.raises(errors.ConfigError):
        secure.admin.resend_dead_letters(stage.group_id)
    assert stage.update().letters == []


def test_pause_and_replay_need_the_permissions_of_a_seek(secure: SecureEnv):
    stage = deploy_securely(secure)
    own_topic = secure.topic()
    user = secure.user(f"read group {stage.group_id}", f"describe topic {stage.source}", f"read topic {own_topic}")
    with rayqueue.AdminClient(**secure.login(user)) as admin:
        with pytest.raises(errors.TopicAuthorizationFailed):
            update_stage(
                secure.login(user), UpdateStageRequest(stage.group_id, change=ControlChange(stage.source, True))
            )
        with pytest.raises(errors.ConfigError):
            update_stage(secure.login(user), UpdateStageRequest(stage.group_id, change=ControlChange(own_topic, True)))
        with pytest.raises(errors.TopicAuthorizationFailed):
            admin.replay_stage(stage.name, since="start")
        secure.allow(user, f"read topic {stage.source}")
        assert admin.replay_stage(stage.name, since="start")[0].after == 0
        # The user cannot see the letters, so the supervisor must count them.
        assert admin.describe_group(stage.group_id).stored_stage.control.account.is_stale
