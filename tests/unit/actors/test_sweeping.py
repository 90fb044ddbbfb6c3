"""What a replica actor removes when it starts: what was deleted while it was away, and nothing else."""

from __future__ import annotations

import shutil
import threading
from pathlib import Path
from typing import Any

import pytest

import rayqueue
from rayqueue.actors.replication import partition_table
from rayqueue.testing import wait_until
from rayqueue.testing.inprocess import InProcessCluster

WAIT_S = 20.0


def test_a_topic_that_is_created_while_a_replica_actor_recovers_its_logs_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The one that starts knows the topics of when it registered; the one beside it has logs of newer ones."""
    opens, may_open = threading.Event(), threading.Event()
    hosted = partition_table.HostedPartition

    class Slow(hosted):  # type: ignore[misc, valid-type]
        """Takes its time to open the log of one topic."""

        def __init__(self, *args: Any, **settings: Any) -> None:
            if settings["topic"] == "old":
                opens.set()
                may_open.wait(WAIT_S)
            super().__init__(*args, **settings)

    with InProcessCluster(tmp_path, replicas=2) as cluster:
        where = {"bootstrap_servers": cluster.bootstrap_servers}
        with rayqueue.AdminClient(**where) as admin, rayqueue.Producer(**where) as producer:
            admin.create_topic("old", 2)
            cluster.stop_replica(0, 0)
            monkeypatch.setattr(partition_table, "HostedPartition", Slow)
            threads = [
                threading.Thread(target=cluster.start_replica, args=(0, 0)),
                threading.Thread(target=admin.create_topic, args=("new", 2)),  # until all of it is led
            ]
            threads[0].start()
            assert opens.wait(WAIT_S)
            threads[1].start()
            wait_until(lambda: "new" in admin.list_topics(), WAIT_S, "that it is created")
            futures = [producer.produce("new", b"x", partition=number) for number in range(2)]
            wait_until(lambda: any(future.done() for future in futures), WAIT_S, "that one of them is led")
            may_open.set()
            for thread in threads:
                thread.join(WAIT_S)
            producer.flush(WAIT_S)
    with (
        InProcessCluster(tmp_path, replicas=2) as cluster,
        rayqueue.Consumer(
            "new", bootstrap_servers=cluster.bootstrap_servers, auto_offset_reset="earliest", stop_at="latest"
        ) as consumer,
    ):
        assert sorted(message.partition for message in consumer) == [0, 1]


@pytest.mark.parametrize(("slot", "is_log_there"), [(0, True), (1, True), (0, False)])
def test_a_topic_that_is_deleted_while_a_replica_actor_is_away_leaves_no_files(
    tmp_path: Path, slot: int, is_log_there: bool
) -> None:
    """Whichever of the broker's replica actors it is; the other one runs on."""
    with InProcessCluster(tmp_path, replicas=2) as cluster:
        where = {"bootstrap_servers": cluster.bootstrap_servers}
        with rayqueue.AdminClient(**where) as admin, rayqueue.Producer(**where) as producer:
            admin.create_topic("t", 2)
            for number in range(2):
                producer.produce("t", b"x", partition=number).result(WAIT_S)
            cluster.stop_replica(0, slot)
            admin.delete_topic("t")
        logs, marks = tmp_path / "0" / "partitions", tmp_path / "0" / "begun"
        (left,) = [path for path in logs.iterdir() if path.suffix != ".deleted"]  # a thread removes the other one
        assert (marks / left.name).exists()
        if not is_log_there:
            shutil.rmtree(left)
        cluster.start_replica(0, slot)
        wait_until(lambda: not [*logs.iterdir(), *marks.iterdir()], WAIT_S, "that they are removed")


def produce(cluster: InProcessCluster, topic: str) -> None:
    """A record to a new topic."""
    where = {"bootstrap_servers": cluster.bootstrap_servers}
    with rayqueue.AdminClient(**where) as admin, rayqueue.Producer(**where) as producer:
        admin.create_topic(topic)
        producer.produce(topic, b"x").result(WAIT_S)


def records(directory: Path, topic: str) -> int:
    """How many segments there are of it."""
    return len(list((directory / "0" / "partitions").glob(f"{topic}-*/*.arrow")))


def put_back(directory: Path, copy: str) -> None:
    """Has the coordinator start with a copy of its directory; the present one is then called "newer"."""
    (directory / "coordinator-0").rename(directory / "newer")
    (directory / copy).rename(directory / "coordinator-0")


def refuses(cluster: InProcessCluster) -> bool:
    """Whether the replica actor says that it does not go on."""
    return (0, 0) in cluster._replicas and "older copy" in cluster._replicas[0, 0].report().problem


def test_nothing_is_removed_of_a_topic_of_which_the_metadata_do_not_know(tmp_path: Path) -> None:
    """They may be a copy that was made while the cluster ran: nothing tells it from what it was then."""
    with InProcessCluster(tmp_path) as cluster:
        produce(cluster, "old")
        shutil.copytree(tmp_path / "coordinator-0", tmp_path / "copy")
        produce(cluster, "new")
    put_back(tmp_path, "copy")
    for _ in range(2):
        with InProcessCluster(tmp_path) as cluster:
            where = {"bootstrap_servers": cluster.bootstrap_servers}
            with rayqueue.AdminClient(**where) as admin, rayqueue.Producer(**where) as producer:
                assert admin.list_topics() == ["old"]
                producer.produce("old", b"x").result(WAIT_S)  # so the replica actor has looked at what lies there
    assert records(tmp_path, "new") == records(tmp_path, "old") == 1
