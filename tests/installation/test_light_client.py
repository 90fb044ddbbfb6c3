"""The clients work without Ray, pandas and the packages of the servers."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pandas as pd
import pyarrow as pa
import pytest

import rayqueue
from rayqueue.testing import InProcessCluster

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PROGRAM = Path(__file__).with_name("light_program.py")
SMALL = {
    "console.enable": False,
    "num.replica.actors": 1,
    "num.standby.replica.actors": 0,
    "offsets.topic.num.partitions": 1,
    "group.initial.rebalance.delay.ms": 0,
}

# It also hides cloudpickle, which only the test with an empty environment uses.
WITH_HIDDEN_PACKAGES = """
import runpy, sys

LIGHT = {"rayqueue", "pyarrow", "numpy", "msgspec", "google_crc32c", "humanize", "packaging"}
LIGHT |= {"click", "rich", "markdown_it", "mdurl", "pygments"}

class Hider:
    def find_spec(self, name, *_):
        if name.partition(".")[0] not in LIGHT | sys.stdlib_module_names and not name.startswith("_sysconfig"):
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)

sys.meta_path.insert(0, Hider())
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""


def run(*command: str | Path, cwd: Path, **variables: str) -> None:
    result = subprocess.run(command, cwd=cwd, env=os.environ | variables, capture_output=True, text=True)
    assert result.returncode == 0, f"{result.stdout}\n{result.stderr}"


def run_program(servers: str, *python: str | Path, cwd: Path, **variables: str) -> None:
    """Runs the light program next to a client that has Ray and pandas."""
    address = {"bootstrap_servers": servers}
    times = pd.to_datetime(["2030-01-01 00:00:00.123456000", "2030-01-01 00:00:00.123456789"])
    frame = pd.DataFrame({"n": [7, 8], "month": pd.period_range("2030-01", periods=2, freq="M"), "at": times})
    with rayqueue.AdminClient(**address) as admin, rayqueue.Producer(**address) as producer:
        admin.create_topic("from-pandas", schema=pa.Schema.from_pandas(frame, preserve_index=False))
        producer.produce_batch("from-pandas", frame)
    frames = rayqueue.Queue(name="frames", max_deliveries=1, **address)
    frames.put(frame)
    rayqueue.Queue(name="functions", **address).put(lambda number: number + 1)

    run(*python, PROGRAM, servers, cwd=cwd, **variables)

    with frames.receive(timeout=30) as task:
        assert task.delivery_count == 1 and task.value.equals(frame)


def test_clients_import_only_the_light_packages(tmp_path: Path) -> None:
    with InProcessCluster(tmp_path / "data", config=SMALL) as cluster:
        run_program(cluster.bootstrap_servers, sys.executable, "-c", WITH_HIDDEN_PACKAGES, cwd=tmp_path)


@pytest.fixture
def servers_on_ray(ray_connection: None, tmp_path: Path) -> Iterator[str]:
    yield rayqueue.start("light", data_dir=tmp_path / "data", config=SMALL).bootstrap_servers
    rayqueue.shutdown("light")


@pytest.mark.timeout(600)
def test_documented_command_installs_a_working_client(servers_on_ray: str, tmp_path: Path) -> None:
    """It downloads the packages from the index that pip is configured to use."""
    (command,) = re.findall(r"^pip install -r requirements-client.*", (ROOT / "docs/installation.md").read_text(), re.M)
    clone, venv = tmp_path / "clone", tmp_path / "venv"
    for name in ("rayqueue", "actors"):
        shutil.copytree(ROOT / name, clone / name, ignore=shutil.ignore_patterns("__pycache__", "*.so", "*.cpp"))
    for name in ("pyproject.toml", "setup.py", "constraints.txt", "requirements-client.txt", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, clone)
    run(sys.executable, "-m", "venv", venv, cwd=tmp_path)
    variables = {"PATH": f"{venv}/bin{os.pathsep}{os.environ['PATH']}", "PYTHONPATH": "", "RAYQUEUE_CODEC": "plain"}
    run("bash", "-ec", command, cwd=clone, PIP_COMPILE="false", **variables)
    assert not [path for name in ("ray", "pandas") for path in venv.glob(f"lib/*/site-packages/{name}")]

    run_program(servers_on_ray, venv / "bin/python", cwd=tmp_path, **variables)
    assert rayqueue.Queue(name="replies", bootstrap_servers=servers_on_ray).get(timeout=30).number == 2
    run(venv / "bin/rayqueue", "topic", "list", "-b", servers_on_ray, cwd=tmp_path, **variables)
