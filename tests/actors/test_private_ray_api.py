"""rayqueue keeps working with a release of Ray that lacks the private functions that it uses."""

from __future__ import annotations

import builtins
import logging
import subprocess
import sys
from collections.abc import Iterator

import pytest
import ray
import ray.data

import rayqueue
from rayqueue.cli import doctor
from rayqueue.common.ray import private

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

SMALL = {"console.enable": False, "num.replica.actors": 1, "num.standby.replica.actors": 0}


@pytest.fixture
def warnings(monkeypatch) -> Iterator[list[logging.LogRecord]]:
    """The warnings about missing functions, including those that an earlier test has already caused."""
    records: list[logging.LogRecord] = []

    def collect(record: logging.LogRecord) -> bool:
        if record.pathname == private.__file__:
            records.append(record)
        return True

    monkeypatch.setattr(private, "_reported", set())
    private.log.addFilter(collect)
    yield records
    private.log.removeFilter(collect)


def test_installed_ray_has_every_private_function(ray_connection, warnings):
    """In the scheduled job with the newest Ray, this test shows which feature has stopped working."""

    class Idle:
        def ping(self) -> None:
            pass

    actor = ray.remote(num_cpus=0)(Idle).options(name="idle").remote()
    ray.get(actor.ping.remote())
    (entry,) = [entry for entry in private.actor_table() if entry.name == "idle"]
    assert (entry.state, entry.restarts, entry.start_error) == ("ALIVE", 0, "")
    assert private.has_process(actor) and not private.is_dead(actor)
    assert private.former_processes(actor) == []
    assert private.available_resources_by_node()
    ray.kill(actor)

    assert private.job_and_actor_ids() == (ray.get_runtime_context().get_job_id(), "")
    assert private.session_directory().is_dir() and private.process_start_s()
    assert private.driver_pids() and private.default_address()
    assert private.connected_address() == ray.get_runtime_context().gcs_address
    assert not private.draining_nodes() and not private.has_persistent_gcs() and not private.uses_ray_client()
    private.dashboard_url()
    private.is_first_attempt()
    dataset = ray.data.range(1).union(ray.data.range(1))
    private.declare_size(dataset, 7, 100)
    assert dataset.count() == 7
    private.check_before_execution(dataset, print)
    private.check_retries_of_executions(dataset, print)
    assert private.operators_with_retry_lists(dataset.map(dict)) == []
    assert [record.getMessage() for record in warnings] == []


def test_cluster_starts_and_topic_is_read_without_any_private_function(ray_connection, warnings, monkeypatch, tmp_path):
    real_import = builtins.__import__

    def import_without_private_api(name, globals=None, locals=None, fromlist=(), level=0):
        if globals is vars(private):
            raise ModuleNotFoundError(f"No module named {name!r}")
        return real_import(name, globals, locals, fromlist, level)

    monkeypatch.setattr(builtins, "__import__", import_without_private_api)
    with rayqueue.start("newer-ray", data_dir=tmp_path, config=SMALL | {"listen.host": "127.0.0.1"}):
        with rayqueue.AdminClient(cluster="newer-ray") as admin:
            admin.create_topic("t")
        with rayqueue.Producer(cluster="newer-ray") as producer:
            producer.produce("t", b"value").result()
        assert rayqueue.status("newer-ray").healthy
        assert [row["value"] for row in rayqueue.read_topic("t", cluster="newer-ray").take_all()] == [b"value"]

    messages = [record.getMessage() for record in warnings]
    assert messages and all(ray.__version__ in message for message in messages)
    assert len(messages) == len(set(messages))


def test_installed_ray_has_every_declared_name():
    assert all(names for names, _ in private._requirements)
    assert [check.found for check in doctor._check_private_api() if check.result != doctor.OK] == []


@pytest.mark.parametrize(
    "name",
    ["ray.gone:name", "ray.actor:gone", "ray.actor:Gone.name", "ray.actor:ActorHandle._gone", "ray.serve.context:gone"],
)
def test_doctor_reports_the_guarantee_of_a_missing_name(monkeypatch, name):
    monkeypatch.setattr(private, "_requirements", [(["ray:init", name], "A guarantee is lost.")])
    (check,) = doctor._check_private_api()
    assert check.result == doctor.WARN
    assert name in check.found and "A guarantee is lost." in check.found and "ray:init" not in check.found


START_WITHOUT_A_NAME = """
import sys
import ray._private.state
import rayqueue
from rayqueue.actors.deployment import local_ray

del ray._private.state.GlobalState.get_draining_nodes
local_ray.attach_or_start = lambda stay: sys.exit(len({"ray.data", "ray.serve", "ray.train"} & sys.modules.keys()))
rayqueue.start()
"""


def test_start_reports_a_lost_guarantee_without_importing_the_libraries():
    process = subprocess.run([sys.executable, "-c", START_WITHOUT_A_NAME], capture_output=True, text=True, check=True)
    (warning,) = [line for line in process.stderr.splitlines() if private.ADVICE in line]
    assert "get_draining_nodes" in warning and "SIGTERM" in warning
