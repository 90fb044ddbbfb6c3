"""`shutdown` and `status` on the command line, with a stand-in for what needs Ray."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

import rayqueue
from rayqueue.cli import checks_cluster, checks_ray, doctor
from rayqueue.cli.checks import FAIL, OK, Check
from rayqueue.cli.main import cli
from rayqueue.cli.options import Connection
from rayqueue.cli.status_by_address import judge
from rayqueue.client.admin.descriptions import (
    BrokerDescription,
    ClusterDescription,
    PartitionDescription,
    TopicDescription,
)


@pytest.fixture
def lifecycle(monkeypatch):
    """Stands in for the module that imports Ray."""
    module = SimpleNamespace()
    monkeypatch.setitem(__import__("sys").modules, "rayqueue.cluster", module)
    monkeypatch.setattr(rayqueue, "cluster", module, raising=False)
    return module


def test_shutdown_says_whether_there_was_a_cluster(lifecycle):
    lifecycle.shutdown = lambda name: name == "there"
    result = CliRunner().invoke(cli, ["shutdown", "--name", "typo"])
    assert (result.exit_code, result.stdout) == (0, "Cluster typo was not running.\n")
    result = CliRunner().invoke(cli, ["shutdown", "--name", "typo", "--json"])
    assert (result.exit_code, json.loads(result.stdout)) == (0, {"name": "typo", "stopped": False})
    assert "is stopped" in CliRunner().invoke(cli, ["shutdown", "--name", "there"]).stdout


def test_doctor_looks_where_the_running_cluster_has_its_data(lifecycle, monkeypatch):
    monkeypatch.setenv("RAYQUEUE_DATA_DIR", "/elsewhere")
    lifecycle.connect = lambda name: SimpleNamespace(data_dir=f"/data/{name}")
    through_ray = Connection("auto", "c", None)
    assert str(doctor._data_dir(through_ray, True)) == "/data/c"
    assert str(doctor._data_dir(through_ray, False)) == "/elsewhere"
    assert doctor._data_dir(Connection("127.0.0.1:1", "c", None), True) is None


def test_doctor_asks_the_cluster_though_a_node_does_not_answer(lifecycle, monkeypatch):
    lifecycle.connect = lambda name: SimpleNamespace(data_dir=f"/data/{name}")
    monkeypatch.setattr(checks_ray, "check_ray", lambda: [Check("Ray", OK, ""), Check("node a", FAIL, "is silent")])
    monkeypatch.setattr(checks_cluster, "check_cluster", lambda _: [Check("cluster", OK, "")])
    monkeypatch.setattr(doctor, "check_machine", lambda _, cluster_up: [Check("machine", OK, f"up: {cluster_up}")])
    connection = SimpleNamespace(settings=dict, through_ray=True, cluster="c")
    found = {check.name: check.found for check in doctor._checks(connection, None)}
    assert "cluster" in found and found["machine"] == "up: True"


def test_doctor_takes_a_cluster_that_refuses_its_token_to_be_up(monkeypatch):
    monkeypatch.setattr(checks_cluster, "check_cluster", lambda _: [Check("token", FAIL, "")])
    monkeypatch.setattr(doctor, "check_machine", lambda _, cluster_up: [Check("machine", OK, f"up: {cluster_up}")])
    *_, machine = doctor._checks(SimpleNamespace(settings=dict, through_ray=False), None)
    assert machine.found == "up: True"


def described(leader=0, isr=(0, 1), alive=True, error="", unclean_epoch=-1):
    brokers = [BrokerDescription(0, "10.0.0.1", 9500, "n0", alive, 1, 1)]
    cluster = ClusterDescription("c1", brokers, "10.0.0.1:9400", 3, 17, 1, 1, [], [])
    partition = PartitionDescription(
        0, leader, 5, [0, 1], list(isr), "10.0.0.1:9600", error=error, unclean_epoch=unclean_epoch
    )
    return cluster, [TopicDescription("t", "00", [partition], None, None, {"min.insync.replicas": "1"}, [])]


def test_a_status_by_address_has_the_keys_of_one_through_ray():
    found = judge(*described(), Connection("10.0.0.1:9500", "default", None))
    assert found.healthy and found.brokers[0].endpoint == "10.0.0.1:9500"
    assert found.to_dict()["bootstrap_servers"] == "grpc://10.0.0.1:9500" and found.to_dict()["partitions"] == 1
    assert "cluster c1: healthy" in str(found) and "data directory" not in str(found)


@pytest.mark.parametrize(
    ("change", "about"),
    [
        ({"alive": False}, "broker 0 does not answer"),
        ({"leader": -1}, "1 partition is offline: t-0"),
        ({"isr": (0,)}, "1 partition is under-replicated: t-0"),
        ({"isr": ()}, "acks=all is refused: t-0"),
        ({"unclean_epoch": 5}, "UNCLEAN"),
        ({"error": "no answer"}, "t-0: no answer"),
    ],
)
def test_what_is_wrong_is_a_problem(change, about):
    found = judge(*described(**change), Connection("10.0.0.1:9500", "default", None))
    assert not found.healthy and about in found.problems[0]


def test_many_partitions_with_one_fault_are_a_few_lines():
    cluster, (topic,) = described(error="broker 0 is silent")
    partitions = [replace(topic.partitions[0], partition=number) for number in range(1000)]
    found = judge(cluster, [replace(topic, partitions=partitions)], Connection("10.0.0.1:9500", "default", None))
    reason, offline = found.problems
    assert "broker 0 is silent" in reason and "1000 partitions are offline: t-0, t-1" in offline
