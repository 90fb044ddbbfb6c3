"""A replica actor and its directories: started, stopped and failing, one partition beside the others."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rayqueue import errors
from rayqueue.actors.processes.directory_lock import DirectoryLock
from rayqueue.protocol.messages.metadata import TopicInfo
from rayqueue.protocol.messages.topics import DeleteTopicsRequest, TopicsResponse
from rayqueue.storage.files import OsFiles
from rayqueue.storage.log import Log
from rayqueue.testing.inprocess import InProcessCluster
from tests.integration.waiting import eventually
from tests.integration.wire_client import (
    TIMEOUT_S,
    WireClient,
    produce,
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    with InProcessCluster(tmp_path_factory.mktemp("cluster")) as one:
        yield one


def test_the_longest_topic_name_has_a_directory(wire: WireClient) -> None:
    topic = wire.create("n" * 249)
    assert produce(wire.open("produce", topic), wire.batch(topic, [b"fits"])).base_offset == 0


def test_a_log_that_goes_offline_fails_alone(cluster: InProcessCluster, wire: WireClient, topic: TopicInfo) -> None:
    directory = Path(cluster.data_dir) / "0" / "partitions" / f"{topic.name}-{topic.topic_id.hex()}-0"
    directory.parent.mkdir(parents=True, exist_ok=True)
    directory.write_text("a file where the log's directory should be")
    exchange = wire.open("produce", topic)
    assert produce(exchange, wire.batch(topic, [b"nowhere"], 0)).error == "StorageError"
    assert produce(exchange, wire.batch(topic, [b"nowhere"], 0)).error == "StorageError"
    assert produce(exchange, wire.batch(topic, [b"elsewhere"], 1)).base_offset == 0


def test_files_of_a_topic_deleted_while_its_actor_was_away_are_removed(
    cluster: InProcessCluster, wire: WireClient, topic: TopicInfo
) -> None:
    produce(wire.open("produce", topic), wire.batch(topic, [b"x"]))
    directory = Path(cluster.data_dir) / "0" / "partitions" / f"{topic.name}-{topic.topic_id.hex()}-0"
    assert directory.is_dir()
    cluster.stop_replica(0)
    request = DeleteTopicsRequest([topic.name], timeout_ms=100)
    wire.client.call_coordinator("delete_topics", request, TopicsResponse)
    cluster.start_replica(0)
    eventually(lambda: not list(directory.parent.glob(f"{topic.name}*")), TIMEOUT_S)


def test_a_topic_whose_files_cannot_be_removed_does_not_hold_up_the_others(
    cluster: InProcessCluster, wire: WireClient, topic: TopicInfo, monkeypatch: pytest.MonkeyPatch
) -> None:
    produce(wire.open("produce", topic), wire.batch(topic, [b"x"]))
    with monkeypatch.context() as patch:
        patch.setattr(Log, "discard", lambda self: (_ for _ in ()).throw(errors.StorageError("I/O error")))
        wire.client.call_coordinator("delete_topics", DeleteTopicsRequest([topic.name]), TopicsResponse)
    after = wire.create("made-after-the-failure")
    assert produce(wire.open("produce", after), wire.batch(after, [b"x"])).base_offset == 0


def test_nobody_waits_while_the_files_of_a_large_topic_are_removed(
    cluster: InProcessCluster, wire: WireClient, topic: TopicInfo, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A disk may take a minute for them."""
    go_on = threading.Event()
    remove = OsFiles.remove_tree
    produce(wire.open("produce", topic), wire.batch(topic, [b"x"]))
    partitions = Path(cluster.data_dir) / "0" / "partitions"
    with monkeypatch.context() as patch:
        patch.setattr(OsFiles, "remove_tree", lambda self, path: (go_on.wait(TIMEOUT_S), remove(self, path)))
        wire.client.call_coordinator("delete_topics", DeleteTopicsRequest([topic.name]), TopicsResponse)
        after = wire.create(topic.name)
        assert produce(wire.open("produce", after), wire.batch(after, [b"x"])).base_offset == 0
        assert list(partitions.glob("*.deleted")) and not go_on.is_set()
        go_on.set()
        eventually(lambda: not list(partitions.glob("*.deleted")), TIMEOUT_S)


def test_a_replica_actor_that_cannot_write_its_nonce_says_so_and_tries_again(
    cluster: InProcessCluster, wire: WireClient, topic: TopicInfo
) -> None:
    cluster.stop_replica(0)
    nonce = Path(cluster.data_dir) / "0" / "nonce-0"
    nonce.unlink()
    nonce.mkdir()  # as good as a full disk: the file cannot be written
    with pytest.raises(errors.RequestTimeout):
        cluster.start_replica(0, timeout_s=0)
    replica = cluster._replicas[0, 0]
    eventually(lambda: "directory" in replica.report().problem, TIMEOUT_S)
    nonce.rmdir()
    assert replica.ready.wait(TIMEOUT_S)
    assert produce(wire.open("produce", topic), wire.batch(topic, [b"x"])).base_offset == 0


def test_stopping_during_a_recovery_waits_for_it_and_hosts_nothing_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with InProcessCluster(tmp_path) as own:
        wire = WireClient(own)
        topic = wire.create("slow", partitions=3)
        for partition in range(3):
            produce(wire.open("produce", topic, partition), wire.batch(topic, [b"x"], partition))
        wire.close()
        own.stop_replica(0)
        entered, go_on = threading.Event(), threading.Event()
        opening = Log.open

        def slow_open(*args: Any) -> Log:
            entered.set()
            assert go_on.wait(TIMEOUT_S)
            return opening(*args)

        monkeypatch.setattr(Log, "open", slow_open)
        starting = threading.Thread(target=own.start_replica, args=(0,), daemon=True)
        starting.start()
        assert entered.wait(TIMEOUT_S)
        replica = own.replicas[0, 0]
        stopping = threading.Thread(target=own.stop_replica, args=(0,))
        stopping.start()
        lock = DirectoryLock(tmp_path / "0" / "locks" / "replica-0")
        assert not lock.try_acquire(), "the directory is not let go while a recovery writes in it"
        go_on.set()
        stopping.join(TIMEOUT_S)
        assert not stopping.is_alive()
        assert list(replica._table) == []
        assert lock.try_acquire()
        lock.release()
