"""rayqueue next to the user's other programs: real Jupyter kernels, and a pytest run that freezes the time.

These tests start their own Ray instances. They run on the worker of the tests that use `ray_address`, because a Ray
that one of those has started with `ray start` would be joined instead.
"""

from __future__ import annotations

import ast
import os
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from jupyter_client.manager import start_new_kernel

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

ROOT = Path(__file__).parents[2]
CELL_TIMEOUT_S = 150
# Ray kills a driver this long after its instance has ended.
RECONNECT_TIMEOUT_S = 1
SMALL = {"num.standby.replica.actors": 0, "offsets.topic.num.partitions": 1}

READ = """
consumer = rayqueue.Consumer("trips", group_id="notebook", auto_offset_reset="earliest", cluster=NAME)
for message in consumer:
    seen.add(message.value)
    if len(seen) == written:
        print("waiting", flush=True)
"""
READ_ASYNC = READ.replace("rayqueue.Consumer", "rayqueue.aio.Consumer").replace("\nfor ", "\nasync for ")
WRITE = """
with rayqueue.Producer(cluster=NAME) as producer:
    for partition in range(3):
        written += 1
        producer.produce("trips", b"%d" % written, partition=partition)
"""


class Notebook:
    """A Jupyter kernel."""

    def __init__(self, directory: Path, name: str) -> None:
        environment = {**os.environ, "RAY_gcs_rpc_server_reconnect_timeout_s": str(RECONNECT_TIMEOUT_S)}
        environment |= {name: str(directory / name) for name in ("JUPYTER_RUNTIME_DIR", "IPYTHONDIR")}
        self.manager, self._client = start_new_kernel(CELL_TIMEOUT_S, env=environment, cwd=directory)
        self._setup = f"import os, rayqueue; NAME, DATA = {name!r}, {str(directory / 'data')!r}"
        self.run(self._setup)

    def run(self, cell: str, interrupt_at: str = "") -> str:
        """Runs a cell and returns its output. It interrupts the cell when that prints `interrupt_at`."""
        output = []

        def collect(message: dict[str, Any]) -> None:
            content = message["content"]
            output.append(content.get("text") or content.get("data", {}).get("text/plain", ""))
            if interrupt_at and interrupt_at in output[-1]:
                self.manager.interrupt_kernel()

        reply = self._client.execute_interactive(cell, timeout=CELL_TIMEOUT_S, output_hook=collect)["content"]
        expected = ("KeyboardInterrupt", "CancelledError") if interrupt_at else (None,)
        assert reply.get("ename") in expected, "\n".join([*output, *reply.get("traceback", [])])
        return "".join(output)

    def value(self, expression: str) -> Any:
        request = {"code": "", "user_expressions": {"value": expression}, "timeout": CELL_TIMEOUT_S}
        result = self._client.execute_interactive(**request)["content"]["user_expressions"]["value"]
        assert result["status"] == "ok", result
        return ast.literal_eval(result["data"]["text/plain"])

    def restart(self, kill: bool) -> None:
        self.manager.restart_kernel(now=kill)
        self._client.wait_for_ready(CELL_TIMEOUT_S)
        self.run(self._setup)

    def close(self) -> None:
        self._client.stop_channels()
        self.manager.shutdown_kernel()


@pytest.fixture
def open_notebook(tmp_path: Path) -> Iterator[Callable[[], Notebook]]:
    name = f"notebook-{uuid.uuid4().hex[:8]}"
    notebooks: list[Notebook] = []

    def open_one() -> Notebook:
        notebooks.append(Notebook(tmp_path, name))
        return notebooks[-1]

    yield open_one
    for notebook in notebooks:
        notebook.close()


