"""All replicas go down, and the one that was in sync last comes back without its log, or with less than it had."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest

import rayqueue
from rayqueue.actors.processes.directory_files import read_json, write_json
from rayqueue.actors.replication.coordinator_requests import CoordinatorRequests
from rayqueue.actors.replication.start_mark import Mark
from rayqueue.errors import StorageError
from rayqueue.protocol.index_entries import unpack_entries
from rayqueue.replication.events import Resign
from rayqueue.storage.log import Log
from rayqueue.testing.inprocess import InProcessCluster
from tests.integration.waiting import eventually

TIMEOUT_S = 20.0


class Stopped:
    """A topic with three records in three replicas, all of which were stopped in order.

    Attributes:
        order: brokers: the last one in sync; one that is eligible to lead; one that was stopped before it.
    """

    def __init__(self, directory: Path, cluster: InProcessCluster) -> None:
        self._directory = directory
        self._cluster = cluster
        self.admin = rayqueue.AdminClient(bootstrap_servers=cluster.bootstrap_servers)
        self.producer = rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers)
        self.admin.create_topic("t", replication_factor=3)
        for number in range(3):
            assert self.produce() == number
        last = self.state()[0]
        self._unflushed = shutil.copytree(self.log(last), directory / "unflushed")
        eligible, first = [one for one in range(3) if one != last]
        for one, left in ((first, {eligible, last}), (eligible, {last})):
            cluster.stop_replica(one)
            eventually(lambda left=left: self.state()[1] == left, TIMEOUT_S)  # type: ignore[misc]
        cluster.stop_replica(last)
        self.order = last, eligible, first

    def produce(self) -> int:
        """The offset of one record more."""
        return self.producer.produce("t", b"value").result(TIMEOUT_S).offset

    def state(self) -> tuple[int, set[int]]:
        """Who leads, and who is in sync."""
        (partition,) = self.admin.describe_topic("t").partitions
        return partition.leader, set(partition.isr)

    def log(self, broker_id: int) -> Path:
        """Where its log lies."""
        (found,) = (self._directory / str(broker_id) / "partitions").glob("t-*")
        return found

    def kill(self) -> Path:
        """Has the last one's log as if its process had been killed, with nothing flushed; where that lies."""
        log = self.log(self.order[0])
        shutil.rmtree(log)
        return self._unflushed.rename(log)

    def start(self, *brokers: int) -> None:
        for one in brokers:
            self._cluster.start_replica(one)

    def in_sync(self) -> set[int]:
        """Where the logs end, once all are in sync."""
        eventually(lambda: self.state()[1] == {0, 1, 2}, TIMEOUT_S)
        return {one.log.log_end_offset for table in self._cluster.replicas.values() for one in table._table}


def cut(log: Path, records: int) -> None:
    """The disk, or somebody, takes the last records away; each is a batch."""
    (data,), (index,) = log.glob("*.arrow"), log.glob("*.index")
    os.truncate(data, int(unpack_entries(index.read_bytes())["position"][-records]) + 10)


@pytest.fixture
def stopped(tmp_path: Path) -> Iterator[Stopped]:
    with InProcessCluster(tmp_path, brokers=3, config={"log.retention.check.interval.ms": 100}) as cluster:
        one = Stopped(tmp_path, cluster)
        with one.admin, one.producer:
            yield one


def test_a_log_that_cannot_be_opened_gives_way_to_one_that_holds_all_of_it(stopped: Stopped) -> None:
    """When that is mended it follows, without a restart."""
    last, eligible, first = stopped.order
    log = stopped.log(last)
    away = log.rename(log.parents[2] / "away")
    log.write_text("not a directory")
    stopped.start(last, eligible, first)
    assert stopped.produce() == 3
    assert stopped.state()[0] == eligible
    log.unlink()
    away.rename(log)
    assert stopped.in_sync() == {4}


