"""Single faults of tiered storage. `tests/simulation/test_uploads.py` has the random ones."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from rayqueue.config.broker import BrokerConfig
from rayqueue.config.topic import TopicConfig
from rayqueue.errors import ConfigError, CorruptRemoteObject, RemoteStorageError
from rayqueue.format.tiered.manifests import GroupOffsets, Manifest, RemoteTopic, mark_store
from rayqueue.format.tiered.store import open_store
from rayqueue.protocol.controller import RemotePointer
from rayqueue.server.replication.log_retention import LogRetention
from rayqueue.server.replication.partition_state import RemoteState
from rayqueue.server.tiering.restore import with_manifests
from tests.simulation.test_uploads import DESCRIPTOR, DIRECTORY, MemoryStore
from tests.unit.storage.harness import fill, open_log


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
    partition: Any = SimpleNamespace(remote=remote, config=log.config if has_new_settings else TopicConfig.parse({}))
    context, unified = Mock(wall_ms=lambda: 1000), Mock(high_watermark=6)
    retention = LogRetention(context, partition, Mock(), unified, Mock(), lambda: 0, lambda: None)
    assert retention.find_deletion(log, is_disk_low=False).offset == 0
    log.abort()
