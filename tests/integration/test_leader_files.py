"""Replicas on one host: followers read large batches from the leader's file, and are sent them where they cannot."""

from __future__ import annotations

from pathlib import Path

import pyarrow as pa
import pytest

import rayqueue
from rayqueue.actors.replication import leader_link
from rayqueue.actors.replication.leader_file import read_batches
from rayqueue.testing.inprocess import InProcessCluster
from tests.integration.waiting import eventually

TIMEOUT_S = 20.0
ROWS = 5_000


def test_what_cannot_be_read_from_the_leaders_file_is_sent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []

    def read(path: str, entries: bytes) -> pa.Buffer:
        asked.append(path)
        if len(asked) > 2:
            raise PermissionError(path)
        return read_batches(path, entries)

    monkeypatch.setattr(leader_link, "read_batches", read)
    table = pa.table({"value": pa.array([b"x" * 100] * ROWS, pa.binary())})
    with InProcessCluster(tmp_path, brokers=3) as cluster:
        with rayqueue.AdminClient(bootstrap_servers=cluster.bootstrap_servers) as admin:
            admin.create_topic("t", replication_factor=3)
        with rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer:
            for _ in range(4):
                producer.produce_batch("t", table).result(TIMEOUT_S)
        logs = [next(iter(cluster._replicas[broker_id, 0]._table)) for broker_id in range(3)]
        eventually(lambda: all(one.log.log_end_offset == 4 * ROWS for one in logs), TIMEOUT_S)
        first, *others = [b"".join(file.read_bytes() for file in one.directory.glob("*.arrow")) for one in logs]
        assert all(other == first for other in others)
    assert len(asked) == 4, "each follower read once, could not the second time, and did not try again"


def test_a_file_that_is_gone_concerns_nobody_but_its_own_partition(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader of a topic that is deleted under load removes its files before its followers have read them."""
    asked: list[str] = []

    def read(path: str, entries: bytes) -> pa.Buffer:
        asked.append(path)
        return read_batches(f"{path}.gone" if len(asked) == 1 else path, entries)

    monkeypatch.setattr(leader_link, "read_batches", read)
    table = pa.table({"value": pa.array([b"x" * 100] * ROWS, pa.binary())})
    with InProcessCluster(tmp_path, brokers=2) as cluster:
        with rayqueue.AdminClient(bootstrap_servers=cluster.bootstrap_servers) as admin:
            admin.create_topic("t", replication_factor=2)
        logs = [eventually(lambda at=at: list(cluster._replicas[at, 0]._table), TIMEOUT_S)[0] for at in range(2)]
        follower = next(at for at in range(2) if not logs[at].leading)
        with rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer:
            producer.produce_batch("t", table.slice(0, 1)).result(TIMEOUT_S)
            (link,) = cluster._replicas[follower, 0]._hands._links._links.values()
            for _ in range(10):
                producer.produce_batch("t", table).result(TIMEOUT_S)
        assert logs[follower].log.log_end_offset == 10 * ROWS + 1
        assert len(asked) > 1, "the next ones are read again"
        assert not link._ended
        (stream,) = (one.stream for one in logs[1 - follower]._followers._fed)
        eventually(lambda: stream._credit == leader_link.CREDIT_BYTES, TIMEOUT_S, "credit for what could not be read")


def test_files_that_are_never_where_the_leader_has_them_are_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As where only a part of the leader's directory is mounted here."""
    monkeypatch.setattr(leader_link, "read_batches", lambda path, entries: read_batches(f"{path}.gone", entries))
    table = pa.table({"value": pa.array([b"x" * 100] * ROWS, pa.binary())})
    with InProcessCluster(tmp_path, brokers=2, config={"replica.fetch.backoff.ms": 10}) as cluster:
        with rayqueue.AdminClient(bootstrap_servers=cluster.bootstrap_servers) as admin:
            admin.create_topic("t", replication_factor=2, config={"min.insync.replicas": 2})
        with rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer:
            assert producer.produce_batch("t", table).result(TIMEOUT_S) == [(0, 0, ROWS)]
