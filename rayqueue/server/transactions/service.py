"""Runs the transaction coordinator's shards in a process, and performs their effects."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.names import TRANSACTION_STATE_TOPIC
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.tiering import PrepareShutdownRequest, PrepareShutdownResponse
from rayqueue.common.protocol.transactions import (
    AddToTransactionRequest,
    CheckTransactionsRequest,
    ListTransactionsRequest,
    TransactionRequest,
    TransactionState,
)
from rayqueue.errors import GroupCoordinatorNotAvailable, NotGroupCoordinator
from rayqueue.server.coordinator_runtime.runtime import SYSTEM_SOURCES, CoordinatorRuntime, Host, Sources
from rayqueue.server.transactions.coordinator import (
    AbortTransaction,
    TransactionCoordinatorConfig,
    TransactionCoordinatorShard,
    WithProducerId,
    WriteMarkers,
    needs_producer_id,
)
from rayqueue.server.transactions.markers import MarkerSender


class TransactionService:
    """Serves the transactional ids of the shards that the local broker leads.

    Args:
        host: The process.
        markers: Writes the markers.
        new_producer_id: Returns an id that no producer has.
        sources: The clocks and the attempt ids.

    Attributes:
        runtime: The shards.
    """

    def __init__(
        self,
        host: Host,
        markers: MarkerSender,
        new_producer_id: Callable[[], Awaitable[int]],
        sources: Sources = SYSTEM_SOURCES,
    ) -> None:
        self.runtime = CoordinatorRuntime(host, TRANSACTION_STATE_TOPIC, self._new_shard, self._write_markers, sources)
        self._host = host
        self._markers = markers
        self._new_producer_id = new_producer_id
        self._config = TransactionCoordinatorConfig()
        self._state = ClusterState()
        self._shutdown_until_s = 0.0

    def on_metadata(self, state: ClusterState, settings: BrokerConfig) -> None:
        """Adopts the leaders of the shards, and the cluster's settings."""
        self._state = state
        expiration_ms = settings.transactional_id_expiration_ms
        check_interval_ms = min(expiration_ms, TransactionCoordinatorConfig.expiration_check_interval_ms)
        config = TransactionCoordinatorConfig(settings.transaction_max_timeout_ms, expiration_ms, check_interval_ms)
        if config != self._config:
            self._config = config
            for shard in self.runtime.shards:
                shard.step(config)
        self.runtime.on_metadata(state)

    def _new_shard(self) -> TransactionCoordinatorShard:
        return TransactionCoordinatorShard(self._config)

    async def handle(self, request: Any) -> Any:
        """Returns the response to a request of `protocol.transactions` that names a transactional id."""
        shard = self.runtime.shard_for(request.transactional_id)
        if isinstance(request, AddToTransactionRequest) and self._host.loop.time() < self._shutdown_until_s:
            self._check_may_add(request, shard.machine)
        if needs_producer_id(request):
            request = WithProducerId(request, await self._new_producer_id())
        return await shard.call(request)

    async def abort(self, request: TransactionRequest) -> Any:
        """Aborts a transaction for an operator."""
        return await self.handle(AbortTransaction(request.transactional_id))

    async def query_shard(self, request: ListTransactionsRequest | CheckTransactionsRequest) -> Any:
        """Returns the response to a request that names a shard."""
        if not 0 <= request.shard < len(self.runtime.shards):
            raise NotGroupCoordinator(f"This coordinator does not know {TRANSACTION_STATE_TOPIC}-{request.shard}.")
        return await self.runtime.shards[request.shard].call(request)

    async def prepare_shutdown(self, request: PrepareShutdownRequest) -> PrepareShutdownResponse:
        """Keeps further transactions away from tiered topics, and returns those that can still write to one.

        Raises:
            GroupCoordinatorNotAvailable: A shard is still being loaded, so its transactions are unknown.
        """
        self._shutdown_until_s = self._host.loop.time() + request.duration_ms / 1000
        topic = self._state.topics.get(TRANSACTION_STATE_TOPIC)
        transactions = {}
        for partition in topic.partitions if topic else ():
            if partition.leader != self._host.broker_id:
                continue
            machine = self.runtime.shards[partition.partition].machine
            if not machine.is_loaded:
                raise GroupCoordinatorNotAvailable(f"{TRANSACTION_STATE_TOPIC}-{partition.partition} is being loaded.")
            for transactional_id in machine.participants:
                transactions.update(dict.fromkeys(self._tiered_topics(machine, transactional_id), transactional_id))
        return PrepareShutdownResponse(transactions=transactions)

    def _check_may_add(self, request: AddToTransactionRequest, machine: TransactionCoordinatorShard) -> None:
        """During a shutdown, only an ongoing transaction that has written to a tiered topic may write to one."""
        tiered = self._state.remote_logs
        name = request.transactional_id
        if not any(partition.topic_id in tiered for partition in request.partitions):
            return
        if not self._tiered_topics(machine, name) or machine.transactions[name].state is not TransactionState.ONGOING:
            raise GroupCoordinatorNotAvailable("No transaction can start, because the cluster is stopping.")

    def _tiered_topics(self, machine: TransactionCoordinatorShard, transactional_id: str) -> set[bytes]:
        topic_ids: set[bytes] = set()
        for participants in machine.participants.get(transactional_id, {}).values():
            topic_ids.update(partition.topic_id for partition in participants.partitions)
        return topic_ids & self._state.remote_logs.keys()

    def _write_markers(self, effect: WriteMarkers) -> None:
        shard = self.runtime.shard_for(effect.transactional_id)
        owner = shard.machine.owner  # The next load of the shard has another one, and writes the markers again.
        self._host.spawn(self._markers.write(effect, shard.step, lambda: shard.machine.owner is owner))
