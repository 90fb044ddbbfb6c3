"""Finds the open transactions of a process for which no coordinator will write a marker (KIP-664).

A participant accepts a transaction only after its coordinator has stored the participant. The coordinator forgets it
only after the marker has been committed, and responds only from committed state. So a transaction is hanging if it was
open both before and after its coordinator responded that it does not know it. This needs no timeout.

A deposed leader can lack a committed marker. The readers of a result therefore compare its leader epoch with their own
metadata. Such a leader cannot commit an abort either.

A hanging transaction may have been committed in other partitions, so only an operator ends it.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Hashable
from typing import Protocol

from msgspec.structs import replace

from rayqueue.common.config.names import TRANSACTION_STATE_TOPIC
from rayqueue.common.protocol.api import MAX_SHORT_LIST, Empty
from rayqueue.common.protocol.groups import shard_of
from rayqueue.common.protocol.transactions import (
    CHECK_TRANSACTIONS,
    AbortHangingRequest,
    CheckedTransaction,
    CheckTransactionsRequest,
    HangingTransactions,
    OpenTransaction,
)
from rayqueue.errors import ProtocolError, RayQueueError
from rayqueue.server.cluster.shard_client import CoordinatorCaller
from rayqueue.server.network.scheduler import map_in_steps
from rayqueue.server.transactions.markers import Metadata

log = logging.getLogger(__name__)

# A transaction is checked only if it is open at two consecutive scans, so a short one costs no request.
SCAN_INTERVAL_S = 2.0


class Participant(Protocol):
    """The partitions that a process leads, or the groups that it coordinates."""

    def open_transactions(self, only_oldest: bool) -> list[OpenTransaction]:
        """Returns the transactions without a marker. `only_oldest` allows omitting those behind another one."""

    def is_open(self, transaction: OpenTransaction) -> bool:
        """Returns whether a transaction still lacks its marker, in the same leader epoch."""

    async def abort(self, transactions: list[OpenTransaction]) -> list[OpenTransaction]:
        """Commits an abort marker for each of the transactions that is still open, and returns those."""


class HangingTransactionDetector:
    """Finds and aborts the hanging transactions of one process.

    Args:
        participant: The open transactions.
        metadata: The process's metadata.
        coordinators: Reaches the transaction coordinators.

    Attributes:
        reported: The first hanging transactions as of the last scan, for the status. Any thread may read it.
    """

    def __init__(self, participant: Participant, metadata: Metadata, coordinators: CoordinatorCaller) -> None:
        self.participant = participant
        self.reported: list[OpenTransaction] = []
        self._metadata = metadata
        self._coordinators = coordinators
        self._hanging: dict[Hashable, OpenTransaction] = {}

    async def run(self) -> None:
        """Scans for hanging transactions until it is cancelled."""
        previous: set[Hashable] = set()
        while True:
            await asyncio.sleep(SCAN_INTERVAL_S)
            self._forget_ended()
            oldest = {_key(transaction): transaction for transaction in self.participant.open_transactions(True)}
            lasting = [oldest[key] for key in oldest if key in previous and key not in self._hanging]
            previous = set(oldest)
            try:
                if lasting and await self._find_hanging(lasting):
                    await self._find_hanging(self.participant.open_transactions(False))
            except RayQueueError as error:  # The status reports a coordinator that stays unavailable.
                log.debug("Failed to check the open transactions: %s", error)

    async def list_hanging(self, _: Empty) -> HangingTransactions:
        """Checks all open transactions now, and returns the hanging ones."""
        return HangingTransactions(await self._find_hanging(self.participant.open_transactions(False)))

    async def abort_hanging(self, request: AbortHangingRequest) -> HangingTransactions:
        """Aborts the hanging transactions that a request selects, and returns them."""
        if not request.transactional_id and request.partition is None and request.group_id is None:
            raise ProtocolError("The request must name a transactional id, a partition or a group.")
        selected = []
        for transaction in await self._find_hanging(self.participant.open_transactions(False)):
            if (
                request.transactional_id in (None, transaction.transactional_id)
                and request.partition in (None, transaction.partition)
                and request.group_id in (None, transaction.group_id)
            ):
                selected.append(transaction)
        aborted = await self.participant.abort(selected)
        self._forget_ended()
        return HangingTransactions(aborted)

    async def check(self, transactions: list[OpenTransaction]) -> list[CheckedTransaction]:
        """Returns what the coordinators know about each transaction. One without an id goes to every shard.

        Raises:
            RayQueueError: A coordinator is unavailable.
        """
        topic = self._metadata.state.topics.get(TRANSACTION_STATE_TOPIC)
        shard_count = len(topic.partitions) if topic else 0
        positions_by_shard: defaultdict[int, list[int]] = defaultdict(list)
        for position, transaction in enumerate(transactions):
            name = transaction.transactional_id
            for shard in [shard_of(name, shard_count)] if name and shard_count else range(shard_count):
                positions_by_shard[shard].append(position)
        results = [CheckedTransaction(transaction.transactional_id, None) for transaction in transactions]

        async def ask(shard: int) -> None:
            for start in range(0, len(positions_by_shard[shard]), MAX_SHORT_LIST):
                positions = positions_by_shard[shard][start : start + MAX_SHORT_LIST]
                request = CheckTransactionsRequest(shard, [transactions[position] for position in positions])
                response = await self._coordinators.call_shard(shard, CHECK_TRANSACTIONS, request)
                for position, result in zip(positions, response.results, strict=True):
                    if result.transactional_id and results[position].state is None:
                        results[position] = result

        await map_in_steps(ask, list(positions_by_shard))
        return results

    async def _find_hanging(self, transactions: list[OpenTransaction]) -> list[OpenTransaction]:
        """Returns those of some open transactions that are hanging, and adds them to the status."""
        found = []
        for transaction, checked in zip(transactions, await self.check(transactions), strict=True):
            key = _key(transaction)
            if checked.state is not None or not self.participant.is_open(transaction):
                self._hanging.pop(key, None)
                continue
            # A coordinator remembers the former producer id of a transactional id only until its next failover.
            name = checked.transactional_id or self._hanging.get(key, transaction).transactional_id
            self._hanging[key] = replace(transaction, transactional_id=name)
            found.append(self._hanging[key])
        self._forget_ended()
        return found

    def _forget_ended(self) -> None:
        self._hanging = {key: value for key, value in self._hanging.items() if self.participant.is_open(value)}
        self.reported = list(self._hanging.values())[:MAX_SHORT_LIST]


def _key(transaction: OpenTransaction) -> Hashable:
    """Returns the part of a transaction that does not change while it is open."""
    return replace(transaction, transactional_id="", written_ms=0)
