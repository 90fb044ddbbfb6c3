"""Bits flip and files go at some replicas: whoever comes upon that has it repaired from the others."""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import DEFAULT, Mock, patch

import pytest

import rayqueue
from rayqueue.actors.replication import read_repair, replica_actions
from rayqueue.actors.replication.giving_way import GivingWay
from rayqueue.actors.replication.partition_queries import measure
from rayqueue.errors import BrokerNotAvailable, CorruptRecord, NotLeaderOrFollower
from rayqueue.protocol.messages.logs import MeasureQuery, MeasureRequest
from rayqueue.storage.files import OsFiles
from rayqueue.storage.log import Log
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
        for path in self.directory.glob(f"{broker_id}/partitions/*/*.arrow"):
            with contextlib.suppress(FileNotFoundError):  # cut off or compacted just now
                if text in path.read_bytes():
                    return path
        return None

    def damage(self, broker_id: int, text: bytes, instead: bytes = b"") -> None:
        path = self.find(broker_id, text)
        assert path is not None
        OsFiles().overwrite(str(path), path.read_bytes().index(text), instead or bytes([text[0] ^ 1]))

    def consumer(self, **settings: Any) -> rayqueue.Consumer:
        servers = self.cluster.bootstrap_servers
        return rayqueue.Consumer(
            "t", bootstrap_servers=servers, auto_offset_reset="earliest", stop_at="latest", **settings
        )

    def log(self, broker_id: int) -> Log:
        return next(one.log for one in self.cluster._replicas[broker_id, 0]._table if one.topic == "t")

    def files(self, broker_id: int, suffix: str) -> list[Path]:
        return sorted(self.directory.glob(f"{broker_id}/partitions/t-*/*.{suffix}"))

    def empty(self, broker_id: int) -> None:
        """It is stopped, and loses all."""
        self.cluster.stop_replica(broker_id)
        self.await_in_sync(2)
        shutil.rmtree(self.directory / str(broker_id) / "partitions")

    def lead_with_hole(self, followers: list[int], number: int) -> None:
        """All start again; the leader has one record more than the others, and a segment less."""
        leader = self.order[0]
        for left in range(len(followers), 0, -1):
            self.cluster.stop_replica(followers[left - 1])
            self.await_in_sync(left)
        self.admin.alter_topic_config("t", {"min.insync.replicas": 1})
        with rayqueue.Producer(bootstrap_servers=self.cluster.bootstrap_servers) as producer:
            producer.produce("t", b"only at the leader").result(TIMEOUT_S)
        self.cluster.stop_replica(leader)
        self.files(leader, "arrow")[number].unlink()
        for one in self.order:
            self.cluster.start_replica(one)

    def await_whole(self, broker_id: int) -> None:
        eventually(lambda: all(self.find(broker_id, value) for value in VALUES), TIMEOUT_S)
        self.await_in_sync(3)
        assert not self.log(broker_id).lacks_records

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
        eventually(lambda: consumer.poll(0.05) is None and "no copy of it" in caplog.text, TIMEOUT_S)
        replicas.cluster.start_replica(sound)
        assert [message.value for message in consumer] == VALUES


def test_a_follower_with_a_new_disk_catches_up_with_a_damaged_leader(replicas: Replicas) -> None:
    leader, follower, _ = replicas.order
    replicas.empty(follower)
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
        for (broker_id, _), host in replicas.cluster._replicas.items()
    }
    (leader,) = [broker_id for broker_id, one in hosted.items() if one.leading]
    for broker_id in set(hosted) - {leader}:
        replicas.damage(broker_id, b"readers")
    replicas.cluster.stop_replica(leader)
    replicas.cluster.start_replica(leader)
    with replicas.consumer(group_id="readers") as consumer:
        assert [one.offset for one in consumer.committed([("t", 0)], timeout=TIMEOUT_S)] == [len(VALUES)]


@pytest.mark.parametrize("is_case", [True, False])
def test_a_follower_takes_no_batch_with_a_damaged_digit_in_its_crc(replicas: Replicas, is_case: bool) -> None:
    leader, follower, _ = replicas.order
    replicas.empty(follower)
    entries = next(replicas.log(leader).entries_from(0))
    digits = next(text for crc in entries["crc"] if (text := b"%08x" % crc) != text.upper())
    replicas.damage(leader, digits, digits.upper() if is_case else b"x")
    replicas.cluster.start_replica(follower)
    replicas.await_in_sync(3)
    assert replicas.find(leader, digits) and replicas.find(follower, digits)


def test_a_log_that_starts_inside_a_damaged_batch_is_measured(replicas: Replicas) -> None:
    leader, start = replicas.order[0], len(VALUES) + 1
    with rayqueue.Producer(bootstrap_servers=replicas.cluster.bootstrap_servers) as producer:
        producer.produce_batch("t", [{"value": b"deleted"}, {"value": b"kept"}]).result(TIMEOUT_S)
    replicas.admin.delete_records({("t", 0): start})
    replicas.damage(leader, b"kept")
    table = replicas.cluster._replicas[leader, 0]._table
    query = MeasureQuery(next(iter(table)).topic_id, 0, start, start + 1)
    assert not measure(table.find, MeasureRequest([query], 1)).answers[0].error
    assert replicas.find(leader, b"kept")