def test_a_log_that_has_lost_durable_records_gives_way_to_one_that_holds_them(stopped: Stopped) -> None:
    last, eligible, first = stopped.order
    cut(stopped.log(last), 1)
    stopped.start(last, eligible, first)
    assert stopped.produce() == 3
    assert stopped.state()[0] == eligible and stopped.in_sync() == {4}


def test_a_damaged_record_that_was_never_flushed_is_missed_after_all_processes_were_killed(stopped: Stopped) -> None:
    last, eligible, first = stopped.order
    (data,) = stopped.kill().glob("*.arrow")
    content = bytearray(data.read_bytes())
    content[-20] ^= 1
    data.write_bytes(content)
    stopped.start(last, eligible, first)
    assert stopped.produce() == 3
    assert stopped.state()[0] == eligible and stopped.in_sync() == {4}


@pytest.mark.parametrize("is_all", [True, False])
def test_a_log_that_is_gone_gives_way_to_one_that_is_there(stopped: Stopped, is_all: bool) -> None:
    last, eligible, first = stopped.order
    log = stopped.log(last)
    shutil.rmtree(log.parent if is_all else log)
    stopped.start(last, eligible, first)
    assert stopped.produce() == 3
    assert stopped.state()[0] == eligible and stopped.in_sync() == {4}


