"""Adding, removing and rebalancing brokers, and recovering the quorum, on one node. See also tests/multihost."""

from __future__ import annotations

import shutil
from contextlib import closing

import pytest

import rayqueue
from rayqueue import errors
from rayqueue.testing import wait_until
from tests.support.cli_support import FAILURE, USAGE_ERROR, Cli
from tests.support.env import Env
from tests.support.ray_processes import PATIENT, process_title, wait_for_status, wait_until_healthy

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.usefixtures("ray_connection")]

SMALL = {"console.enable": False, "num.replica.actors": 1, "num.standby.replica.actors": 0}
cli = Cli("auto")


@pytest.mark.soak
def test_cluster_moves_completely_to_a_new_broker(tmp_path):
    with rayqueue.start(data_dir=tmp_path, config=SMALL) as cluster, closing(Env(cluster)) as env:
        topic = env.topic(4)
        with rayqueue.Producer(**PATIENT) as producer:
            for number in range(200):
                producer.produce(topic, bytes(10_000), partition=number % 4)
        idle = rayqueue.AdminClient()
        idle.list_topics()
        with pytest.raises(errors.ConfigError):
            cluster.remove_broker(0)
        with pytest.raises(errors.ConfigError):
            cluster.add_broker("192.0.2.1")

        assert cli.json("broker", "add") == {"broker_id": 1}
        assert cli.json("broker", "rebalance") == {"reassigned": 2}
        assert cluster.rebalance() == 0
        assert [(one["leads"], one["replicas"]) for one in cli.json("broker", "list")] == [(2, 2), (2, 2)]

        with pytest.raises(errors.RequestTimeout):
            cluster.remove_broker(0, throttle="1KiB", timeout_s=1)  # The copy would take 16 minutes.
        assert [line.split()[:2] for line in cli.lines("broker", "list")[1:]] == [["0", "removing"], ["1", "online"]]
        cli("broker", "remove", 0, "--cancel")
        assert [one["state"] for one in cli.json("broker", "list")] == ["online", "online"]

        removed = [process for process in cluster.status().processes if process.broker_id == 0]
        cluster.remove_broker(0)
        wait_until(lambda: not any(map(process_title, removed)))
        assert [broker.broker_id for broker in wait_until_healthy(cluster).brokers] == [1]
        with idle:
            assert sum(partition.end_offset for partition in idle.describe_topic(topic).partitions) == 200
        cli("broker", "remove", 7, "--yes", status=FAILURE)
        cluster.cancel_broker_removal(0)
        wait_for_status(cluster, lambda status: [one.state for one in status.brokers] == ["running"] * 2, "broker 0")
        cluster.remove_broker(0)

    with rayqueue.start(data_dir=tmp_path, config=SMALL) as cluster:
        assert [broker.broker_id for broker in cluster.status().brokers] == [1]


def test_broker_that_fails_to_start_can_be_given_up(tmp_path):
    with rayqueue.start(data_dir=tmp_path, config=SMALL) as cluster:
        (tmp_path / "1").mkdir()
        (tmp_path / "1" / "ports").touch()  # The broker cannot store its port.
        with pytest.raises(errors.StorageError):
            cluster.add_broker()
        cluster.remove_broker(1)
        assert [broker.broker_id for broker in wait_until_healthy(cluster).brokers] == [0]
        assert not (tmp_path / "1" / "identity.json").exists()


@pytest.mark.soak
def test_quorum_is_recovered_from_the_surviving_coordinator(tmp_path):
    recover = ("quorum", "recover", "--data-dir", tmp_path)
    with rayqueue.start(brokers=3, data_dir=tmp_path, config=SMALL) as cluster, closing(Env(cluster)) as env:
        topic = env.topic(replication_factor=3)
        env.fill(topic, 10)
        cli(*recover, "--yes", status=FAILURE)
    cli(*recover, "--yes", status=FAILURE)
    for directory in ("0", "1", "coordinator-0", "coordinator-1"):
        shutil.rmtree(tmp_path / directory)

    journal = tmp_path / "coordinator-2" / "metadata" / "journal"
    before = journal.read_bytes()
    assert topic in cli(*recover, input="n\n", status=FAILURE).stdout
    cli(*recover, input="", status=USAGE_ERROR)
    assert journal.read_bytes() == before
    cli(*recover, input="y\n")

    with rayqueue.start(data_dir=tmp_path, config=SMALL) as cluster, closing(Env(cluster)) as env:
        assert cluster.status().voters == [2]
        env.fill(topic, 1, start=10)
        assert env.read_numbers(topic) == list(range(11))
        env.fill(env.topic(), 1)
