"""Decisions of the sources that a few random runs of the simulation seldom reach."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from rayqueue.common.protocol.ledger import RESENT_KEY, FileEntry, KafkaEntry, RetryRequest, decode_file_entry, shard_of
from rayqueue.pipelines.sources.files.state import FileSourceState
from rayqueue.pipelines.sources.files.stores import ListedFile
from rayqueue.pipelines.sources.kafka.state import (
    MAX_POLLED_ENDS,
    KafkaOptions,
    KafkaSourceState,
    OffsetRange,
    TopicState,
)
from rayqueue.pipelines.sources.ledger_state import LedgerState
from rayqueue.pipelines.sources.source import Step
from rayqueue.pipelines.stages.inputs.interface import InputFailed

encode = msgspec.json.encode
POSITION: dict[str, Any] = {"rows": 3, "checksum": 9, "failed_rows": (1,), "retries": 1}


def test_shard_is_used_only_after_its_last_record_and_polls_wait_for_all_shards() -> None:
    source = Mock()
    ledger = LedgerState(Mock(), source, 1.0, 0)
    ledger.begin_loading(0, 0, None, end=2)
    ledger.begin_loading(1, 0, None, end=1)
    ledger.on_records([(0, b"key", b"old")], {0: 1})
    ledger.on_records([], {0: 1})
    source.acquire.assert_not_called()
    ledger.on_records([(0, b"key", b"new")], {0: 2})
    source.acquire.assert_called_once_with(0, {b"key": b"new"})
    assert ledger.next_poll({0: 2}, 0.0) is None
    ledger.release([1])
    assert ledger.next_poll({0: 2}, 0.0) == 1


# Files


def files_with(entry: FileEntry | None = None, matches: bool = True) -> FileSourceState:
    state = FileSourceState(lambda _: matches)
    state.acquire(0, {} if entry is None else {b"file/a": encode(entry)})
    return state


def list_version(
    state: FileSourceState, version: str | None, settle_s: float = 0.0, now_s: float = 0.0, size: int = 1
) -> None:
    state.begin_listing(state.poll + 1)
    state.on_listed({0: [] if version is None else [ListedFile("a", version, size, settle_s)]}, now_s)


def saved_entry(state: FileSourceState) -> FileEntry | None:
    step = Step()
    state.save(step)
    value = step.to_checkpoint("target", 0).ledger_entries.get((0, b"file/a"))
    return None if value is None else decode_file_entry(value)


def test_shards_of_files_are_those_in_existing_ledgers() -> None:
    assert [shard_of(path, 1000) for path in ("a", "123456789")] == [907, 262]


@pytest.mark.parametrize(
    ("before", "version", "after"),
    [
        ("waiting", "new", "waiting"),
        ("waiting", None, "missing"),
        ("missing", "new", "waiting"),
        ("done", "new", "waiting"),
        ("done", None, "done"),
        ("failed", "new", "waiting"),
        ("changed", "new", "waiting"),
        ("changed", "old", "changed"),
    ],
)
def test_listing_changes_the_state_of_a_file_but_never_its_position(before: Any, version: Any, after: str) -> None:
    stored = FileEntry(before, "old", **POSITION)
    state = files_with(stored)
    list_version(state, version)
    entry = saved_entry(state) or stored
    assert entry.state == after
    assert {name: getattr(entry, name) for name in POSITION} == POSITION


def test_file_that_the_pattern_excludes_keeps_its_position() -> None:
    assert saved_entry(files_with(FileEntry("waiting", "1", **POSITION), matches=False)) is None


def test_request_that_precedes_its_entry_is_applied_once() -> None:
    for number, expected in [(1, None), (2, FileEntry("waiting", retries=2))]:
        state = FileSourceState(bool)
        request = encode(RetryRequest(number, "all"))
        state.acquire(0, {b"request/retry/a": request, b"file/a": encode(FileEntry("done", **POSITION))})
        assert saved_entry(state) == expected


@pytest.mark.parametrize(
    "event",
    [
        pytest.param(lambda state: state.release(0), id="release"),
        pytest.param(lambda state: state.on_request(0, b"request/retry/a", encode(RetryRequest(1, "all"))), id="retry"),
        pytest.param(lambda state: list_version(state, "2", settle_s=3.0), id="new version"),
    ],
)
@pytest.mark.parametrize("has_begun", [False, True])
def test_read_is_cancelled(event: Any, has_begun: bool) -> None:
    state = files_with()
    list_version(state, "1")
    assert state.has_work(0.0)
    if has_begun:
        state.begin_read()
    event(state)
    assert not state.has_work(2.0)


def test_poll_whose_listing_has_failed_waits_for_the_files_of_the_next_one() -> None:
    state = files_with()
    state.begin_listing(1)
    state.on_listing_failed("The store is down", 0.0)
    assert not state.is_caught_up(0, 1)
    list_version(state, "1")
    assert state.has_work(0.0) and not state.is_caught_up(0, 1)
    state.on_end_of_file(state.begin_read())
    assert state.is_caught_up(0, 2)


def test_new_owner_reports_a_changed_file() -> None:
    state = files_with(FileEntry("changed", "2", **POSITION))
    assert state.backlog(0).changed_files == 1


def test_file_that_is_stored_as_changed_without_a_comparison_is_compared() -> None:
    stored = b'{"state": "changed", "version": "2", "read_version": "1", "rows": 3, "error": "It has changed."}'
    assert decode_file_entry(stored) == FileEntry("waiting", "2", rows=3)


@pytest.mark.parametrize(
    ("rows", "seen_s", "noticed_s", "is_forgotten"),
    [(0, 1, 5, True), (1, 1, 5, False), (0, 4, 5, False), (0, 1, 999, False)],
)
def test_only_an_unread_file_that_is_settling_is_forgotten(rows, seen_s, noticed_s, is_forgotten) -> None:
    state = files_with(FileEntry("done", "0", rows=rows))
    list_version(state, "1", 3.0)
    list_version(state, "1", 3.0, seen_s)
    list_version(state, None, now_s=noticed_s)
    assert state.backlog(0)[:2] == (0, 0 if is_forgotten else 1)


def test_next_owner_forgets_a_file_that_was_settling() -> None:
    state = files_with()
    list_version(state, "1", 3.0)
    state = files_with(saved_entry(state))
    list_version(state, None)
    assert saved_entry(state) == FileEntry("done")


def test_large_file_that_keeps_growing_is_read_less_often() -> None:
    state = files_with(FileEntry("done", "0", rows=1))
    list_version(state, "1", size=1 << 30)
    assert state.has_work(0.0)
    state.on_end_of_file(state.begin_read())
    list_version(state, "2", size=1 << 30)
    assert not state.has_work(100.0) and state.has_work(300.0)


# Kafka


def kafka_at(offset: int, on_missing: Any = "error") -> KafkaSourceState:
    state = KafkaSourceState("source", KafkaOptions("kafka", "topic", {}, {}, False, on_missing, "id", [offset], 1))
    state.acquire(0, {})
    return state


def test_position_never_moves_back() -> None:
    state = kafka_at(5)
    (partition,) = state.partitions()
    state.move(Step(), partition, KafkaEntry(4))
    assert partition.position.offset == 5


@pytest.mark.parametrize(("start", "on_missing"), [(6, "error"), (5, "earliest")])
def test_only_retention_is_skipped_and_only_on_request(start: int, on_missing: str) -> None:
    state = kafka_at(5, on_missing)
    with pytest.raises(InputFailed):
        state.skip_missing(Step(), state.partitions()[0], OffsetRange(start, 9, 9), "")


def test_poll_waits_for_its_high_watermark_after_a_failure_and_in_a_long_backlog() -> None:
    state = kafka_at(0)
    last = MAX_POLLED_ENDS + 5
    for poll in range(2, last + 1):
        state.begin_poll(poll)
        state.on_polled(TopicState("id", 1, {0: OffsetRange(0, 0, poll)}), 0.0)
    for poll in range(1, last + 1):
        assert not state.is_caught_up(0, poll)
        state.move(Step(), state.partitions()[0], KafkaEntry(poll))
    assert state.is_caught_up(0, last)


def test_only_the_owner_of_shard_0_continues_after_the_resent_letters() -> None:
    state = kafka_at(0)
    state.release(0)
    state.acquire(1, {})
    assert state.resending is None
    state.acquire(0, {RESENT_KEY: encode(("id", 0, 7))})
    assert state.resending.committed == ("id", 0, 7)


def test_records_that_were_fetched_before_a_shard_has_left_and_returned_are_discarded() -> None:
    state = kafka_at(0)
    (partition,) = state.partitions()
    state.release(0)
    state.acquire(0, {})
    assert not state.owns(partition.shard)
