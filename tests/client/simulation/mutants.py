"""Planted bugs in the consumer, which its model test must detect."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

from rayqueue.client.consumer.fetch_buffer import FetchBuffer
from rayqueue.client.consumer.fetcher import Fetcher
from rayqueue.client.consumer.subscription_state import TopicPartitionState
from tests.simulation.framework import Mutants

_add_aborted = FetchBuffer.add_aborted
_seek = Fetcher.seek


def forget_aborts_behind_the_position(buffer: FetchBuffer, transactions: Any, log_start: int) -> None:
    with patch.object(buffer, "aborted_start", buffer.aborted_start):
        _add_aborted(buffer, transactions, max(log_start, buffer.next_offset))


def seek_without_the_log_start(fetcher: Fetcher, state: TopicPartitionState, *arguments: Any) -> None:
    with patch.object(state, "log_start", -1):
        _seek(fetcher, state, *arguments)


MUTANTS: Mutants = {
    "a forgotten abort": (FetchBuffer, "add_aborted", forget_aborts_behind_the_position),
    "a seek ignores the log's start": (Fetcher, "seek", seek_without_the_log_start),
}
