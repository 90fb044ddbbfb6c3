"""A time means the same millisecond to who produces at it and to who looks for it."""

from __future__ import annotations

from datetime import datetime, timezone

import pytest

from rayqueue.cli.offsets import parse_position
from rayqueue.client import arguments
from rayqueue.client.producer.encoding import records


@pytest.mark.parametrize("zone", [None, timezone.utc])
@pytest.mark.parametrize("micros", [0, 1000, 1600, 999_999])
def test_all_round_down(zone: timezone | None, micros: int) -> None:
    second = datetime(2026, 1, 31, 12, tzinfo=zone)
    when, ms = second.replace(microsecond=micros), int(second.timestamp()) * 1000 + micros // 1000
    assert (
        records.timestamp_ms(when) == arguments.timestamp_ms(when) == parse_position("@" + when.isoformat()).value == ms
    )
