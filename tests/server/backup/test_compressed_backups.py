"""A running cluster's backup of single events, before and after compression is turned on."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import patch

from rayqueue.common.format.backup import BackupStore
from rayqueue.server.backup import participant
from tests.server.backup.acceptance.sites import Site, admin_of, back_up, read, write

EVENTS = [b"event %d" % number for number in range(100)]


def test_backup_continues_with_compressed_pieces_after_plain_ones(tmp_path: Path) -> None:
    site = Site(tmp_path)
    store = BackupStore.open(str(site.store))
    with (
        patch.object(participant, "OBJECT_BYTES", 16 << 10),
        site.cluster() as old,
        admin_of(old) as admin,
    ):
        admin.create_topic("events", 1, config={"segment.bytes": 8192, "segment.compression": "none"})
        write(old, *EVENTS[:20])
        back_up(old)
        admin.alter_topic_config("events", {"segment.compression": None})
        write(old, *EVENTS[20:])

    (log,) = store.read_index(store.newest().backups[0]).logs
    plain, *compressed = log.pieces
    assert (plain.end_offset, plain.saved_bytes) == (20, 0)
    assert len(compressed) > 1, "The size of an object counts plain bytes."
    assert 3 * sum(piece.extent.size for piece in compressed) < sum(piece.plain_size for piece in compressed)
    with site.cluster() as new:
        assert read(new) == EVENTS
