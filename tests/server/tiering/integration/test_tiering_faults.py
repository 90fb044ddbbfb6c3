"""Single faults of tiered storage. `tests/server/tiering/simulation/test_uploads.py` has the random ones."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pyarrow as pa
import pytest

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA, SchemaHistory
from rayqueue.common.format.tiered.manifests import RemoteTopic, data_file_name, mark_store
from rayqueue.common.format.tiered.parquet_columns import file_layout
from rayqueue.common.format.tiered.parquet_files import FileReader, FileWriter, describe_file
from rayqueue.common.format.tiered.store import open_store
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.controller import RemotePointer
from rayqueue.errors import ConfigError, CorruptRemoteObject, RayQueueError, RemoteStorageError
from rayqueue.server.replication.log_retention import LogRetention
from rayqueue.server.replication.partition_state import RemoteState
from rayqueue.server.tiering import shutdown
from rayqueue.testing import InProcessCluster, wait_until
from tests.server.storage.unit.harness import fill, open_log
from tests.server.tiering.descriptors import DESCRIPTOR, DIRECTORY
from tests.simulation.memory_store import MemoryStore
from tests.support.env import TIMEOUT, Env
from tests.support.tiering_support import TIERED, directory_of, problems


def test_location_with_a_null_character_is_rejected() -> None:
    with pytest.raises(ConfigError):
        BrokerConfig.parse({"remote.storage.uri": "/store/a\0b"})


def test_malformed_bucket_is_a_storage_error() -> None:
    with pytest.raises(RemoteStorageError):
        open_store("s3://[bucket")


def test_late_upload_does_not_recreate_a_restored_topic_that_was_deleted() -> None:
    topic = RemoteTopic(MemoryStore({}), DIRECTORY)
    mark_store(topic.store)
    with pytest.raises(CorruptRemoteObject):
        topic.check_owner(5, DESCRIPTOR)
    assert topic.descriptors.newest() is None


@pytest.mark.parametrize("remote", [None, RemoteState("/store/events", RemotePointer())])
@pytest.mark.parametrize("has_new_settings", [False, True])
def test_retention_keeps_records_while_tiering_is_being_enabled(
    tmp_path: Path, remote: RemoteState | None, has_new_settings: bool
) -> None:
    """The search runs on another thread, so it can see any mix of the old and the new state."""
    log = open_log(tmp_path / "topic" / "0", segment_ms=10)
    for time in (0, 10, 20):
        fill(log, 2, now_ms=time, timestamp=time)
    log.config = TopicConfig.parse({"remote.storage.enable": True, "local.retention.ms": 100})
    config = log.config if has_new_settings else TopicConfig.parse({})
    partition: Any = SimpleNamespace(key=(b"", 0), record=Mock(leader=0), remote=remote, config=config)
    context, unified = Mock(wall_ms=lambda: 1000, broker_id=0, metadata=ClusterState()), Mock(high_watermark=6)
    retention = LogRetention(context, partition, Mock(), unified, Mock(), lambda: 0, tuple, lambda: None)
    assert retention.find_deletion(log, is_disk_low=False).offset == 0
    log.abort()


@pytest.mark.slow
def test_flipped_bit_in_a_file_without_a_manifest_is_corruption_or_harmless() -> None:
    layout, name = file_layout(UNTYPED_SCHEMA), data_file_name(0, 1, 0)
    columns = {field.name: pa.array([0, 1000], pa.int64()).cast(field.type) for field in list(layout.schema)[3:]}
    columns |= {field.name: pa.nulls(2, field.type) for field in list(layout.schema)[:3]}
    writer = FileWriter(layout, 0)
    writer.append(pa.RecordBatch.from_pydict(columns, schema=layout.schema), 1001)
    intact, content = writer.finish(name, 0)
    schemas = SchemaHistory()
    assert describe_file(MemoryStore({name: bytes(content)}), name, schemas, 0) == intact
    for position in Random(0).sample(range(intact.size - intact.footer_size, intact.size), 300):
        damaged = bytearray(content)
        damaged[position] ^= 1 << position % 8
        store = MemoryStore({name: bytes(damaged)})
        with contextlib.suppress(CorruptRemoteObject):
            file = describe_file(store, name, schemas, 0)
            assert (file.start_offset, file.records) == (0, 2)
            assert FileReader(store, name, file, schemas).producer_id_ranges() == [(0, 1000)]


@pytest.mark.slow
class TestShutdown:
    """Stops a shutdown between its steps."""

    @pytest.fixture
    def env(self, tmp_path: Path) -> Iterator[Env]:
        config = {"remote.storage.uri": tmp_path / "store"}
        with InProcessCluster(tmp_path / "cluster", config=config) as cluster, contextlib.closing(Env(cluster)) as env:
            env.admin.create_topic("events", config=TIERED)
            yield env

    def test_mark_that_is_written_after_a_cancellation_is_deleted(self, env: Env, monkeypatch) -> None:
        broker, write_mark = env.cluster._brokers[0], shutdown._write_mark
        is_writing, may_write, has_written = threading.Event(), threading.Event(), threading.Event()

        def write_late(*arguments: Any) -> None:
            is_writing.set()
            assert may_write.wait(TIMEOUT)
            write_mark(*arguments)
            has_written.set()

        monkeypatch.setattr(shutdown, "_write_mark", write_late)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(wait_until, lambda: not broker.upload_remaining(False, TIMEOUT), TIMEOUT)
            assert is_writing.wait(TIMEOUT)
            broker.cancel_shutdown()
            wait_until(lambda: not broker._tiering._marked and not broker._tiering._running, TIMEOUT)
            may_write.set()
        assert has_written.wait(TIMEOUT)
        wait_until(lambda: not list(directory_of(env, "events").glob("shutdown/*")), TIMEOUT)

    def test_nothing_is_acknowledged_after_the_mark(self, env: Env) -> None:
        broker = env.cluster._brokers[0]
        wait_until(lambda: not broker.upload_remaining(False, TIMEOUT), TIMEOUT)
        with pytest.raises(RayQueueError):
            env.producer(request_timeout_ms=300, delivery_timeout_ms=400).produce("events", b"").result(TIMEOUT)
        record = env.producer().produce("events", b"")
        assert "shutdown" in problems(env)

        broker.cancel_shutdown()
        record.result(TIMEOUT)
