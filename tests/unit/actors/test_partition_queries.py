"""Questions about a log that is being shortened."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from rayqueue.actors.replication.partition_queries import from_start
from rayqueue.errors import OffsetOutOfRange, StorageError


@pytest.mark.parametrize("error", [OffsetOutOfRange, StorageError])
def test_what_is_taken_while_it_is_read_is_left_out(error: type[Exception]) -> None:
    log: Any = SimpleNamespace(log_start_offset=3)

    def ask(start: int) -> int:
        if start < 7:
            log.log_start_offset = 7
            raise error("the segment is gone")
        return start

    assert from_start(log, 0, ask) == 7
    assert from_start(log, 9, ask) == 9


def test_an_error_that_no_retention_explains_is_told() -> None:
    log: Any = SimpleNamespace(log_start_offset=3)
    with pytest.raises(StorageError):
        from_start(log, 0, lambda _: (_ for _ in ()).throw(StorageError("the disk")))
