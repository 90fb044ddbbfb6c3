"""Planted bugs in the transaction coordinator and the participants, which the simulation must detect."""

from __future__ import annotations

from functools import partial
from typing import Any

from msgspec.structs import replace

from rayqueue.common.config.names import GROUPS_TOPIC, TRANSACTION_STATE_TOPIC
from rayqueue.common.format.log.transactions import AbortedTransactions
from rayqueue.common.protocol.transactions import EndTransactionRequest, Marker
from rayqueue.server.groups import offsets
from rayqueue.server.replication import durability
from rayqueue.server.replication.producer_state import ProducerStateManager
from rayqueue.server.replication.transaction_index import TransactionIndex, TransactionSnapshot
from rayqueue.server.transactions.coordinator import TransactionCoordinatorShard
from tests.simulation.framework import Mutants

_end = TransactionCoordinatorShard._end
_decide_as_requested = TransactionCoordinatorShard._decide_as_requested
_resolve_pending = offsets.resolve_pending
_snapshot = TransactionIndex.snapshot
_must_flush = durability.must_flush


def flush_all_but(unflushed: str, topic: str, *arguments: Any) -> bool:
    return topic != unflushed and _must_flush(topic, *arguments)


def end_with_any_epoch(shard: TransactionCoordinatorShard, request: EndTransactionRequest, new_id: int | None) -> Any:
    transaction = shard.transactions[request.transactional_id]
    if transaction.previous is None and transaction.producer.producer_id == request.producer.producer_id:
        request = replace(request, producer=transaction.producer)
    return _end(shard, request, new_id)


def commit_all_writers(shard: TransactionCoordinatorShard, request: EndTransactionRequest, new_id: int | None) -> None:
    writers = list(shard.participants.get(request.transactional_id, ()))
    _decide_as_requested(shard, replace(request, committed_writers=writers), new_id)


def commit_aborted_offsets(group: Any, marker: Marker) -> Any:
    return _resolve_pending(group, replace(marker, is_commit=True))


def snapshot_without_aborted(index: TransactionIndex, end_offset: int) -> TransactionSnapshot:
    return replace(_snapshot(index, end_offset), aborted=[])


def mask_nothing(aborted: AbortedTransactions, entries: Any) -> Any:
    return entries["record_count"] < 0


MUTANTS: Mutants = {
    "open transactions are readable": (TransactionIndex, "advance", lambda index, high_watermark: high_watermark),
    "a snapshot lacks the aborted transactions": (TransactionIndex, "snapshot", snapshot_without_aborted),
    "the cleaner keeps aborted records": (AbortedTransactions, "mask", mask_nothing),
    "a repeated marker is appended": (ProducerStateManager, "find_marker", lambda *_: None),
    "aborted offsets are committed": (offsets, "resolve_pending", commit_aborted_offsets),
    "failed writers are committed": (TransactionCoordinatorShard, "_decide_as_requested", commit_all_writers),
    "a commit with an old epoch succeeds": (TransactionCoordinatorShard, "_end", end_with_any_epoch),
    "the transaction log is not flushed": (durability, "must_flush", partial(flush_all_but, TRANSACTION_STATE_TOPIC)),
    "the offsets log is not flushed": (durability, "must_flush", partial(flush_all_but, GROUPS_TOPIC)),
}
