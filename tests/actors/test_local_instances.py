"""The choice among the Ray instances of one machine, with scripted processes and connections."""

from __future__ import annotations

import contextlib
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import ray
from ray._private.services import psutil

from rayqueue import cluster
from rayqueue.client.network import discovery
from rayqueue.common.ray import lookup, named_actors, private, ray_session
from rayqueue.errors import ClusterNotRunning


@pytest.fixture(autouse=True)
def no_chosen_instance(monkeypatch):
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(ray_session, "_host_address", "")
    monkeypatch.setattr(discovery, "_in_other_ray", {})


@pytest.mark.parametrize(
    ("command", "expected"), [(["python", "train.py"], {"host:1": 70}), (["ray", "start", "--head", "--block"], {})]
)
def test_instance_belongs_to_its_program_before_that_has_become_its_driver(monkeypatch, tmp_path, command, expected):
    session = tmp_path / "session_2026_70"
    session.mkdir()
    raylet = ["raylet", "--gcs-address=host:1", f"--session_dir={session}"]
    processes = [
        SimpleNamespace(pid=70, info={"name": command[0], "cmdline": command, "ppid": 1}),
        SimpleNamespace(pid=71, info={"name": "raylet", "cmdline": raylet, "ppid": 70}),
    ]
    monkeypatch.setattr(psutil, "process_iter", lambda _: processes)
    assert private.instances_of_programs() == expected


@pytest.mark.parametrize(("name", "expected"), [("a", "host:1"), ("b", "host:2"), ("c", "auto"), ("missing", "auto")])
def test_short_connection_uses_the_instance_that_has_the_cluster(monkeypatch, name, expected):
    clusters = {"host:1": ["a"], "host:2": ["b", "c"], "auto": ["c"]}
    connections = []

    @contextlib.contextmanager
    def attached(needs=None):
        connections.append(ray_session._local_address(is_lasting=False))
        yield

    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(private, "instances_of_programs", lambda: {"host:1": 1, "host:2": 2})
    monkeypatch.setattr(private, "default_address", lambda: "host:3")
    monkeypatch.setattr(ray_session, "attached", attached)
    monkeypatch.setattr(named_actors, "cluster_names", lambda: clusters[connections[-1]])
    with lookup.attached_to(name):
        assert connections[-1] == expected


@pytest.mark.parametrize("choice", ["variable", "Ray Client", "variable without a connection"])
def test_client_ignores_other_programs_once_the_user_has_selected_a_ray_cluster(monkeypatch, choice):
    def ask(name, address=""):
        if not address:
            raise ClusterNotRunning("The selected Ray cluster has no such cluster.")
        return "id", "host:9092", "token", None, None

    monkeypatch.setattr(discovery, "ask_in_subprocess", ask)
    monkeypatch.setattr(discovery, "_locate_in_connected_ray", ask)
    monkeypatch.setattr(discovery, "is_ray_initialized", lambda: choice != "variable without a connection")
    discovery.expect_in_other_ray("default", "host:1")
    assert discovery._locate("default").bootstrap_servers == "host:9092"

    if choice == "Ray Client":
        monkeypatch.setattr(private, "uses_ray_client", lambda: True)
    else:
        monkeypatch.setenv("RAY_ADDRESS", "production:6379")
    with pytest.raises(ClusterNotRunning):
        discovery._locate("default")


@pytest.mark.parametrize(("running_id", "expected"), [("mine", ["default"]), ("theirs", [])])
def test_handle_does_not_shut_down_the_cluster_of_another_program_with_its_name(monkeypatch, running_id, expected):
    def overview(cluster_id):
        found = MagicMock()
        found.options.name, found.metadata.cluster_id = "default", cluster_id
        return found

    stopped = []
    monkeypatch.setattr(discovery, "_locations", {})
    monkeypatch.setattr(cluster, "is_ray_initialized", lambda: False)
    monkeypatch.setattr(ray_session, "other_programs", lambda: {"host:1": 1})
    monkeypatch.setattr(lookup, "overview", lambda _: overview(running_id))
    monkeypatch.setattr(cluster, "from_plain", lambda found, _: found)
    monkeypatch.setattr(cluster, "shutdown", lambda name, _: stopped.append(name))
    with cluster.Cluster(overview("mine")):
        pass
    assert stopped == expected
