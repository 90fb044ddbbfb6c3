"""Compaction of a log with damaged files: an index is made again, and where records are missing it goes no further."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from rayqueue.errors import CorruptRecord
from rayqueue.protocol.index_entries import ENTRY_SIZE
from rayqueue.storage.log import Log
from tests.unit.storage.compaction import harness
from tests.unit.storage.compaction.harness import compact_all, keyed, records

PAD = b"." * 300


def opened(directory: Path) -> Log:
    return harness.opened(directory, **{"segment.bytes": 10_000})


def filled(directory: Path) -> Log:
    """Two keys over and over, in segments of a few batches."""
    log = opened(directory)
    for _ in range(40):
        log.append([keyed(log.log_end_offset, [(b"a", PAD), (b"b", PAD)])], 0)
    return log


def flip(path: Path, position: int) -> None:
    raw = bytearray(path.read_bytes())
    raw[position] ^= 1
    path.write_bytes(raw)


@pytest.mark.parametrize(("suffix", "position"), [(".index", ENTRY_SIZE + 20), (".arrow", 40)])
def test_what_can_be_made_again_does_not_stop_it(tmp_path: Path, suffix: str, position: int) -> None:
    """An index entry, the schema. No start finds that, and a compacted log may have no reader that does."""
    whole = filled(tmp_path / "whole")
    compact_all(whole)
    log = filled(tmp_path / "p")
    log.close()
    flip(sorted((tmp_path / "p").glob("*" + suffix))[2], position)
    log = opened(tmp_path / "p")
    assert log.repairs == []
    compact_all(log)
    assert records(log) == records(whole)


def test_it_stops_where_records_are_missing_and_leaves_what_is_behind_them(tmp_path: Path) -> None:
    """A batch that cannot be read, in a segment that has lost its index: what follows it there is not known."""
    log = filled(tmp_path / "p")
    second = log._state.segments[1]
    position = int(second.entries()["position"][1])
    log.close()
    path = Path(second.path(".arrow"))
    flip(path, position)
    path.with_suffix(".index").unlink()
    log = opened(tmp_path / "p")
    before = {one.name: one.read_bytes() for one in (tmp_path / "p").glob("*.arrow")}
    with pytest.raises(CorruptRecord):
        compact_all(log)
    assert {one.name: one.read_bytes() for one in (tmp_path / "p").glob("*.arrow")} == before


def test_a_segment_that_is_cut_short_stops_it_too(tmp_path: Path) -> None:
    log = filled(tmp_path / "p")
    path = Path(log._state.segments[1].path(".arrow"))
    log.close()
    for size in (path.stat().st_size - 100, 1000, 0):
        os.truncate(path, size)
        log = opened(tmp_path / "p")
        before = {one.name: one.read_bytes() for one in (tmp_path / "p").glob("*.arrow")}
        with pytest.raises(CorruptRecord):
            compact_all(log)
        assert {one.name: one.read_bytes() for one in (tmp_path / "p").glob("*.arrow")} == before
        log.close()
