"""Single faults of tiered storage. `tests/tiering/simulation/test_uploads.py` has the random ones."""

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
from msgspec.structs import replace

from rayqueue.config.broker import BrokerConfig
from rayqueue.config.topic import TopicConfig
from rayqueue.errors import ConfigError, CorruptRemoteObject, RayQueueError, RemoteStorageError
from rayqueue.format.schema.log_schema import UNTYPED_SCHEMA, SchemaHistory
from rayqueue.format.tiered.manifests import GroupOffsets, Manifest, RemoteTopic, data_file_name, mark_store
from rayqueue.format.tiered.parquet_columns import file_layout
from rayqueue.format.tiered.parquet_files import FileReader, FileWriter, describe_file
from rayqueue.format.tiered.store import open_store
from rayqueue.metadata.state import ClusterState
from rayqueue.protocol.controller import RemotePointer
from rayqueue.protocol.groups import STREAM_MARK
from rayqueue.server.replication.log_retention import LogRetention
from rayqueue.server.replication.partition_state import RemoteState
from rayqueue.server.tiering import shutdown
from rayqueue.server.tiering.checkpoints import without_progress
from rayqueue.server.tiering.restore import with_manifests
from rayqueue.testing import InProcessCluster, wait_until
from tests.storage.unit.harness import fill, open_log
from tests.support.env import TIMEOUT, Env
from tests.support.tiering_support import TIERED, directory_of, problems
from tests.tiering.simulation.test_uploads import DESCRIPTOR, DIRECTORY, MemoryStore


def test_location_with_a_null_character_is_rejected() -> None:
    with pytest.raises(ConfigError):
        BrokerConfig.parse({"remote.storage.uri": "/store/a\0b"})


def test_malformed_bucket_is_a_storage_error() -> None:
    with pytest.raises(RemoteStorageError):
        open_store("s3://[bucket")


def test_restore_ignores_the_offsets_of_a_partition_that_the_store_does_not_have() -> None:
    group = GroupOffsets(group_id="g", is_share_group=False, offsets={0: 9, 1: 4})
    restored = with_manifests(replace(DESCRIPTOR, groups=(group,)), [Manifest(end_offset=5)], is_exact=False)
    assert restored.groups[0].offsets == {0: 5}


@pytest.mark.parametrize(("is_exact", "offsets"), [(True, {0: 1, 1: 3, 2: 4}), (False, {0: 3, 1: 3, 2: 4})])
def test_restore_gives_a_group_an_offset_in_every_partition(is_exact: bool, offsets: dict[int, int]) -> None:
    group = GroupOffsets(group_id="g", is_share_group=False, offsets={0: 1, 2: 4}, metadata={0: "old", 2: "kept"})
    manifests = [Manifest(start_offset=3, end_offset=5)] * 3
    (restored,) = with_manifests(replace(DESCRIPTOR, groups=(group,)), manifests, is_exact).groups
    assert restored.offsets == offsets
    assert restored.metadata == (group.metadata if is_exact else {2: "kept"})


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
        broker, impatient = env.cluster._brokers[0], {"request_timeout_ms": 300}
        env.admin.reset_group_offsets("readers", {("events", 0): 0})
        consumer = env.consumer(group_id="readers", enable_auto_commit=False, **impatient)
        wait_until(lambda: not broker.upload_remaining(False, TIMEOUT), TIMEOUT)
        record = env.producer().produce("events", b"")
        with pytest.raises(RayQueueError) as caught:
            consumer.commit(offsets={("events", 0): 0})
        assert caught.value.retriable and not record.done()
        assert "shutdown" in problems(env)

        broker.cancel_shutdown()
        record.result(TIMEOUT)
        consumer.commit(offsets={("events", 0): 1})


def test_pipeline_without_published_offsets_is_restored_with_its_mark() -> None:
    group = GroupOffsets(group_id="g", is_share_group=False, offsets={0: 4}, metadata={0: STREAM_MARK})
    published = replace(DESCRIPTOR, groups=without_progress((group,), ()))
    (restored,) = with_manifests(published, [Manifest(end_offset=5)] * 2, is_exact=False).groups
    assert (restored.offsets, restored.metadata) == ({0: 0, 1: 0}, {0: STREAM_MARK, 1: STREAM_MARK})
