"""Clusters that are started from a job with a runtime environment, and their logs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import ray

import rayqueue
from rayqueue.testing import wait_until
from tests.support.ray_processes import wait_until_healthy

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.usefixtures("ray_connection")]

JOB = """
import sys, ray, rayqueue
ray.init(runtime_env={"working_dir": "project", "env_vars": {"JOB_SECRET": "secret"}})

@ray.remote
def start_in_working_dir():
    try:
        rayqueue.start("job", data_dir="./data")
    except rayqueue.errors.ConfigError:
        return "rejected"

assert ray.get(start_in_working_dir.remote()) == "rejected"
config = {"console.enable": False, "num.replica.actors": 1, "num.standby.replica.actors": 0}
rayqueue.start("job", data_dir=sys.argv[1], config=config)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="The test reads /proc.")
def test_actors_keep_nothing_of_the_job_that_started_them(ray_address, tmp_path):
    (tmp_path / "project").mkdir()
    (tmp_path / "project" / "job_module.py").touch()
    environment = {**os.environ, "RAY_ADDRESS": ray_address}
    try:
        subprocess.run([sys.executable, "-c", JOB, tmp_path / "data"], env=environment, cwd=tmp_path, check=True)
        status = wait_until_healthy(rayqueue.connect("job"))
        assert not status.needs_token
        for process in status.processes:
            assert not Path(f"/proc/{process.pid}/cwd/job_module.py").exists()
        # Ray overwrites /proc/<pid>/environ with the process title, so the actors must report their own variables.
        for name in ("job/coordinator-0", "job/broker-0/replica-0"):
            variables = ray.get(ray.get_actor(name, "rayqueue").__ray_call__.remote(lambda _: dict(os.environ)))
            assert "JOB_SECRET" not in variables and "working_dir_files" not in repr(variables)
    finally:
        rayqueue.shutdown("job")


@pytest.mark.soak
def test_actor_logs_are_in_the_files_of_rays_dashboard():
    with rayqueue.testing.cluster(
        config={"console.enable": False, "num.replica.actors": 1, "num.standby.replica.actors": 0}
    ) as cluster:
        (broker,) = cluster.status().brokers
        (directory,) = {Path(node["RayletSocketName"]).parents[1] / "logs" for node in ray.nodes()}
        (standard_error,) = directory.glob(f"worker-*-{broker.pid}.err")
        last_line = Path(broker.log_file).read_text().splitlines()[-1]
        wait_until(lambda: last_line in standard_error.read_text())
