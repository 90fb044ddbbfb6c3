"""Bits flip on the disks of some replicas: whoever comes upon that has it repaired from the others."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import rayqueue
from rayqueue.actors.replication import read_repair
from rayqueue.errors import CorruptRecord
from rayqueue.storage.files import OsFiles
from rayqueue.testing.inprocess import InProcessCluster
from tests.integration.waiting import eventually

TIMEOUT_S = 20.0
VALUES = [b"value-%02d" % number for number in range(30)]


class Replicas:
    """VALUES in three replicas, a batch each, over several segments.

    Attributes:
        order: brokers, the leader first.
    """

    def __init__(self, directory: Path, cluster: InProcessCluster, admin: rayqueue.AdminClient) -> None:
        self.directory, self.cluster, self.admin = directory, cluster, admin
        admin.create_topic("t", replication_factor=3, config={"segment.bytes": 4096, "retention.ms": -1})
        with rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer:
            for number, value in enumerate(VALUES):
                producer.produce("t", value, key=b"%d" % number, timestamp=1_000 + number).result(TIMEOUT_S)
        leader = admin.describe_topic("t").partitions[0].leader
        self.order = [leader, *(one for one in range(3) if one != leader)]

    def find(self, broker_id: int, text: bytes) -> Path | None:
        segments = self.directory.glob(f"{broker_id}/partitions/*/*.arrow")
        return next((path for path in segments if text in path.read_bytes()), None)

    def damage(self, broker_id: int, text: bytes) -> None:
        path = self.find(broker_id, text)
        assert path is not None
        OsFiles().overwrite(str(path), path.read_bytes().index(text), bytes([text[0] ^ 1]))

    def consumer(self, **settings: Any) -> rayqueue.Consumer:
        servers = self.cluster.bootstrap_servers
        return rayqueue.Consumer(
            "t", bootstrap_servers=servers, auto_offset_reset="earliest", stop_at="latest", **settings
        )

    def await_in_sync(self, count: int) -> None:
        eventually(lambda: len(self.admin.describe_topic("t").partitions[0].isr) == count, TIMEOUT_S)


@pytest.fixture
def replicas(tmp_path: Path) -> Iterator[Replicas]:
    config = {"log.retention.check.interval.ms": 100}
    with (
        InProcessCluster(tmp_path, brokers=3, config=config) as cluster,
        rayqueue.AdminClient(bootstrap_servers=cluster.bootstrap_servers) as admin,
    ):
        yield Replicas(tmp_path, cluster, admin)


@pytest.mark.parametrize("mapped", [True, False])
def test_a_consumer_reads_all_while_each_batch_is_sound_somewhere(
    replicas: Replicas, mapped: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_repair, "PIECE_BYTES", 300)
    for number, value in enumerate(VALUES):
        for broker_id in {0, 1, 2} - {number % 3}:
            replicas.damage(broker_id, value)
    with replicas.consumer(mapped_reads=mapped) as consumer:
        assert [message.value for message in consumer] == VALUES
    assert all(replicas.find(replicas.order[0], value) for value in VALUES)


def test_a_batch_that_is_damaged_everywhere_is_an_error_and_those_around_it_are_repaired(replicas: Replicas) -> None:
    for broker_id in replicas.order:
        replicas.damage(broker_id, VALUES[1])
    for number in (0, 2):
        replicas.damage(replicas.order[0], VALUES[number])
    with replicas.consumer() as consumer:
        assert consumer.consume_arrow(timeout=TIMEOUT_S)["value"].to_pylist() == VALUES[:1]
        with pytest.raises(CorruptRecord, match="offset 1.*seek"):
            consumer.consume_arrow(timeout=TIMEOUT_S)
        consumer.seek(("t", 0), 2)
        assert [message.value for message in consumer] == VALUES[2:]


def test_a_consumer_waits_for_the_replica_with_the_only_sound_copy(
    replicas: Replicas, caplog: pytest.LogCaptureFixture
) -> None:
    *damaged, sound = replicas.order
    for broker_id in damaged:
        replicas.damage(broker_id, VALUES[0])
    replicas.cluster.stop_replica(sound)
    with replicas.consumer() as consumer:
        eventually(lambda: consumer.poll(0.05) is None and "cannot be repaired" in caplog.text, TIMEOUT_S)
        replicas.cluster.start_replica(sound)
        assert [message.value for message in consumer] == VALUES


def test_a_follower_with_a_new_disk_catches_up_with_a_damaged_leader(replicas: Replicas) -> None:
    leader, follower, _ = replicas.order
    replicas.cluster.stop_replica(follower)
    replicas.await_in_sync(2)
    shutil.rmtree(replicas.directory / str(follower) / "partitions")
    for number in (3, 17):
        replicas.damage(leader, VALUES[number])
    replicas.cluster.start_replica(follower)
    replicas.await_in_sync(3)
    assert all(replicas.find(one, value) for one in (leader, follower) for value in VALUES)


def test_an_offset_is_found_by_its_time_in_a_damaged_batch(replicas: Replicas) -> None:
    replicas.damage(replicas.order[0], VALUES[7])
    with replicas.consumer() as consumer:
        (found,) = consumer.offsets_for_times([rayqueue.TopicPartition("t", 0, 1_007)])
    assert found.offset == 7


def test_compaction_repairs_what_it_reads(replicas: Replicas) -> None:
    follower = replicas.order[1]
    replicas.damage(follower, VALUES[3])
    replicas.admin.alter_topic_config("t", {"cleanup.policy": "compact", "segment.bytes": 1024})
    eventually(lambda: replicas.find(follower, VALUES[3]), TIMEOUT_S)


def test_committed_offsets_outlast_damage_at_the_next_leader(replicas: Replicas) -> None:
    with replicas.consumer(group_id="readers") as consumer:
        assert len(list(consumer)) == len(VALUES)
        consumer.commit(asynchronous=False)
    segment = replicas.find(0, b"readers")
    assert segment is not None
    hosted = {
        broker_id: next(one for one in host._table if one.directory.name == segment.parent.name)
        for (broker_id, _), host in replicas.cluster.replicas.items()
    }
    (leader,) = [broker_id for broker_id, one in hosted.items() if one.leading]
    for broker_id in set(hosted) - {leader}:
        replicas.damage(broker_id, b"readers")
    replicas.cluster.stop_replica(leader)
    replicas.cluster.start_replica(leader)
    with replicas.consumer(group_id="readers") as consumer:
        assert [one.offset for one in consumer.committed([("t", 0)], timeout=TIMEOUT_S)] == [len(VALUES)]