def test_two_notebooks_share_a_cluster_and_survive_each_other(open_notebook: Callable[[], Notebook]) -> None:
    first, second = open_notebook(), open_notebook()
    start = f"cluster = rayqueue.start(NAME, data_dir=DATA, config={SMALL})"
    shown = first.run(f"{start}\ncluster")
    assert first.value("cluster.console_url") in shown
    first.run("import ray")
    assert first.value("ray.cluster_resources()['object_store_memory']") > 256 << 20

    # A cell with a consumer runs again after an interrupt. The traceback keeps the earlier consumer alive.
    first.run("rayqueue.AdminClient(cluster=NAME).create_topic('trips', partitions=3)\nseen, written = set(), 0")
    for cell in (READ, READ, READ_ASYNC, READ_ASYNC):
        first.run(WRITE)
        first.run(cell, interrupt_at="waiting")
        first.run(start)
    assert first.value("len(seen)") == 12

    owner = first.value("os.getpid()")
    assert str(owner) in second.run(start)
    second.run("import ray\nwith cluster: pass")
    assert second.value("cluster.owner_pid, rayqueue.connect(NAME).owner_pid") == (owner, owner)
    count = "len(list(rayqueue.Consumer('trips', stop_at='latest', cluster=NAME)))"
    assert second.value(f"{count}, len(cluster.status().brokers), ray.is_initialized()") == (12, 1, False)

    # A stage needs Ray, so the second notebook starts a separate instance. Its clients still find the cluster.
    second.run("rayqueue.AdminClient(cluster=NAME).create_topic('copies')")
    second.run("stage = rayqueue.map_topic(lambda table: table, 'trips', 'copies', name='copy', cluster=NAME)")
    second.run("next(iter(rayqueue.Consumer('copies', auto_offset_reset='earliest', cluster=NAME)))\nstage.stop()")
    assert second.value("rayqueue.read_topic('trips', cluster=NAME).count()") == 12
    addresses = {notebook.value("ray.get_runtime_context().gcs_address") for notebook in (first, second)}
    assert len(addresses) == 2 and second.value(count) == 12
    assert second.value("len(cluster.status().brokers)") == 1
    second.run("import pytest\nwith pytest.raises(rayqueue.errors.ConfigError): cluster.shutdown()")
    # A command finds the cluster too, although the instance of the second notebook is newer.
    command = [sys.executable, "-m", "rayqueue", "status", "--name", first.value("NAME")]
    assert first.value("cluster.bootstrap_servers") in subprocess.run(command, capture_output=True, text=True).stdout

    survivor = second.value("os.getpid()")
    first.restart(kill=True)
    second.run(start)  # This takes much longer than Ray waits before it kills the drivers of an ended instance.
    assert second.value(f"os.getpid(), cluster.owner_pid, {count}") == (survivor, None, 12)
    assert str(survivor) in first.run(start)


# This process adopts all orphans and never waits for them, like `sleep infinity` as the first process of a container.
CONTAINER = """
import ctypes, os, signal, subprocess, sys
from tests.chaos.interruption import PR_SET_CHILD_SUBREAPER
from tests.chaos.processes import descendants, send_signal

assert ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
os.environ["RAY_gcs_rpc_server_reconnect_timeout_s"] = "600"  # Ray would end the orphans during a slow second start.
program = sys.argv[1]
try:
    killed = subprocess.run([sys.executable, "-c", f"{program}; import os; os.kill(os.getpid(), 9)"])
    assert killed.returncode == -signal.SIGKILL
    subprocess.run([sys.executable, "-c", program], check=True)
finally:
    send_signal(set(descendants(os.getpid())) - {os.getpid()}, signal.SIGKILL)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has subreapers.")
def test_killed_program_can_start_again_in_a_container_without_init(tmp_path: Path) -> None:
    name = f"container-{uuid.uuid4().hex[:8]}"
    program = f"import rayqueue; rayqueue.start({name!r}, data_dir={str(tmp_path)!r}, config={SMALL})"
    command = [sys.executable, "-c", CONTAINER, program]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=2 * CELL_TIMEOUT_S)
    assert result.returncode == 0, result.stdout + result.stderr


FROZEN_TEST = """
import datetime, sys
import freezegun
import rayqueue

def test_time_is_frozen():
    with freezegun.freeze_time("2020-01-02"):
        assert datetime.date.today() == datetime.date(2020, 1, 2)
    assert "pandas" not in sys.modules and "ray.data" not in sys.modules

def test_rayqueue_works_afterwards(tmp_path):
    time = datetime.datetime(2021, 3, 4, tzinfo=datetime.UTC)
    with rayqueue.testing.InProcessCluster(tmp_path) as cluster:
        at = {"bootstrap_servers": cluster.bootstrap_servers}
        rayqueue.AdminClient(**at).create_topic("times", schema={"time": datetime.datetime})
        with rayqueue.Producer(**at) as producer:
            producer.produce("times", {"time": time})
        with rayqueue.Consumer("times", stop_at="latest", **at) as consumer:
            (value,) = [message.value["time"] for message in consumer]
        at["auto_offset_reset"] = "earliest"
        with freezegun.freeze_time("2020-01-02"), rayqueue.Consumer("times", **at) as consumer:
            assert consumer.poll(5).value == {"time": time}
            assert consumer.poll(0.1) is None  # The timeout expires although the time stands still.
    assert value == time and type(value) is datetime.datetime
    with freezegun.freeze_time("2020-01-02"):
        assert datetime.date.today() == datetime.date(2020, 1, 2)
"""


def test_pytest_run_can_freeze_the_time(tmp_path: Path) -> None:
    (tmp_path / "test_frozen.py").write_text(FROZEN_TEST)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "test_frozen.py"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=CELL_TIMEOUT_S)
    assert result.returncode == 0, result.stdout + result.stderr
