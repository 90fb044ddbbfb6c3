"""Runs the recipes of the guide to training with the real libraries, and checks the ids that each model has seen."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import textwrap
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import rayqueue
from rayqueue.common.format.tiered.store import open_store
from rayqueue.testing import InProcessCluster
from tests.chaos.s3_server import S3Server
from tests.compat import install
from tests.compat.harness import Cluster, run
from tests.support.env import Env
from tests.support.tiering_support import SETTINGS, TIERED, wait_until_only_remote

pytestmark = pytest.mark.compat

GUIDE = Path(__file__).parents[2] / "docs/guides/training.md"
PROGRAMS_DIR = Path(__file__).parent / "programs"

# One rank takes 30 steps in an epoch, and each of two ranks takes 15. The last batch is smaller than the others.
RECORDS = 1900
BATCH_SIZE = 64
EPOCHS = 3
TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2")

Batches = list[list[int]]


def samples() -> pa.Table:
    features = pa.array([[number / 2048, 0, 0, 0] for number in range(RECORDS)], pa.list_(pa.float32(), 4))
    return pa.table({"id": range(RECORDS), "features": features, "label": pa.array([1] * RECORDS, pa.float32())})


@pytest.fixture(scope="module")
def servers(extra_cluster: Callable[..., Cluster]) -> str:
    """The address of a cluster with the topics of the guide. `training_recorder.py` finds the ids in their values."""
    cluster = extra_cluster("PLAINTEXT", 1)
    ids = range(RECORDS)
    tables = {
        "samples": samples(),
        "tokens": pa.table({"id": ids, "input_ids": pa.array([[one, 0] for one in ids], pa.list_(pa.int64(), 2))}),
    }
    with cluster.producer() as producer:
        for topic, table in tables.items():
            cluster.admin.create_topic(topic, 2, schema=table.schema)
            producer.produce_batch(topic, table[:1100], partition=0)
            producer.produce_batch(topic, table[1100:], partition=1)
    return cluster.bootstrap_servers


@dataclass
class Training:
    """A directory with the recipes, in which the programs leave their checkpoints and the ids that they have seen."""

    directory: Path
    servers: str

    def run(self, *arguments: str, failures: Sequence[int] = (), check: bool = True) -> subprocess.CompletedProcess:
        """Runs Python. The model fails once after each number of steps in `failures`, counted across all runs."""
        environment = os.environ | {
            "ACCELERATE_USE_CPU": "1",
            "CUDA_VISIBLE_DEVICES": "",
            "HF_HUB_OFFLINE": "1",
            "OMP_NUM_THREADS": "1",
            "RAY_ADDRESS": "local",
            "RAYQUEUE_BOOTSTRAP": self.servers,
            "RECORDER_DIR": str(self.directory),
            "RECORDER_FAILURES": json.dumps(list(failures)),
        }
        return run([install.pytorch(), *arguments], cwd=self.directory, env=environment, check=check)

    def run_with_restarts(self, *arguments: str, failures: Sequence[int]) -> None:
        for _ in failures:
            assert "PlannedError" in self.run(*arguments, failures=failures, check=False).stderr
        self.run(*arguments)

    def seen(self, rank: int = 0, stage: str = "train") -> Batches:
        assert not (self.directory / "warnings.log").read_text()
        return [json.loads(line) for line in (self.directory / f"{stage}-{rank}.log").read_text().splitlines()]

    def expected(self, rank: int = 0, ranks: int = 1, topic: str = "samples", shuffle: bool = True) -> list[Batches]:
        """Returns the batches of each epoch in a loop without PyTorch."""
        whole = rayqueue.topic_range(topic, bootstrap_servers=self.servers)
        options = {"rank": rank, "world_size": ranks, "shuffle": shuffle, "bootstrap_servers": self.servers}
        with rayqueue.train_iterator(whole, BATCH_SIZE, **options) as batches:
            return [[batch["id"].to_pylist() for batch in batches] for _ in range(EPOCHS)]

    def check_epochs(self, ranks: int, topic: str = "samples") -> None:
        """Checks that each epoch had each record once, and in the order of an uninterrupted loop."""
        epochs: list[list[int]] = [[] for _ in range(EPOCHS)]
        for rank in range(ranks):
            expected = self.expected(rank, ranks, topic)
            assert self.seen(rank) == [batch for batches in expected for batch in batches]
            for ids, batches in zip(epochs, expected, strict=True):
                ids += [number for batch in batches for number in batch]
        assert [sorted(ids) for ids in epochs] == [list(range(RECORDS))] * EPOCHS
        assert len({tuple(ids) for ids in epochs}) == EPOCHS


@pytest.fixture
def training(servers: str, tmp_path: Path) -> Training:
    for name, code in re.findall(r'^```python title="(\w+\.py)"\n(.*?)^```', GUIDE.read_text(), re.M | re.S):
        (tmp_path / name).write_text(f"import training_recorder\n{code}")
    for name in ("training_recorder.py", "lightning_trainer.py", "tune_trials.py"):
        shutil.copy(PROGRAMS_DIR / name, tmp_path)
    return Training(tmp_path, servers)


def test_workers_of_a_data_loader_divide_each_epoch(training: Training):
    variants = [
        {"num_workers": 0},
        {"num_workers": 2, "multiprocessing_context": "fork"},
        {"num_workers": 3, "multiprocessing_context": "fork", "persistent_workers": True},
        {"num_workers": 2, "multiprocessing_context": "spawn"},
        {"num_workers": 2, "multiprocessing_context": "spawn", "persistent_workers": True},
    ]
    training.run("with_workers.py")
    training.run("-c", f"import with_workers\nfor options in {variants}: with_workers.train(**options)")
    seen, expected = training.seen(), training.expected()
    steps = len(expected[0])
    epochs = [sorted(seen[start : start + steps]) for start in range(0, len(seen), steps)]
    assert epochs == [sorted(batches) for batches in expected] * (1 + len(variants))


@pytest.mark.parametrize(
    ("start_method", "persistent"), [("fork", False), ("fork", True), ("forkserver", False), ("spawn", True)]
)
def test_shortened_loops_of_workers_have_new_orders(training: Training, start_method: str, persistent: bool):
    program = f"""
