"""Only the workers of a stage, and the check of its deployment, unpickle the function and its arguments."""

from __future__ import annotations

import os
import signal
import sys
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from typing import Any

import pyarrow as pa
import pytest
import ray

from rayqueue.errors import ConfigError
from rayqueue.pipelines.stages.control import stored_spec
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.testing import wait_until
from tests.pipelines.stages.acceptance.support import NUMBERS, TIMEOUT, numbers_topic, results, start, supervisors
from tests.support.env import Env, unique_name

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240), pytest.mark.usefixtures("ray_connection")]


@pytest.mark.parametrize("size", [0, 10**6], ids=["small", "large"])
def test_supervisor_keeps_the_arguments_without_unpickling_them(env: Env, tmp_path: Path, size: int) -> None:
    source, target, name = numbers_topic(env, 1, 1), env.topic(schema=NUMBERS), unique_name("stage")
    log = tmp_path / "processes"

    def note_process() -> None:
        with log.open("a") as file:
            print(os.getpid(), file=file)

    class Model:
        def __reduce__(self) -> Any:
            return note_process, ()

    def add(batch: pa.Table, model: None, weights: bytes, numbers: list[Any]) -> Any:
        return {"n": [n + sum(ray.get(numbers)) if n < 100 else n for n in batch["n"].to_pylist()]}

    def loads() -> int:
        return len(log.read_text().split())

    def replace_worker(pid: int, number: int) -> None:
        count = loads()
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: loads() > count, TIMEOUT, "the next worker")
        env.write_table(source, pa.table({"n": [number]}), partition=0)
        stage.wait(TIMEOUT, until_caught_up=True)

    # Only the supervisor keeps the two objects alive.
    with start(env, add, source, target, name=name, fn_args=[Model(), bytes(size), [ray.put(10), ray.put(5)]]) as stage:
        stage.wait(TIMEOUT, until_caught_up=True)
        assert loads() == 2  # The check and the worker.
        replace_worker(int(log.read_text().split()[-1]), 1)
        supervisor = ray.get_actor(**supervisors(name)[0])
        replace_worker(ray.get(supervisor.__ray_call__.remote(lambda _: os.getpid())), 100)
        assert (results(env, target), loads()) == ([15, 16, 100], 4)


def test_version_differs_for_another_reference() -> None:
    spec = StageSpec(len, "in", (), "group", "name", fn_args=(ray.put(1),))
    version = stored_spec.make_portable(spec)[0].code_version
    other = replace(spec, fn_args=(ray.put(1),))
    assert stored_spec.freeze(spec).code_version == version != stored_spec.freeze(other).code_version


# PyTorch pickles the memory of a tensor as a call of `torch.storage._load_from_bytes`, which restores its device.
TORCH_WITHOUT_GPU = """
def load(file, map_location=None, weights_only=True):
    if map_location != "cpu":
        raise RuntimeError("Attempting to deserialize object on a CUDA device")
"""
TORCH_STORAGE = """
import torch
def _load_from_bytes(saved):
    return torch.load(saved, weights_only=False)
"""


def test_tensor_on_a_gpu_passes_the_check_if_the_workers_have_a_gpu(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch" / "__init__.py").write_text(TORCH_WITHOUT_GPU)
    (tmp_path / "torch" / "storage.py").write_text(TORCH_STORAGE)
    for name in ("torch", "torch.storage"):
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
    exec(TORCH_STORAGE, vars(sys.modules["torch.storage"]))

    class Tensor:
        def __reduce__(self) -> Any:
            return sys.modules["torch.storage"]._load_from_bytes, (b"cuda:0",)

    def check(num_gpus: float) -> None:
        options = {"num_gpus": num_gpus, "runtime_env": {"env_vars": {"PYTHONPATH": str(tmp_path)}}}
        spec = StageSpec(print, "in", (), "group", "name", fn_args=(Tensor(),), actor_options=options)
        stored_spec.make_portable(spec)

    check(0.5)
    with pytest.raises(ConfigError, match="CUDA device"):
        check(0)
