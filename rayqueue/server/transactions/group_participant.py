"""The open transactions of a group coordinator, as `hanging.Participant` describes them."""

from __future__ import annotations

from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.common.protocol.transactions import (
    Marker,
    OpenTransaction,
    WriteGroupMarkerRequest,
)
from rayqueue.server.coordinator_runtime.runtime import CoordinatorRuntime
from rayqueue.server.groups.coordinator import GroupCoordinatorShard


class GroupTransactions:
    """The transactions with pending offsets in the shards that a group coordinator has loaded."""

    def __init__(self, runtime: CoordinatorRuntime[GroupCoordinatorShard]) -> None:
        self._runtime = runtime

    def open_transactions(self, only_oldest: bool) -> list[OpenTransaction]:
        found: dict[tuple[str, int, int], OpenTransaction] = {}
        for number, shard in enumerate(self._runtime.shards):
            if not shard.machine.is_loaded:
                continue
            for group in shard.machine.state.groups.values():
                for key, pending in group.pending_offsets.items():
                    found[key.group_id, key.producer_id, pending.transaction_number] = OpenTransaction(
                        partition=GroupPartition(self._runtime.topic_id, number),
                        leader_epoch=shard.machine.epoch,
                        group_id=key.group_id,
                        producer_id=key.producer_id,
                        producer_epoch=-1,
                        first_offset=-1,
                        number=pending.transaction_number,
                        transactional_id="",
                        written_ms=pending.offset.commit_ms,
                    )
        return list(found.values())

    def is_open(self, transaction: OpenTransaction) -> bool:
        assert transaction.group_id is not None
        machine = self._runtime.shard_for(transaction.group_id).machine
        if not machine.is_loaded or machine.epoch != transaction.leader_epoch:
            return False
        return any(
            key.producer_id == transaction.producer_id and pending.transaction_number == transaction.number
            for key, pending in machine.state.group_or_empty(transaction.group_id).pending_offsets.items()
        )

    async def abort(self, transactions: list[OpenTransaction]) -> list[OpenTransaction]:
        still_open = list(filter(self.is_open, transactions))
        for transaction in still_open:
            assert transaction.group_id is not None
            marker = Marker(transaction.producer_id, transaction.producer_epoch, transaction.number, is_commit=False)
            request = WriteGroupMarkerRequest(transaction.group_id, marker)
            await self._runtime.shard_for(transaction.group_id).call(request)
        return still_open