import itertools, rayqueue, torch, training_recorder
from model import OPTIONS, Model
batches = rayqueue.train_iterator("samples", **OPTIONS)
options = dict(num_workers=2, multiprocessing_context={start_method!r}, persistent_workers={persistent})
loader = torch.utils.data.DataLoader(batches, batch_size=None, **options)
for _ in range({EPOCHS}):
    for batch in itertools.islice(loader, 4):
        Model()(batch)
"""
    training.run("-c", program)
    assert training.seen() == [batches[step] for batches in training.expected() for step in (0, 15, 1, 16)]


def test_forked_workers_read_a_bucket_after_their_parent(
    training: Training, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
):
    request.addfinalizer(open_store.cache_clear)
    program = """
import rayqueue, sys, with_workers
next(iter(rayqueue.train_iterator("samples")))
assert "obstore" in sys.modules
with_workers.train(num_workers=2, multiprocessing_context="fork")
"""
    with closing(S3Server(seed=1)) as s3:
        for name, value in s3.environment.items():
            monkeypatch.setenv(name, value)
        config = SETTINGS | {"remote.storage.uri": s3.uri}
        with InProcessCluster(training.directory / "data", config=config) as cluster, closing(Env(cluster)) as env:
            env.admin.create_topic("samples", schema=samples().schema, config=TIERED)
            env.write_table("samples", samples())
            wait_until_only_remote(env, "samples")
            training = replace(training, servers=env.servers)
            training.run("-c", program)
            assert sorted(training.seen()) == sorted(batch for batches in training.expected() for batch in batches)


def test_each_trial_of_ray_tune_reads_all_records(training: Training):
    training.run("tune_trials.py")
    assert training.seen() == [batch for batches in training.expected() for batch in batches] * 2


def test_two_ranks_of_torchrun_resume_within_an_epoch(training: Training):
    training.run_with_restarts(*TORCHRUN, "with_torchrun.py", failures=[25])
    training.check_epochs(ranks=2)


def test_ray_train_resumes_within_an_epoch(training: Training):
    training.run("with_ray_train.py", failures=[25])
    assert len(list(training.directory.glob("failed-*"))) == 2
    training.check_epochs(ranks=2)


@pytest.mark.parametrize(("devices", "failure"), [(1, 40), (2, 20)])
def test_lightning_resumes_within_an_epoch(training: Training, devices: int, failure: int):
    training.run_with_restarts("with_lightning.py", str(devices), failures=[failure])
    training.check_epochs(ranks=devices)


@pytest.mark.parametrize(
    ("checkpoints", "failures"),
    [
        # The last batch comes last. Lightning miscounts its epochs after such a resume, as the guide describes.
        pytest.param({"every_n_train_steps": 10}, [10, 20, 50, 60], id="within-an-epoch-and-on-its-last-batch"),
        pytest.param({"every_n_train_steps": 1}, [1, 29, 31], id="after-the-first-batch-and-before-the-last"),
        pytest.param({"save_on_train_epoch_end": True}, [30, 60], id="at-the-end-of-an-epoch"),
        pytest.param({"save_on_train_epoch_end": False}, [30, 60], id="after-the-validation"),
    ],
)
def test_lightning_resumes_from_each_kind_of_checkpoint(
    training: Training, checkpoints: dict[str, Any], failures: list[int]
):
    training.run("lightning_trainer.py", "{}", json.dumps(checkpoints), failures=failures)
    assert len(list(training.directory.glob("failed-*"))) == len(failures)
    training.check_epochs(ranks=1)


def test_lightning_validates_on_all_records_after_each_epoch(training: Training):
    training.run("lightning_trainer.py", json.dumps({"devices": 2}), "{}")
    training.check_epochs(ranks=2)
    for rank in range(2):
        batches = training.expected(rank, 2, shuffle=False)[0]
        assert training.seen(rank, "validation") == batches[:2] + batches * EPOCHS  # It starts with a sanity check.


def test_lightning_with_limits_trains_on_other_batches_in_each_epoch(training: Training):
    options = {"limit_train_batches": 6, "limit_val_batches": 4, "val_check_interval": 3}
    training.run("lightning_trainer.py", json.dumps(options), "{}")
    assert training.seen() == [batch for batches in training.expected() for batch in batches[:6]]
    batches = training.expected(shuffle=False)[0]
    assert training.seen(stage="validation") == batches[:2] + batches[:4] * 2 * EPOCHS


def test_two_processes_of_accelerate(training: Training):
    training.run(*TORCHRUN, "with_accelerate.py")
    training.check_epochs(ranks=2)


@pytest.mark.parametrize(
    ("dispatch", "start_method"), [(None, None), (False, None), (None, "spawn"), (False, "spawn"), (None, "forkserver")]
)
def test_loader_that_accelerate_has_prepared_is_rejected(
    training: Training, dispatch: bool | None, start_method: str | None
):
    recipe = training.directory / "with_accelerate.py"
    loop = "for epoch in range(3):"
    mistake = (
        f"accelerator.dataloader_config.dispatch_batches = {dispatch}\n"
        f"options = dict(num_workers={int(bool(start_method))}, multiprocessing_context={start_method!r})\n"
        "batches = accelerator.prepare(torch.utils.data.DataLoader(batches, batch_size=1, **options))\n"
    )
    # A worker that is not forked imports the script again.
    script = textwrap.indent(recipe.read_text().replace(loop, mistake + loop), "    ")
    recipe.write_text(f"if __name__ == '__main__':\n{script}")
    assert "rayqueue.errors.ConfigError" in training.run(*TORCHRUN, recipe.name, check=False).stderr
    assert not list(training.directory.glob("train-*.log"))


@pytest.mark.parametrize(("launcher", "ranks", "failure"), [((), 1, 40), (TORCHRUN, 2, 20)], ids=["1", "2"])
def test_trainer_of_transformers_resumes_within_an_epoch(
    training: Training, launcher: Sequence[str], ranks: int, failure: int
):
    training.run_with_restarts(*launcher, "with_transformers.py", failures=[failure])
    training.check_epochs(ranks, "tokens")