@pytest.mark.parametrize(("suffix", "number"), [("arrow", 0), ("arrow", 2), ("arrow", -1), ("index", 2), ("index", -1)])
def test_a_file_that_a_running_leader_loses_costs_no_record(replicas: Replicas, suffix: str, number: int) -> None:
    leader = replicas.order[0]
    process = replicas.cluster._replicas[leader, 0]
    replicas.files(leader, suffix)[number].unlink()
    replicas.log(leader)._state.release()  # as when nobody has read for a while
    with replicas.consumer() as consumer:
        assert [message.value for message in consumer] == VALUES
    replicas.await_whole(leader)
    assert (replicas.cluster._replicas[leader, 0] is process) == ((suffix, number) == ("index", 2))


@pytest.mark.parametrize("suffix", ["index", "arrow"])
@pytest.mark.parametrize("place", [0, 1])
def test_a_replica_that_misses_a_file_when_it_appends_comes_back(replicas: Replicas, place: int, suffix: str) -> None:
    damaged = replicas.order[place]
    log = replicas.log(damaged)
    replicas.files(damaged, suffix)[-1].unlink()
    log._state.release()
    host = replicas.cluster._replicas[damaged, 0]
    end, marks = host._hands.end_process, []
    # A real process ends at once: what counts is the mark of that moment.
    host._hands.end_process = lambda error: (marks.append(json.loads(host._mark._path.read_text())), end(error))
    with rayqueue.Producer(bootstrap_servers=replicas.cluster.bootstrap_servers) as producer:
        producer.produce("t", b"one more").result(TIMEOUT_S)
    assert not log.online and eventually(lambda: marks, TIMEOUT_S)[0]["unclean"]
    eventually(lambda: replicas.find(damaged, b"one more"), TIMEOUT_S)
    replicas.await_whole(damaged)
    with replicas.consumer() as consumer:
        assert [message.value for message in consumer] == [*VALUES, b"one more"]


def test_a_leader_that_cannot_feed_a_new_follower_gives_way(replicas: Replicas) -> None:
    leader, follower, _ = replicas.order
    replicas.empty(follower)
    replicas.files(leader, "arrow")[2].unlink()
    replicas.log(leader)._state.release()
    replicas.cluster.start_replica(follower)
    replicas.await_whole(leader)
    replicas.await_whole(follower)


def test_a_leader_that_the_isr_needs_gives_way_only_once_the_third_replica_is_back(replicas: Replicas) -> None:
    """That one has lost all, and cannot catch up before the leader has given way."""
    leader, _, third = replicas.order
    (partition,) = replicas.cluster._replicas[leader, 0]._table
    replicas.empty(third)
    eventually(lambda: third not in partition.assignment.isr, TIMEOUT_S)
    replicas.files(leader, "arrow")[0].unlink()
    partition.log._state.release()
    with pytest.raises(BrokerNotAvailable, match="min.insync.replicas"):
        partition.repair().at(0)
    assert partition.log.hole is None
    replicas.cluster.start_replica(third)
    replicas.await_whole(leader)
    replicas.await_whole(third)


def test_a_replica_gives_way_where_the_others_hold_the_records_in_other_bytes(
    replicas: Replicas, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_actions, "read_batch", Mock(side_effect=CorruptRecord("compacted")))
    replicas.damage(replicas.order[0], VALUES[7])
    with replicas.consumer() as consumer:
        assert [message.value for message in consumer] == VALUES
    replicas.await_whole(replicas.order[0])


@pytest.mark.parametrize("number", [0, 2])
def test_the_longest_log_leads_in_spite_of_a_hole_and_then_has_it_filled(replicas: Replicas, number: int) -> None:
    leader, *others = replicas.order
    replicas.lead_with_hole(others, number)
    with replicas.consumer() as consumer:
        assert [message.value for message in consumer] == [*VALUES, b"only at the leader"]
    replicas.await_whole(leader)


def test_nobody_gives_up_a_copy_that_another_needs(replicas: Replicas) -> None:
    """Each has lost another segment. Whoever cut its log would leave fewer copies of the later ones."""
    for number, broker_id in enumerate(replicas.order):
        replicas.files(broker_id, "arrow")[number].unlink()
        replicas.log(broker_id)._state.release()
    processes = dict(replicas.cluster._replicas)
    with replicas.consumer() as consumer, pytest.raises(CorruptRecord, match="broker .*is gone"):
        consumer.poll(TIMEOUT_S)
    assert replicas.cluster._replicas == processes
    assert all(sum(bool(replicas.find(one, value)) for one in replicas.order) >= 2 for value in VALUES)


