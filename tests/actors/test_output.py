"""What a user sees: the output of a driver, and the logs of the servers, while nothing goes wrong."""

from __future__ import annotations

import dataclasses
import itertools
import logging
import os
import re
import subprocess
import sys

import pytest

import rayqueue
from rayqueue.actors import coordinator
from rayqueue.testing import InProcessCluster

# The words by which a reader would take a line for the report of a fault.
FAULT = re.compile(r"warning|error|critical|traceback|fail|locked|lost|refused|reachable|unknown|waiting", re.I)

DRIVER = """
import logging, sys
import ray, rayqueue

config = {"num.replica.actors": 1, "broker.session.timeout.ms": "10s"}  # A busy machine must not cause a real fault.
cluster = rayqueue.start(brokers=int(sys.argv[1]), data_dir=sys.argv[2], config=config)
ray._private.worker.global_worker._filter_logs_by_job = False  # Ray Serve does this in every driver that uses it.
admin = rayqueue.AdminClient()
admin.create_topics([rayqueue.NewTopic("source"), rayqueue.NewTopic("target")])
with rayqueue.Producer() as producer:
    producer.produce("source", b"value")
queue = rayqueue.Queue(name="jobs")
queue.put(1)
assert queue.get() == 1

def function(batch):
    print("from the user: a print")
    logging.basicConfig(level=logging.INFO)
    logging.info("from the user: a log line")

stage = rayqueue.map_topic(function, "source", "target", name="stage", num_cpus=0)
stage.wait(until_caught_up=True)
if sys.argv[3] == "restart":
    rayqueue.cluster.restart()
sys.stdin.read()  # Ray forwards the output of actors with a delay.
cluster.shutdown()
"""


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize(("brokers", "action"), [(1, "nothing"), pytest.param(3, "restart", marks=pytest.mark.soak)])
def test_driver_shows_only_the_output_of_the_user(brokers: int, action: str, tmp_path):
    environment = {**os.environ, "RAY_ADDRESS": "local", "LOG_NAME_UPDATE_INTERVAL_S": "0.5", "PYTHONUNBUFFERED": "1"}
    command = [sys.executable, "-c", DRIVER, str(brokers), tmp_path, action]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, env=environment, text=True, **pipes) as driver:
        try:
            # On a busy machine, the driver rightly reports the progress of a slow step.
            output = (line for line in driver.stdout if not line.startswith("Still deploying"))
            lines = list(itertools.islice(output, 2))
            driver.stdin.close()
            lines += output
            assert driver.wait() == 0, "".join(lines)
        finally:
            driver.terminate()
    assert sorted(line.rpartition("from the user: ")[2] for line in lines) == ["a log line\n", "a print\n"]

    logged = "".join(path.read_text() for path in tmp_path.glob("logs/*.log"))
    assert "rayqueue.audit: event=change" in logged and "standby" in logged
    assert [line for line in logged.splitlines() if FAULT.search(line)] == []


@pytest.mark.slow
@pytest.mark.usefixtures("fast_garbage_collection")
def test_start_and_stop_log_no_fault(tmp_path, caplog, monkeypatch):
    # All coordinators share this process. If it pauses for the election timeout, the active one rightly steps down.
    patient = dataclasses.replace(coordinator.RAFT_CONFIG, election_timeout_ms_max=5000)
    monkeypatch.setattr(coordinator, "RAFT_CONFIG", patient)
    caplog.set_level(logging.INFO, "rayqueue")
    for _ in ("new", "existing"):
        with InProcessCluster(
            tmp_path, brokers=3, coordinators=3, config={"broker.session.timeout.ms": "10s"}
        ) as cluster:
            queue = rayqueue.Queue(name="jobs", bootstrap_servers=cluster.bootstrap_servers)
            queue.put(1)
            assert queue.get() == 1
            queue.shutdown()
    lines = [f"{record.levelname} {record.getMessage()}" for record in caplog.records]
    assert lines and [line for line in lines if FAULT.search(line)] == []


SERVER = """
import logging, os, sys
from rayqueue.actors.runtime.process import setting_up_process

logging.basicConfig(level=logging.INFO)
with setting_up_process(sys.argv[1], sys.argv[2]):
    pass
if sys.argv[3] == "broken":
    os.dup2(os.open(os.devnull, os.O_RDONLY), logging.getLogger("rayqueue").handlers[-1].stream.fileno())
logging.getLogger("library").info("<library>")
logging.getLogger("rayqueue.server").info("<info>")
logging.getLogger("rayqueue.audit").info("<audit>")
logging.getLogger("rayqueue.server").warning("<warning>")
"""
ALL = ["info", "audit", "warning"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("level", "file", "in_file", "in_standard_error"),
    [
        ("INFO", "writable", ALL, ["warning"]),
        ("ERROR", "writable", ["audit"], []),
        ("INFO", "broken", [], ALL),
        ("INFO", "impossible", [], ALL),
    ],
)
def test_standard_error_gets_warnings_and_what_the_file_cannot_take(level, file, in_file, in_standard_error, tmp_path):
    path = tmp_path / "logs" / "broker-0.log"
    if file == "impossible":
        path.parent.touch()
    result = subprocess.run([sys.executable, "-c", SERVER, path, level, file], capture_output=True, text=True)
    assert (result.returncode, result.stdout) == (0, ""), result.stderr
    assert re.findall(r": ?<(\w+)>", result.stderr) == in_standard_error
    assert re.findall(r"<(\w+)>", path.read_text() if path.is_file() else "") == in_file
