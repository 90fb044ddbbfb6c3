"""Runs the demo and the scripts in `examples/`. Each of them exits with status 1 if its result is wrong."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import psutil
import pyarrow as pa
import pytest

from rayqueue.cli.demo import main, report
from rayqueue.errors import RequestTimeout
from rayqueue.testing import wait_until

ROOT = Path(__file__).parent.parent


class Demo:
    """A run of `rayqueue demo`. Every process that it starts inherits a marker in its environment."""

    def __init__(self, temporary_directory: Path, *options: str) -> None:
        self._marker = uuid.uuid4().hex
        self._directory = temporary_directory
        environment = {"DEMO_MARKER": self._marker, "TMPDIR": str(temporary_directory), "RAY_TMPDIR": "/tmp"}
        self.process = subprocess.Popen(
            [sys.executable, "-m", "rayqueue", "demo", *options],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env={**os.environ, **environment},
            start_new_session=True,
        )

    def assert_cleaned_up(self) -> None:
        wait_until(lambda: not self._processes(), timeout=30)
        assert list(self._directory.glob("rayqueue-demo-*")) == []

    def _processes(self) -> list[psutil.Process]:
        candidates = psutil.process_iter(["environ"])
        return [process for process in candidates if (process.info["environ"] or {}).get("DEMO_MARKER") == self._marker]


@pytest.fixture
def demo(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Demo]:
    demo = Demo(tmp_path, *getattr(request, "param", ()))
    with demo.process:
        yield demo
        demo.process.kill()


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_demo_verifies_a_result_for_every_flight(demo: Demo) -> None:
    output, _ = demo.process.communicate()
    assert demo.process.returncode == 0, output
    assert "336,776 flights in, 336,776 results out" in output.splitlines()
    assert "docs/quickstart.md" in output.splitlines()[-1]
    assert output.count("kill -9") == 2
    assert "raylet" not in output and "WARNING" not in output
    demo.assert_cleaned_up()


@pytest.mark.soak
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("send", "number", "moment"),
    [
        pytest.param(os.killpg, signal.SIGINT, "Ending Ray", id="Ctrl-C between the clusters"),
        pytest.param(os.kill, signal.SIGTERM, "kill -9", id="SIGTERM"),
    ],
)
def test_interrupted_demo_cleans_up(demo: Demo, send, number: signal.Signals, moment: str) -> None:
    assert any(moment in line for line in demo.process.stdout)
    send(demo.process.pid, number)
    output, _ = demo.process.communicate()
    assert demo.process.returncode == 128 + number, output
    assert "Traceback" not in output
    demo.assert_cleaned_up()


@pytest.mark.soak
@pytest.mark.timeout(300)
@pytest.mark.parametrize("demo", [["--console"]], indirect=True)
def test_demo_with_the_console_runs_until_ctrl_c(demo: Demo) -> None:
    assert any("http://" in line for line in demo.process.stdout)
    for _ in ("leader", "stage"):
        assert any("kill -9" in line for line in demo.process.stdout)
    demo.process.send_signal(signal.SIGINT)
    output, _ = demo.process.communicate()
    assert demo.process.returncode == 0 and "Traceback" not in output, output
    demo.assert_cleaned_up()


def test_demo_waits_until_a_slow_stage_stands_still() -> None:
    stage = Mock()
    stage.wait.side_effect = RequestTimeout("The stage has not caught up.")
    stage.status.side_effect = [Mock(records_in=count) for count in (0, 10, 20, 20)]

    with pytest.raises(RequestTimeout):
        main.wait_while_progressing(stage)

    assert stage.wait.call_count == 4


@pytest.mark.parametrize("place", ["source", "model", "sink"])
@pytest.mark.parametrize(
    ("rows", "is_correct"),
    [
        pytest.param([1, 0], True, id="correct"),
        pytest.param([0], False, id="lost"),
        pytest.param([0, 1, 1], False, id="duplicated"),
        pytest.param([0, 0], False, id="lost and duplicated"),
        pytest.param([2, 1], False, id="wrong"),
        pytest.param([0, 3], False, id="not null"),
    ],
)
def test_demo_checks_detect_anomalies(place: str, rows: list[int], is_correct: bool) -> None:
    """Rows 2 and 3 are wrong versions of rows 0 and 1."""
    flights = pa.table({"id": [0, 1, 0, 1], "dep_delay": [5, None, 6, 0], "distance": [100] * 4, "hour": [7] * 4})
    results = pa.table({"id": flights["id"], "delay": [339.0, None, 339.001, 0.0]})
    taken = {"source": [0, 1], "model": [0, 1], "sink": [0, 1], place: rows}
    saved = [(row["id"], row["delay"]) for row in results.take(taken["sink"]).to_pylist()]
    log = flights.take(taken["source"])
    checks = report.check_results(flights[:2], [1, 2, 3, 4], log, results.take(taken["model"]), saved)
    assert [check.passed for check in checks] == [is_correct or name != place for name in taken]


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "command",
    [
        "worker_pool.py --sizes 1 3 1 --rate 500",
        "reinforcement_learning.py --versions 18",
        pytest.param("debezium_to_iceberg.py", marks=pytest.mark.soak),  # `tests/client/decoding` runs its recipe.
    ],
    ids=["worker_pool", "reinforcement_learning", "debezium_to_iceberg"],
)
def test_example_succeeds(command: str, ray_address: str) -> None:
    result = subprocess.run(
        [sys.executable, *command.split()],
        cwd=ROOT / "examples",
        env={**os.environ, "RAY_ADDRESS": ray_address},
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.soak
@pytest.mark.timeout(300)
def test_semantic_search_finds_functions_by_meaning(ray_address: str) -> None:
    """The test needs the `tutorial` extra, and downloads the model on its first run."""
    expected = {"erase a folder with everything in it": "shutil.rmtree", "put a list in random order": "random.shuffle"}
    modules = ["shutil", "random", "statistics", "textwrap"]
    result = subprocess.run(
        [sys.executable, "semantic_search.py", *expected, "--modules", *modules, "--max-actors", "2"],
        cwd=ROOT / "examples",
        env={**os.environ, "RAY_ADDRESS": ray_address},
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    lines = result.stdout.splitlines()
    for query, function in expected.items():
        assert function in lines[lines.index(query) + 1], result.stdout
    assert "random.shuffle" not in result.stdout.split("Deleted random.txt.")[1]


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_async_inference_finds_the_paragraph_that_answers_a_question(ray_address: str) -> None:
    """The test needs the `tutorial` extra, and downloads the model on its first run."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    result = subprocess.run(
        [sys.executable, "async_inference.py", "--port", str(port)],
        cwd=ROOT / "examples",
        env={**os.environ, "RAY_ADDRESS": ray_address},
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    lines = result.stdout.splitlines()
    answer = lines[lines.index("When are the defaults of a function's parameters computed?") + 1]
    assert "Default parameter values are evaluated" in answer, result.stdout
