"""`rayqueue stage logs`, and the tracebacks of a stage's errors."""

from __future__ import annotations

import os
import re
import sys
from concurrent.futures import Future
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import rayqueue
from rayqueue import errors
from rayqueue.pipelines.stages.calls import CallFailed, Cause
from rayqueue.pipelines.stages.control.worker_logs import find_workers, last_lines, read_logs
from rayqueue.pipelines.stages.worker.function import UserFunction
from tests.support.cli_support import Cli
from tests.support.env import Env, unique_name

TIMEOUT = 120.0
TIME = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ"


def plain(batch: Any) -> None:
    raise ValueError


def generator(batch: Any) -> Any:
    yield plain(batch)


async def coroutine(batch: Any) -> None:
    plain(batch)


class Unconstructible:
    def __init__(self) -> None:
        plain(None)


def wrapper(batch: Any) -> Any:
    return coroutine(batch)


@pytest.mark.parametrize("fn", [plain, generator, coroutine, wrapper, Unconstructible])
def test_traceback_starts_in_the_code_of_the_user_and_has_its_time(fn: Any) -> None:
    spec: Any = SimpleNamespace(fn=fn, fn_args=(), fn_kwargs={}, fn_constructor_args=(), fn_constructor_kwargs={})
    ended: Future[Any] = Future()
    with closing(UserFunction(spec)) as function:
        if (error := function.construct()) is None:
            function.submit(lambda: function.invoke(None, print, ended.set_result))
            error = ended.result(TIMEOUT)
    failure = CallFailed.of(Cause.RECORD, error)
    for text in (failure.traceback, failure.report):
        assert set(re.findall('File "(.*?)"', text)) == {__file__}
    assert re.search(TIME, failure.traceback)


def test_last_lines_omit_the_markers_of_ray_and_overwritten_progress() -> None:
    tail = b"first\nsecond\r\n:actor_name:StageWorkerActor\n\r10%\r100%\n\xffcut"
    assert last_lines(tail, 3) == ["second", "100%", "\ufffdcut"]


@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.usefixtures("ray_connection")
def test_logs_outlive_a_worker_and_its_stage(env: Env, tmp_path: Path) -> None:
    def crash_once(batch: Any) -> None:
        if not (tmp_path / "crashed").exists():
            (tmp_path / "crashed").touch()
            print("loading\nlast words")
            print("\x1b[2Jfatal", file=sys.stderr)
            os._exit(1)
        print("offsets", batch["offset"].to_pylist())
        if 1 in batch["offset"].to_pylist():
            raise ValueError("bad record")

    cli = Cli(env.servers)
    source, name = env.topic(1), unique_name("logged")
    env.fill(source, 1)
    options: dict[str, Any] = {"num_cpus": 0, "max_retries": 0, "bootstrap_servers": env.servers}
    with rayqueue.map_topic(crash_once, source, None, name=name, **options) as stage:
        stage.wait(until_caught_up=True, timeout=TIMEOUT)
        assert re.search(TIME, stage.status().error)
        dead, running = cli.json("stage", "logs", name, "--lines", 1)
        assert dead["stdout"] == ["last words"] and dead["process"]["ended_ms"]
        assert running["stdout"] == ["offsets [0]"] and running["process"]["ended_ms"] is None
        assert cli.json("stage", "logs", name, "--lines", 1, "--ended", 0) == [running]
        stage.pause()
        assert "offsets [0]" in cli("stage", "logs", name).stdout
        stage.resume()

        env.fill(source, 2)  # The success of the second record shows that the first one is bad.
        with pytest.raises(errors.StageFailed, match=rf"{TIME}\nTraceback.*\n.* in crash_once"):
            stage.wait(timeout=TIMEOUT)

    text = cli("stage", "logs", name).stdout
    assert "fatal" in text and "\x1b" not in text and ":job_id:" not in text
    assert re.search(f"{TIME} .*bad record", text)
    cli("stage", "logs", "unknown", status=1)
    assert find_workers(name, "another-cluster") == []

    worker = find_workers(name, None)[0]
    lost, deleted, intact = read_logs([worker._replace(node_id="0" * 56), worker._replace(worker_id="0"), worker], 1)
    assert lost.problem and deleted.problem and intact.stdout and not intact.problem
