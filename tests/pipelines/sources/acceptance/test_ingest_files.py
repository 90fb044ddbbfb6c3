"""`ingest_files` and its commands on Ray. The workers connect to a cluster in this process."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

import rayqueue
from rayqueue import aio, errors
from tests.support.cli_support import FAILURE, Cli
from tests.support.env import Env, unique_name

TIMEOUT = 120.0

on_ray = pytest.mark.usefixtures("ray_connection")


def deploy(env: Env, directory: Any, target: str, **options: Any) -> rayqueue.Stage:
    return rayqueue.ingest_files(directory, target, num_cpus=0, bootstrap_servers=env.servers, **options)


def values(env: Env, topic: str, column: str) -> list[Any]:
    return [message.value[column] for message in env.read(topic)]


@pytest.mark.slow
@pytest.mark.timeout(240)
@on_ray
def test_source_is_replaced_stopped_and_deleted_like_a_stage(env: Env, tmp_path: Path) -> None:
    name = unique_name("load")
    target = unique_name("rides")
    (tmp_path / "a.csv").write_text("code;km\n007;1\n008;2\n")
    options = {"name": name, "reader_options": {"delimiter": ";"}, "poll_interval": "1h"}
    source = deploy(env, tmp_path, target, **options)
    (tmp_path / "b.csv").write_text("code;km\n009;3\n")
    seen: list[rayqueue.StageStatus] = []
    status = source.wait(TIMEOUT, until_caught_up=True, on_progress=seen.append)
    assert (status.kind, status.source, status.lag, status.records_out) == ("files", str(tmp_path), 0, 3)
    assert seen[-1] == status

    (tmp_path / "c.csv").write_text("code;km;tip\n010;4;0.5\n")
    with pytest.raises(errors.StageFailed, match="'tip'"):
        source.wait(TIMEOUT, until_caught_up=True)
    cli = Cli(env.servers)
    assert "ingest_files" in cli("status", status=FAILURE).stdout
    assert [file["path"] for file in cli.json("ingest", "list", name)] == ["c.csv"]

    with pytest.raises(errors.ConfigError):
        deploy(env, tmp_path.parent, target, **options)
    deploy(env, tmp_path, target, add_columns=True, concurrency=2, **options)
    assert rayqueue.get_stage(name).wait(TIMEOUT, until_caught_up=True).records_out == 4
    assert sorted(values(env, target, "code")) == ["007", "008", "009", "010"]

    (tmp_path / "a.csv").write_text("code;km\n011;5\n")
    assert source.wait(TIMEOUT, until_caught_up=True).failed_files == 1
    (finding,) = [finding for finding in env.admin.describe_health().findings if name in str(finding)]
    cli.follow(finding, "retry", PATH="a.csv")
    assert source.wait(TIMEOUT, until_caught_up=True).failed_files == 0
    (tmp_path / "a.csv").write_text("code;km\n012;66\n")
    assert source.wait(TIMEOUT, until_caught_up=True).failed_files == 1
    assert "allow_overwrites=True" in cli("status", status=FAILURE).stdout
    deploy(env, tmp_path, target, allow_overwrites=True, **options)
    assert source.wait(TIMEOUT, until_caught_up=True).failed_files == 0
    assert "allow_overwrites" not in cli("stage", "describe", name).stdout
    stopped = source.stop()
    assert (stopped.state, stopped.source, stopped.records_out) == ("stopped", str(tmp_path), 5)

    async def list_done() -> list[str]:
        async with aio.AdminClient(env.servers) as admin:
            assert await admin.retry_files(name) == []
            return [file.path for file in await admin.list_files(name, ["done"])]

    assert asyncio.run(list_done()) == ["a.csv", "b.csv", "c.csv"]
    source.delete()
    assert stopped.ledger not in env.admin.list_topics()
    assert name not in [stage.name for stage in env.admin.list_stages()]


@pytest.mark.slow
@pytest.mark.timeout(240)
@on_ray
def test_command_reports_a_failed_file_and_continues_after_a_retry(env: Env, tmp_path: Path) -> None:
    cli = Cli(env.servers)
    target = env.topic(schema={"n": int})
    name = f"{target}.source"
    command = ("ingest", "files", tmp_path, target, "--once", "--dead-letter-topic", unique_name("letters"))
    (tmp_path / "a.jsonl").write_text('{"n": 1}\n{"n": "two"}\n')
    (tmp_path / "_hidden.jsonl").write_text('{"n": 3}\n')
    assert f"rayqueue ingest list {name}" in cli(*command, status=FAILURE).stderr
    assert "_hidden.jsonl" in cli.follow(cli("stage", "describe", name).stdout, "logs").stdout
    assert "Row 2" in cli("ingest", "list", name).stdout
    assert f"{tmp_path}/a.jsonl " in cli("stage", "dead-letters", name).stdout
    (tmp_path / "a.jsonl").write_text('{"n": 1}\n{"n": 2}\n')
    assert cli.json("ingest", "retry", name) == {"retried": ["a.jsonl"]}
    assert cli.json(*command)["state"] == "stopped"
    assert values(env, target, "n") == [1, 2]
    cli("stage", "delete", name, "--yes")


@pytest.mark.parametrize(
    ("uri", "options"),
    [
        ("{root}/absent", {}),
        ("{root}/a.csv", {}),
        ("{root}/*.csv", {}),
        ("ftp://host/files", {}),
        ("s3://user:secret@bucket/files", {}),
        ("{root}", {"format": "xml"}),
        ("{root}", {"delimiter": ";"}),
        ("{root}", {"reader_options": {"separator": ";"}}),
        ("{root}", {"poll_interval": 0}),
        ("{root}", {"name": "two words"}),
    ],
)
def test_wrong_argument_fails_the_call_and_leaves_nothing(env: Env, tmp_path: Path, uri: str, options: Any) -> None:
    (tmp_path / "a.csv").write_text("n\n1\n")
    topics = env.admin.list_topics()
    with pytest.raises(errors.ConfigError) as raised:
        deploy(env, uri.format(root=tmp_path), unique_name("target"), **options)
    assert "secret" not in str(raised.value)
    assert env.admin.list_topics() == topics


def test_untyped_target_is_rejected(env: Env, tmp_path: Path) -> None:
    with pytest.raises(errors.ConfigError, match="untyped"):
        deploy(env, tmp_path, env.topic())
