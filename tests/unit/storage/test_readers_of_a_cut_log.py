"""Readers that were there before a log was cut back, or come meanwhile: none sees other records at an offset."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from rayqueue.errors import StorageError
from rayqueue.protocol.batches import decode
from rayqueue.storage.log import Log
from rayqueue.storage.mapped import MappedLog
from rayqueue.storage.reader import SegmentView
from tests.unit.storage.harness import EVERYTHING, FastFiles, fill, open_log


def test_a_slice_read_before_keeps_its_bytes(tmp_path: Path) -> None:
    log = open_log(tmp_path / "p", segment_bytes=4096)
    fill(log, 10)
    piece = log.read(0, 1 << 20, EVERYTHING)
    assert piece is not None
    before = piece.data.to_pybytes()
    log.truncate(1)
    fill(log, 30, size=300)
    assert piece.data.to_pybytes() == before


def test_a_reader_in_the_middle_of_a_read_goes_on_in_the_old_files(tmp_path: Path) -> None:
    """It has taken the segment and how far it reaches, and maps it only after the cut: with these numbers it must not
    meet the new, shorter file (SIGBUS)."""
    log = open_log(tmp_path / "p")
    fill(log, 60, size=1000)
    segments = log._state.segments
    log._state.release()  # nothing is mapped
    log.truncate(1)
    fill(log, 1)
    for segment in segments:
        piece = segment.view().slice(segment.base_offset, 1 << 20, EVERYTHING, segment.extent)
        assert piece is not None
        (first, *_) = decode(piece.data, piece.entries, log.schema)
        assert first.column("value")[0].as_py().startswith(b"record %d " % segment.base_offset)


@pytest.mark.parametrize("cut", [lambda log: log.truncate(5), lambda log: log.reset(5)])
def test_a_reader_that_maps_the_log_while_it_is_cut_has_an_older_generation(
    tmp_path: Path, cut: Callable[[Log], object]
) -> None:
    """It has mapped what is being cut off. Were it told the new generation, it would read that for what comes next."""
    readers: list[MappedLog] = []

    class Mapped(FastFiles):
        def replace(self, source: str, target: str) -> None:
            super().replace(source, target)
            if cutting and not readers:  # the checkpoint is written, the segments are those of before
                readers.append(MappedLog(str(tmp_path / "p"), log.generation))
                assert readers[0].read(0, 1 << 20, 5) is not None

    cutting = False
    log = open_log(tmp_path / "p", Mapped())
    fill(log, 20)
    cutting = True
    cut(log)
    fill(log, 1, size=50)
    (reader,) = readers
    stale, new = reader.read(5, 1, 6), log.read(5, 1, 6)
    assert stale is not None and new is not None and stale.data.to_pybytes() != new.data.to_pybytes()
    assert reader.generation < log.generation


def test_idle_mappings_are_not_let_go_once_they_are_wanted(tmp_path: Path) -> None:
    """Retention looks whether they are, and before it lets go compaction pins them and puts shorter files there."""

    class Looked(SegmentView):
        then: Callable[[], object] | None = None

        @property
        def _pinned(self) -> bool:
            pinned, then, self.then = SegmentView._pinned.__get__(self), self.then, None  # type: ignore[attr-defined]
            if then is not None:
                then()
            return bool(pinned)

        @_pinned.setter
        def _pinned(self, value: bool) -> None:
            SegmentView._pinned.__set__(self, value)  # type: ignore[attr-defined]

    log = open_log(tmp_path / "p", segment_bytes=4096)
    fill(log, 3)
    view, extent = Looked(FastFiles(), str(tmp_path / "p"), 0), log._state.segments[0].extent
    view.pin(extent)
    view.unpin()
    pin = threading.Thread(target=view.pin, args=(extent,))

    def beside() -> None:
        pin.start()
        pin.join(0.2)  # long enough to do what it must not

    view.then = beside
    view.release()
    pin.join(10)
    assert view._data is not None and len(view._rows)


def test_a_mapped_reader_that_looks_for_more_is_told_to_map_anew(tmp_path: Path) -> None:
    """(What it has mapped shows the old records: the news of a high watermark carries the generation.)"""
    log = open_log(tmp_path / "p", segment_bytes=1 << 20)
    fill(log, 10)
    mapped = MappedLog(str(tmp_path / "p"), log.generation)
    assert mapped.read(0, 100, 5) is not None
    log.truncate(6)
    fill(log, 20, size=500)
    with pytest.raises(StorageError):
        mapped.read(20, 100, 26)
    assert MappedLog(str(tmp_path / "p"), log.generation).read(6, 100, 26) is not None
