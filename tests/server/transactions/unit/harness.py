"""Drives a transaction coordinator for tests."""

from __future__ import annotations

from itertools import count
from typing import Any

from msgspec.structs import replace

from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.common.protocol.transactions import (
    AddToTransactionRequest,
    EndTransactionRequest,
    InitTransactionsRequest,
    ListTransactionsRequest,
    Marker,
    ProducerIdAndEpoch,
    TransactionRequest,
    TransactionState,
)
from rayqueue.server.coordinator_runtime.records import RUNTIME_KEYS
from rayqueue.server.transactions.coordinator import (
    MarkersWritten,
    TransactionCoordinatorConfig,
    TransactionCoordinatorShard,
    WithProducerId,
    WriteMarkers,
    needs_producer_id,
)
from rayqueue.server.transactions.records import CODEC, ParticipantsKey, TransactionKey
from tests.support.shard_driver import ShardDriver, compact

TIMEOUT_MS, EXPIRATION_MS, CHECK_INTERVAL_MS = 10_000, 100_000, 5_000
CONFIG = TransactionCoordinatorConfig(2 * EXPIRATION_MS, EXPIRATION_MS, CHECK_INTERVAL_MS)
PARTITION = GroupPartition(b"topic".ljust(16, b"."), 0)


class Coordinator(ShardDriver[TransactionCoordinatorShard]):
    """A loaded shard. The markers that it sends stay in `unwritten` until the test calls `write_markers`."""

    def __init__(self) -> None:
        super().__init__(TransactionCoordinatorShard(CONFIG))
        self.unwritten: list[WriteMarkers] = []
        self._producer_ids = count(1)
        self.load()

    def perform(self, effect: object) -> None:
        if isinstance(effect, WriteMarkers):
            self.unwritten.append(effect)

    def check_log(self) -> None:
        state: dict[Any, Any] = {TransactionKey(name): one for name, one in self.machine.transactions.items()}
        for name, producers in self.machine.participants.items():
            state |= {ParticipantsKey(name, producer_id): one for producer_id, one in producers.items()}
        assert self.stored() == state

    def stored(self) -> dict[Any, Any]:
        """Returns the records that compaction would keep forever."""
        live = [(key, value) for key, value in compact(self.log) if value is not None and key not in RUNTIME_KEYS]
        return dict(CODEC.decode(key, value) for key, value in live)

    def send(self, message: Any, stream: int = 0) -> int:
        if needs_producer_id(message):
            message = WithProducerId(message, next(self._producer_ids))
        return super().send(message, stream)

    def fail_over(self) -> None:
        """Replaces the shard by one that loads the compacted log. The unwritten markers are lost."""
        self.machine, self.log, self.unwritten = TransactionCoordinatorShard(CONFIG), compact(self.log), []
        self.load()

    def write_markers(self) -> list[Marker]:
        """Confirms the unwritten markers, and returns them."""
        effects, self.unwritten, written = self.unwritten, [], []
        for effect in effects:
            markers = [pending.marker for pending in effect.markers]
            self.step(MarkersWritten(effect.transactional_id, markers))
            written += markers
        return written

    def initialize(self, name: str = "t", timeout_ms: int = TIMEOUT_MS, **fields: Any) -> ProducerIdAndEpoch:
        return self.call(InitTransactionsRequest(name, timeout_ms, **fields))

    def add_partition(self, producer: ProducerIdAndEpoch, name: str = "t") -> int:
        """Returns the number of the transaction."""
        return self.call(AddToTransactionRequest(name, producer, [PARTITION])).transaction_number

    def end(self, producer: ProducerIdAndEpoch, is_commit: bool, name: str = "t") -> ProducerIdAndEpoch:
        return self.call(EndTransactionRequest(name, producer, is_commit))

    def state(self) -> TransactionState:
        return self.call(TransactionRequest("t")).state

    def names(self) -> list[str]:
        return [one.transactional_id for one in self.call(ListTransactionsRequest(0)).transactions]


def with_open_transaction(epoch: int = 0) -> tuple[Coordinator, ProducerIdAndEpoch]:
    """Returns a coordinator in which the producer 1 of the id "t" has opened the transaction 1."""
    coordinator, producer = Coordinator(), ProducerIdAndEpoch(1, epoch)
    coordinator.initialize()
    metadata = replace(coordinator.stored()[TransactionKey("t")], producer=producer)
    coordinator.log.append(CODEC.encode((TransactionKey("t"), metadata)))
    coordinator.fail_over()
    coordinator.add_partition(producer)
    return coordinator, producer
