"""The uncommitted writes that a leader keeps in memory."""

from __future__ import annotations

from collections import UserDict
from unittest.mock import Mock

from rayqueue.common.format.log.segment import LogSlice
from rayqueue.server.replication.unified_log import UnifiedLog
from tests.server.storage.unit.harness import batch


class CountedWrites(UserDict[int, LogSlice]):
    visits = 0

    def __getitem__(self, offset: int) -> LogSlice:
        self.visits += 1
        return super().__getitem__(offset)


def test_write_does_not_visit_all_writes_that_wait_for_a_follower() -> None:
    context = Mock(cached_bytes=0)
    unified = UnifiedLog(context, Mock(), Mock(), Mock(), Mock(), Mock(), Mock())
    unified.recent_batches = writes = CountedWrites()
    for offset in range(50):
        unified.keep_recent([batch(offset)], b"entries", 0)
        unified.after_sends()
    assert writes.visits <= len(writes) == 50

    unified.high_watermark = 49
    unified.after_sends()
    assert list(writes) == [49] and context.cached_bytes == len(writes[49].data)
