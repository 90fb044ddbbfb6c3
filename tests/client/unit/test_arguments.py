"""Validation and normalization of the clients' arguments."""

from __future__ import annotations

from datetime import UTC, datetime, timezone
from typing import Any

import numpy as np
import pandas as pd
import pytest

from rayqueue.cli.offsets import parse_position
from rayqueue.client.arguments import (
    column_names,
    positive_int,
    requested_offset,
    split_arguments,
    timeout_seconds,
    timestamp_ms,
    topic_names,
    topic_partition,
    topic_partitions,
)
from rayqueue.client.conversion import serialization
from rayqueue.errors import ConfigError, InvalidTopic, OffsetOutOfRange
from rayqueue.types import NO_OFFSET, OFFSET_BEGINNING, OFFSET_END, TopicPartition


def test_topics_and_settings_in_any_order() -> None:
    topics, settings = split_arguments(("a", ["b", "^c"], {"linger": 1}), {"group_id": None, "x": 2})
    assert topics == ["a", "b", "^c"] and settings == {"bootstrap_servers": "auto", "linger": 1, "x": 2}
    with pytest.raises(ConfigError):
        split_arguments(({"client_id": "a"},), {"client_id": "b"})
    with pytest.raises(ConfigError):
        split_arguments((5,), {})


def test_timeouts() -> None:
    assert [timeout_seconds(t) for t in (None, -1, 0, 1.5)] == [None, None, 0.0, 1.5]
    for bad in ("1", True, float("nan")):
        with pytest.raises(ConfigError):
            timeout_seconds(bad)  # type: ignore[arg-type]


def test_requested_offsets() -> None:
    starts = [
        requested_offset(TopicPartition("t", 0, o)) for o in (None, NO_OFFSET, 0, 7, OFFSET_BEGINNING, OFFSET_END)
    ]
    assert starts == [None, None, 0, 7, "earliest", "latest"]
    with pytest.raises(OffsetOutOfRange):
        requested_offset(TopicPartition("t", 0, -5))
    for bad in ("7", 7.0, True, 2**63):
        with pytest.raises(ConfigError):
            requested_offset(TopicPartition("t", 0, bad))  # type: ignore[arg-type]


def test_partitions_may_be_pairs() -> None:
    assert topic_partition(("t", 3)) == TopicPartition("t", 3)
    assert topic_partition(("t", 3, 9)).offset == 9
    assert type(topic_partition(TopicPartition("t", np.int64(3))).partition) is int  # type: ignore[arg-type]
    for bad in ("t", ("t",), (3, "t"), None, TopicPartition("t", "3"), ("t", True)):  # type: ignore[arg-type]
        with pytest.raises(ConfigError):
            topic_partition(bad)


def test_one_or_several_partitions() -> None:
    one, two = TopicPartition("t", 3), TopicPartition("u", 0)
    for given in (one, ("t", 3), [one], {("t", 3)}, (one,), iter([("t", 3)])):
        assert topic_partitions(given) == [one]
    assert topic_partitions((one, ("u", 0))) == [one, two] and topic_partitions([]) == []
    for bad in ("t", b"t", None, 5, [None], ["t"], ("t",)):
        with pytest.raises(ConfigError):
            topic_partitions(bad)


def test_topic_names() -> None:
    assert topic_names(("a", "b")) == topic_names(iter(["a", "b"])) == ["a", "b"]
    for bad in ("clicks", b"clicks", 5):
        with pytest.raises(ConfigError):
            topic_names(bad)
    with pytest.raises(InvalidTopic):
        topic_names([TopicPartition("a", 0)])


def test_timestamps() -> None:
    assert timestamp_ms(datetime(2026, 1, 1, tzinfo=UTC)) == 1_767_225_600_000
    assert timestamp_ms(pd.Timestamp("2026-01-01")) == 1_767_225_600_000
    assert timestamp_ms(5) == 5
    assert timestamp_ms(-1) == -1
    for bad in (1 - 2**63, 1.5, "2026-01-01", True):
        with pytest.raises(ConfigError):
            timestamp_ms(bad)


@pytest.mark.parametrize("bad", [[], ["a", "a"], [1]])
def test_columns(bad: Any) -> None:
    assert column_names(None) is None and column_names("a") == ("a",) and column_names(["b", "a"]) == ("b", "a")
    with pytest.raises(ConfigError):
        column_names(bad)


def test_positive_numbers() -> None:
    assert positive_int(3, "n") == 3
    for bad in (0, -1, 1.0, True, "1"):
        with pytest.raises(ConfigError):
            positive_int(bad, "n")


@pytest.mark.slow
@pytest.mark.parametrize("zone", [None, UTC])
@pytest.mark.parametrize("microseconds", [0, 1000, 1600, 999_999])
def test_producing_and_seeking_round_a_datetime_down(zone: timezone | None, microseconds: int) -> None:
    second = datetime(2026, 1, 31, 12, tzinfo=zone)
    time, expected = second.replace(microsecond=microseconds), int(second.timestamp()) * 1000 + microseconds // 1000
    assert serialization.timestamp_ms(time) == timestamp_ms(time) == expected
    assert parse_position("@" + time.isoformat()).value == expected