def test_the_others_repair_their_logs_from_a_replica_before_it_gives_way(replicas: Replicas) -> None:
    leader, *others = replicas.order
    replicas.files(leader, "arrow")[0].unlink()
    replicas.log(leader)._state.release()
    for one in others:
        replicas.damage(one, VALUES[20])
    with replicas.consumer() as consumer:
        assert [message.value for message in consumer] == VALUES
    replicas.await_whole(leader)


def test_a_start_that_was_lost_is_not_taken_for_deleted_by_who_copies_it(replicas: Replicas) -> None:
    leader, emptied, whole = replicas.order
    replicas.empty(emptied)
    with patch.object(GivingWay, "at", side_effect=BrokerNotAvailable("not yet")):
        replicas.lead_with_hole([whole], 0)
        replicas.await_in_sync(3)
    assert replicas.log(emptied).log_start_offset > 0 == replicas.log(emptied).deleted_below
    with replicas.consumer() as consumer, pytest.raises(CorruptRecord, match="offset 0"):
        consumer.poll(TIMEOUT_S)
    with replicas.consumer() as consumer, pytest.raises(CorruptRecord, match="has lost the offsets"):
        consumer.offsets_for_times([rayqueue.TopicPartition("t", 0, 1_001)])
    replicas.admin.reassign_partitions({("t", 0): [whole, leader, emptied]})
    replicas.admin.elect_leaders()
    eventually(lambda: all(replicas.find(one, VALUES[0]) for one in replicas.order), TIMEOUT_S)


def test_a_start_that_all_have_lost_counts_as_deleted(replicas: Replicas) -> None:
    start = int(replicas.files(0, "arrow")[1].stem)
    for one in replicas.order:
        replicas.cluster.stop_replica(one)
        replicas.files(one, "arrow")[0].unlink()
    for one in replicas.order:
        replicas.cluster.start_replica(one)
    with replicas.consumer() as consumer:
        assert [message.value for message in consumer] == VALUES[start:]


def test_a_lost_start_waits_for_a_replica_that_has_not_registered(replicas: Replicas) -> None:
    leader, *others = replicas.order
    with patch.object(GivingWay, "look"):
        replicas.lead_with_hole(others, 0)
        replicas.await_in_sync(3)
        (partition,) = replicas.cluster._replicas[leader, 0]._table
        eventually(lambda: len(partition.replica._isr) == 3, TIMEOUT_S)
        partition.peers = {}
        with pytest.raises(BrokerNotAvailable, match="not registered"):
            partition.repair().at(0)
        assert partition.first_offset == partition.log.deleted_below == 0


def test_a_check_of_replicas_that_are_in_sync_no_more_counts_for_nothing(replicas: Replicas) -> None:
    leader, follower, _ = replicas.order
    (partition,) = replicas.cluster._replicas[leader, 0]._table

    def meanwhile(*_: object) -> None:
        replicas.cluster.stop_replica(follower)
        eventually(lambda: follower not in partition.assignment.isr, TIMEOUT_S)

    with patch.object(GivingWay, "_check_feeders", meanwhile), pytest.raises(BrokerNotAvailable, match="has changed"):
        partition.giving_way.at(partition, 3)
    assert partition.log.hole is None


def test_nobody_gives_way_for_a_copy_that_was_only_slow(replicas: Replicas) -> None:
    leader = replicas.order[0]
    (partition,) = replicas.cluster._replicas[leader, 0]._table
    replicas.damage(leader, VALUES[0])
    answers = [BrokerNotAvailable("slow"), BrokerNotAvailable("slow"), DEFAULT]
    with patch.object(replica_actions, "read_batch", wraps=read_repair.read_batch, side_effect=answers):
        partition.repair().at(0)
    assert partition.log.hole is None and replicas.find(leader, VALUES[0])


def test_a_replica_that_has_a_hole_to_cut_off_does_not_give_way_again(replicas: Replicas) -> None:
    follower = replicas.order[1]
    (partition,) = replicas.cluster._replicas[follower, 0]._table
    replicas.files(follower, "arrow")[0].unlink()
    partition.log.note_hole(0)
    with patch.object(GivingWay, "at") as gives_way, pytest.raises(NotLeaderOrFollower):
        partition.repair().at(0)
    gives_way.assert_not_called()


def test_what_is_deleted_while_the_others_check_their_logs_needs_no_repair(
    replicas: Replicas, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = replicas.cluster._replicas[replicas.order[0], 0]
    (partition,) = host._table
    replicas.files(replicas.order[0], "arrow")[0].unlink()
    deleting = partial(host._driver.call, partial(partition.delete_before, 20, 0, 0))
    monkeypatch.setattr(GivingWay, "_check_feeders", lambda *_: deleting())
    partition.repair().at(0)
    assert partition.log.hole is None and partition.first_offset == 20