def test_the_loss_of_an_only_replica_is_said_and_the_partition_goes_on(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with (
        InProcessCluster(tmp_path) as cluster,
        rayqueue.AdminClient(bootstrap_servers=cluster.bootstrap_servers) as admin,
        rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer,
    ):
        admin.create_topic("t")
        admin.create_topic("empty")
        producer.produce("t", b"value").result(TIMEOUT_S)
        cluster.stop_replica(0)
        shutil.rmtree(tmp_path / "0" / "partitions")
        cluster.start_replica(0)
        assert producer.produce("empty", b"value").result(TIMEOUT_S).offset == 0
        assert [one.log.log_end_offset for one in cluster._replicas[0, 0]._table if one.topic == "t"] == [0]
    assert caplog.text.count("has lost records that were acked") == 1


def test_also_when_the_process_that_finds_that_ends_before_the_coordinator_hears_of_it(
    stopped: Stopped, monkeypatch: pytest.MonkeyPatch
) -> None:
    last, eligible, first = stopped.order
    cut(stopped.log(last), 1)
    with monkeypatch.context() as patch:
        patch.setattr(CoordinatorRequests, "resign", lambda *_: None)
        stopped.start(last)
        replica = stopped._cluster.replicas[last, 0]
        eventually(lambda: replica._table.failed, TIMEOUT_S)
        stopped._cluster.stop_replica(last)
    stopped.start(last, eligible, first)
    assert stopped.in_sync() == {3}


def test_also_when_its_log_cannot_be_closed_cleanly(stopped: Stopped, monkeypatch: pytest.MonkeyPatch) -> None:
    last, eligible, first = stopped.order
    cut(stopped.log(last), 1)
    close, closed = Log.close, []

    def failing(log: Log) -> None:
        close(log)
        if log.is_short:
            closed.append(log)
            raise StorageError("the last flush failed")

    resign, told = CoordinatorRequests.resign, []

    def heard(requests: CoordinatorRequests, partition: Any, effect: Resign) -> None:
        told.append(effect.lost)
        resign(requests, partition, effect)

    monkeypatch.setattr(Log, "close", failing)
    monkeypatch.setattr(CoordinatorRequests, "resign", heard)
    stopped.start(last, eligible, first)
    assert stopped.in_sync() == {3} and closed
    assert told[0], "that records are lost, not that the log cannot be opened"


def test_a_log_whose_end_cannot_be_noted_is_closed(stopped: Stopped, monkeypatch: pytest.MonkeyPatch) -> None:
    last, eligible, first = stopped.order
    cut(stopped.log(last), 1)
    accept_end, refused = Log.accept_end, []

    def failing_once(log: Log) -> None:
        if not refused:
            refused.append(log)
            raise StorageError("the disk failed")
        accept_end(log)

    monkeypatch.setattr(Log, "accept_end", failing_once)
    stopped.start(last, eligible, first)
    assert stopped.in_sync() == {3}
    assert not refused[0].online


def test_a_log_that_could_not_be_opened_and_has_lost_records_when_it_can_is_given_up(stopped: Stopped) -> None:
    last, eligible, first = stopped.order
    log = stopped.log(last)
    away = log.rename(log.parents[2] / "away")
    log.write_text("not a directory")
    stopped.start(last, eligible)
    eventually(lambda: stopped.state()[0] == eligible, TIMEOUT_S)
    cut(away, 1)
    log.unlink()
    away.rename(log)
    eventually(lambda: stopped.state()[1] == {last, eligible}, TIMEOUT_S)
    stopped.start(first)
    assert stopped.in_sync() == {3}


@pytest.mark.parametrize("has_last_more", [True, False])
def test_of_several_that_have_lost_records_the_one_with_most_of_them_leads(
    stopped: Stopped, has_last_more: bool
) -> None:
    last, eligible, first = stopped.order
    more, less = (last, eligible) if has_last_more else (eligible, last)
    for broker_id, records in ((more, 1), (less, 2), (first, 3)):
        cut(stopped.log(broker_id), records)
    stopped.start(last, eligible, first)
    assert stopped.in_sync() == {2}
    assert stopped.state()[0] == more


def test_one_that_was_out_of_sync_leads_when_all_others_have_lost_more(stopped: Stopped) -> None:
    last, eligible, first = stopped.order
    for one in (last, eligible):
        cut(stopped.log(one), 1)
    stopped.start(last, eligible, first)
    assert stopped.in_sync() == {3}


@contextmanager
def two_replicas(directory: Path) -> Iterator[tuple[InProcessCluster, rayqueue.AdminClient, rayqueue.Producer]]:
    """A topic with three records in two replicas."""
    with (
        InProcessCluster(directory, brokers=2) as cluster,
        rayqueue.AdminClient(bootstrap_servers=cluster.bootstrap_servers) as admin,
        rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer,
    ):
        admin.create_topic("t", replication_factor=2)
        for number in range(3):
            assert producer.produce("t", b"value").result(TIMEOUT_S).offset == number
        yield cluster, admin, producer


@pytest.mark.parametrize("is_last_first", [True, False])
def test_of_two_replicas_the_one_that_holds_all_leads(tmp_path: Path, is_last_first: bool) -> None:
    """With two, one in sync is enough, and nobody is eligible beside it."""
    with two_replicas(tmp_path) as (cluster, admin, producer):

        def partition() -> Any:
            return admin.describe_topic("t").partitions[0]

        last = partition().leader
        order = [last, 1 - last]
        cluster.stop_replica(1 - last)
        eventually(lambda: partition().isr == [last], TIMEOUT_S)
        cluster.stop_replica(last)
        (log,) = (tmp_path / str(last) / "partitions").glob("t-*")
        cut(log, 1)
        for one in order if is_last_first else reversed(order):
            cluster.start_replica(one)
        assert producer.produce("t", b"value").result(TIMEOUT_S).offset == 3
        eventually(lambda: set(partition().isr) == {0, 1}, TIMEOUT_S)


def test_what_a_power_failure_took_is_no_loss_for_the_second_process_after_it_either(tmp_path: Path) -> None:
    """The first one could not open the log. Else nobody leads until a replica that was out of sync comes back."""
    with two_replicas(tmp_path) as (cluster, admin, producer):
        last = admin.describe_topic("t").partitions[0].leader
        cluster.stop_replica(1 - last)
        eventually(lambda: admin.describe_topic("t").partitions[0].isr == [last], TIMEOUT_S)
        (log,) = (tmp_path / str(last) / "partitions").glob("t-*")
        unflushed = shutil.copytree(log, tmp_path / "unflushed")
        cut(unflushed, 1)
        cluster.stop_replica(last)
        path = tmp_path / str(last) / "starts" / "0-1" / "replica-0"
        mark = read_json(path, Mark)
        assert mark is not None and mark.recovered
        write_json(path, msgspec.structs.replace(mark, boot_id="another", stopped=False))
        shutil.rmtree(log)
        log.write_text("not a directory")
        first = cluster.start_replica(last)
        eventually(lambda: first._table.failed, TIMEOUT_S)
        cluster.stop_replica(last)
        log.unlink()
        unflushed.rename(log)
        cluster.start_replica(last)
        assert producer.produce("t", b"value").result(TIMEOUT_S).offset == 2


@pytest.mark.parametrize(("number", "is_gone"), [(0, True), (1, True), (3, True), (2, False)])
def test_a_closed_segment_that_is_lost_is_copied_again(tmp_path: Path, number: int, is_gone: bool) -> None:
    values = [b"%d" % n * 100 for n in range(20)]
    with InProcessCluster(tmp_path, brokers=2) as cluster:
        where = {"bootstrap_servers": cluster.bootstrap_servers}
        with rayqueue.AdminClient(where) as admin, rayqueue.Producer(where) as producer:
            admin.create_topic("t", replication_factor=2, config={"segment.bytes": 4096, "min.insync.replicas": 2})
            for value in values:
                producer.produce("t", value).result(TIMEOUT_S)
            first = admin.describe_topic("t").partitions[0].leader
            cluster.stop_replica(first)
            eventually(lambda: admin.describe_topic("t").partitions[0].isr == [1 - first], TIMEOUT_S)
            segment = sorted((tmp_path / str(first)).glob("partitions/t-*/*.arrow"))[:-1][number]
            if is_gone:
                segment.unlink()
            else:
                os.truncate(segment, segment.stat().st_size // 2)
            cluster.start_replica(first)
            eventually(lambda: len(admin.describe_topic("t").partitions[0].isr) == 2, TIMEOUT_S)
            assert all(one.log.hole is None for host in cluster._replicas.values() for one in host._table)
            cluster.stop_replica(1 - first)
            eventually(lambda: admin.describe_topic("t").partitions[0].leader == first, TIMEOUT_S)
            cluster.start_replica(1 - first)
        with rayqueue.Consumer("t", auto_offset_reset="earliest", stop_at="latest", mapped_reads=False, **where) as one:
            assert [message.value for message in one] == values


@pytest.mark.parametrize("lost", [[0], [1, 3]])
def test_where_logs_with_holes_are_compared_no_segment_is_given_up(tmp_path: Path, lost: list[int]) -> None:
    """The last one in sync has lost a segment; the other one has all, or has lost another."""
    with InProcessCluster(tmp_path, brokers=2) as cluster:
        where = {"bootstrap_servers": cluster.bootstrap_servers}
        with rayqueue.AdminClient(where) as admin, rayqueue.Producer(where) as producer:
            admin.create_topic("t", replication_factor=2, config={"segment.bytes": 4096})
            for _ in range(20):
                producer.produce("t", bytes(200)).result(TIMEOUT_S)
            first = admin.describe_topic("t").partitions[0].leader
            cluster.stop_replica(1 - first)
            eventually(lambda: admin.describe_topic("t").partitions[0].isr == [first], TIMEOUT_S)
            cluster.stop_replica(first)
            names = sorted({path.name for path in tmp_path.glob("*/partitions/t-*/*.arrow")})
            for broker_id, number in zip((first, 1 - first), reversed(lost), strict=False):
                next(tmp_path.glob(f"{broker_id}/partitions/t-*/{names[number]}")).unlink()
            cluster.start_replica(first)
            cluster.start_replica(1 - first)
            eventually(lambda: len(admin.describe_topic("t").partitions[0].isr) == 2, TIMEOUT_S)
            assert producer.produce("t", b"more").result(TIMEOUT_S).offset == 20
            assert {path.name for path in tmp_path.glob("*/partitions/t-*/*.arrow")} >= set(names)
