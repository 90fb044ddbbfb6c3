"""A deployment keeps the code that it was given, and the repetition of a labelled one changes nothing."""

from __future__ import annotations

import importlib
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
import ray

import rayqueue
from rayqueue.errors import ConfigError
from tests.pipelines.stages.acceptance.support import NUMBERS, TIMEOUT, numbers_topic, results, start
from tests.support.env import Env, unique_name

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240), pytest.mark.usefixtures("ray_connection")]

MODEL = """
import dataclasses

@dataclasses.dataclass
class Row:
    n: int

def score(batch):
    from .weights import BIAS
    return {"n": [n + BIAS for n in batch["n"].to_pylist()]}
"""


def test_workers_run_the_deployed_modules_on_a_node_without_them(
    env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    package = tmp_path / "deployed_project"
    package.mkdir()
    (package / "model.py").write_text(MODEL)
    (package / "weights.py").write_text("BIAS = 100")
    monkeypatch.syspath_prepend(tmp_path)  # Ray's processes do not have this directory.
    model = importlib.import_module("deployed_project.model")
    source, target = env.topic(1), env.topic(schema=NUMBERS)
    with start(env, model.score, source, target, value_format="json", value_schema=model.Row) as stage:
        stage.pause()
        (package / "weights.py").write_text("BIAS = 200")
        with rayqueue.Producer(bootstrap_servers=env.servers) as producer:
            producer.produce(source, b'{"n": 1}')
        stage.resume()
        stage.wait(TIMEOUT, until_caught_up=True)
    assert results(env, target) == [101]


def adder(step: int) -> Any:
    return lambda batch, *_: {"n": [n + step for n in batch["n"].to_pylist()]}


def test_labelled_deployment_replaces_the_stage_only_if_it_differs(env: Env) -> None:
    source, target, name = numbers_topic(env, 2, 2), env.topic(schema=NUMBERS), unique_name("stage")
    options: dict[str, Any] = {"name": name, "group_id": None, "version": "v1", "fn_args": [ray.put(1)]}

    def deploy(step: int = 1, **changes: Any) -> int:
        options.update(changes)
        stage = start(env, adder(step), source, target, **options)
        if stage.status().state != "paused":
            stage.wait(TIMEOUT, until_caught_up=True)
        return len(stage.status().deployments)

    assert deploy() == deploy() == 1
    stage = rayqueue.get_stage(name)
    try:
        with pytest.raises(ConfigError):
            deploy(step=2)
        stage.scale(2)
        assert (deploy(), stage.status().concurrency) == (1, (1, 1))
        stage.pause()
        assert (deploy(), stage.status().state) == (1, "paused")
        stage.resume()
        stage.wait(TIMEOUT, until_caught_up=True)
        assert deploy(fn_args=[ray.put(1)]) == 2
        assert deploy(batch_size=7) == 3
        with rayqueue.AdminClient(bootstrap_servers=env.servers) as admin:
            admin.alter_topic_schema(source, add={"extra": pa.string()})
        assert deploy() == 4
        with start(env, adder(1), source, target, **options):
            pass
        assert stage.status().state == "stopped"
        assert deploy(step=2) == 5  # The label of a stopped stage is free.
    finally:
        stage.delete()


SCRIPT = """
import json, sys, rayqueue
source, options = json.loads(sys.argv[1])
stage = rayqueue.map_topic(lambda batch: None, source, None, **options)
stage.wait(120, until_caught_up=True)
print(len(rayqueue.map_topic(lambda batch: None, source, None, **options).status().deployments), flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize("key", ["name", "group_id"])
def test_another_script_keeps_a_stage_only_if_it_has_a_name(
    env: Env, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAY_ADDRESS", ray.get_runtime_context().gcs_address)
    name = unique_name("stage")
    options = {key: name, "version": "v1", "num_cpus": 0, "bootstrap_servers": env.servers}
    command = [sys.executable, "-c", SCRIPT, json.dumps([numbers_topic(env, 1, 1), options])]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as first:
        assert first.stdout is not None and first.stdout.readline().strip() == "1"
        assert subprocess.check_output(command, input="", text=True).split()[-1] == ("1" if key == "name" else "2")
    with rayqueue.AdminClient(bootstrap_servers=env.servers) as admin:
        admin.delete_stage(name)
