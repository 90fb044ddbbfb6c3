"""The Kafka APIs of a transaction coordinator, in both versions of the protocol (KIP-98, KIP-360, KIP-664, KIP-890).

`rayqueue.common.protocol.transactions` describes the protocol, and `local_coordinator` how the requests reach the
coordinator. The other APIs of a transaction are in `produce` and `group_apis`.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from rayqueue.common.config.names import GROUPS_TOPIC, INTERNAL_TOPICS
from rayqueue.common.protocol import transactions as rpc
from rayqueue.common.protocol.api import Api, Response
from rayqueue.common.protocol.groups import GroupPartition, shard_of
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import ErrorCode, error_code
from rayqueue.common.protocol.kafka.codec import Message
from rayqueue.common.protocol.transactions import ProducerIdAndEpoch, TransactionListing, TransactionState
from rayqueue.errors import (
    InvalidRecord,
    ProducerFenced,
    ProtocolError,
    RayQueueError,
    TopicAuthorizationFailed,
    UnknownTopicOrPartition,
)
from rayqueue.server.cluster.cluster_service import ClusterService
from rayqueue.server.groups.group import check_id
from rayqueue.server.groups.records import by_topic
from rayqueue.server.kafka.local_coordinator import LocalCoordinator
from rayqueue.server.kafka.server import KafkaRequest, KafkaServer
from rayqueue.server.kafka.topic_matcher import TopicMatcher
from rayqueue.server.network.scheduler import in_steps, map_in_steps

NO_PRODUCER = ProducerIdAndEpoch(-1, -1)

# The first versions with these features.
INIT_REPORTS_FENCED = 4  # KIP-588. Earlier versions report INVALID_PRODUCER_EPOCH, which is `ProducerFenced.code`.
REPORTS_FENCED = 2  # The same for AddPartitionsToTxn, AddOffsetsToTxn and EndTxn.
END_BUMPS_EPOCH = 5  # KIP-890

# A client may filter by the last two states, which only Kafka's coordinator has.
KAFKA_STATES = {*(state.value for state in TransactionState), "Dead", "PrepareEpochFence"}


class TransactionApis:
    """The handlers. They report a `RayQueueError` with Kafka's error code."""

    def __init__(self, server: KafkaServer, cluster: ClusterService, coordinator: LocalCoordinator) -> None:
        self._loader = server.actor.metadata
        self._cluster = cluster
        self._coordinator = coordinator
        self._matcher = TopicMatcher()
        server.register(apis.INIT_PRODUCER_ID, partial(_or_error, self._init_producer_id, INIT_REPORTS_FENCED))
        server.register(apis.ADD_PARTITIONS_TO_TXN, self._add_partitions)
        server.register(apis.ADD_OFFSETS_TO_TXN, partial(_or_error, self._add_offsets, REPORTS_FENCED))
        server.register(apis.END_TXN, partial(_or_error, self._end_transaction, REPORTS_FENCED))
        server.register(apis.LIST_TRANSACTIONS, self._list_transactions, large_response=True)
        server.register(apis.DESCRIBE_TRANSACTIONS, self._describe_transactions, large_response=True)

    async def _call(self, api: Api[Any, Response], request: Any) -> Response:
        if not request.transactional_id:
            raise ProtocolError("The transactional id is empty.")
        return await self._coordinator.call_for(request.transactional_id, api, request)

    # Producers

    async def _init_producer_id(self, request: KafkaRequest) -> Message:
        body = request.body
        current = _producer_of(body) if "producer_id" in body else NO_PRODUCER
        if (current.producer_id == NO_PRODUCER.producer_id) != (current.producer_epoch == NO_PRODUCER.producer_epoch):
            raise ProtocolError("A producer must send both its id and its epoch, or neither.")
        if body["transactional_id"] is not None:
            init = rpc.InitTransactionsRequest(
                body["transactional_id"], body["transaction_timeout"], None if current == NO_PRODUCER else current
            )
            return _producer_fields(await self._call(rpc.INIT_TRANSACTIONS, init))
        try:
            return _producer_fields(ProducerIdAndEpoch(await self._cluster.new_producer_id(), 0))
        except RayQueueError:  # No coordinator is active, and this error makes the client ask again.
            return {"error_code": ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, **_producer_fields(NO_PRODUCER)}

    async def _add_partitions(self, request: KafkaRequest) -> Message:
        """Adds all partitions of a request or none."""
        body = request.body
        state = self._loader.state
        codes = {
            (topic["name"], number): self._check_partition(topic["name"], number)
            for topic in body["v3_and_below_topics"]
            for number in topic["partitions"]
        }
        common_code: int = ErrorCode.OPERATION_NOT_ATTEMPTED
        if not any(codes.values()):
            addition = rpc.AddToTransactionRequest(
                body["v3_and_below_transactional_id"],
                ProducerIdAndEpoch(body["v3_and_below_producer_id"], body["v3_and_below_producer_epoch"]),
                [GroupPartition(state.topics[name].topic_id, number) for name, number in codes],
                metadata_index=self._loader.index,
            )
            try:
                await self._call(rpc.ADD_TO_TRANSACTION, addition)
                common_code = 0
            except RayQueueError as error:
                common_code = _reject(request, error, REPORTS_FENCED)
        results: dict[str, list[Message]] = {}
        for (name, number), code in codes.items():
            result = {"partition_index": number, "partition_error_code": code or common_code}
            results.setdefault(name, []).append(result)
        topics = [{"name": name, "results_by_partition": entries} for name, entries in results.items()]
        return {"results_by_topic_v3_and_below": topics}

    def _check_partition(self, name: str, number: int) -> int:
        """Returns the error code for a partition that must not receive the marker of a transaction, or else 0."""
        state = self._loader.state
        if name in INTERNAL_TOPICS:
            return TopicAuthorizationFailed.code
        topic = state.topics.get(name)
        if topic is None or not 0 <= number < len(topic.partitions):
            return UnknownTopicOrPartition.code
        return InvalidRecord.code if state.is_queue(name) else 0

    async def _add_offsets(self, request: KafkaRequest) -> Message:
        body = request.body
        check_id("group id", body["group_id"])
        addition = rpc.AddToTransactionRequest(body["transactional_id"], _producer_of(body), groups=[body["group_id"]])
        await self._call(rpc.ADD_TO_TRANSACTION, addition)
        return {}

    async def _end_transaction(self, request: KafkaRequest) -> Message:
        body = request.body
        end = rpc.EndTransactionRequest(
            body["transactional_id"], _producer_of(body), body["committed"], request.version >= END_BUMPS_EPOCH
        )
        return _producer_fields(await self._call(rpc.END_TRANSACTION, end))

    # Administration

    async def _list_transactions(self, request: KafkaRequest) -> Message:
        body = request.body
        states = set(body["state_filters"])
        min_duration_ms = body.get("duration_filter", -1)

        async def list_shard(shard: int) -> rpc.ListTransactionsResponse:
            listing = rpc.ListTransactionsRequest(shard, body["producer_id_filters"])
            return await self._coordinator.call_shard(shard, rpc.LIST_TRANSACTIONS, listing)

        def is_wanted(listing: TransactionListing) -> bool:
            is_old_enough = min_duration_ms < 0 or 0 <= listing.started_ms < time.time() * 1000 - min_duration_ms
            return is_old_enough and (not states or listing.state.value in states)

        try:
            responses = await map_in_steps(list_shard, self._coordinator.led_shards())
            found = [one for response in responses async for one in in_steps(response.transactions) if is_wanted(one)]
            if pattern := body.get("transactional_id_pattern"):
                matches = set(await self._matcher.match(pattern, [one.transactional_id for one in found]))
                found = [one for one in found if one.transactional_id in matches]
        except RayQueueError as error:  # Clients retry this API only after the error of a coordinator that is starting.
            return {"error_code": ErrorCode.COORDINATOR_LOAD_IN_PROGRESS if error.retriable else error_code(error.code)}
        return {
            "unknown_state_filters": sorted(states - KAFKA_STATES),
            "transaction_states": [_listing_fields(one) async for one in in_steps(found)],
        }

    async def _describe_transactions(self, request: KafkaRequest) -> Message:
        async def describe(transactional_id: str) -> Message:
            try:
                description = await self._call(rpc.DESCRIBE_TRANSACTION, rpc.TransactionRequest(transactional_id))
            except RayQueueError as error:
                return {"transactional_id": transactional_id, "error_code": error_code(error.code)}
            return {
                **_listing_fields(description),
                "producer_epoch": description.producer_epoch,
                "transaction_timeout": description.timeout_ms,
                "transaction_start_time": description.started_ms,
                "topics": self._topics_of(description),
            }

        return {"transaction_states": await map_in_steps(describe, dict.fromkeys(request.body["transactional_ids"]))}

    def _topics_of(self, description: rpc.DescribeTransactionResponse) -> list[Message]:
        """Lists the partitions of a transaction. As in Kafka, a group appears as its partition of the offsets topic."""
        state = self._loader.state
        topics = [
            {"topic": state.topics_by_id[topic_id].name, "partitions": numbers}
            for topic_id, numbers in by_topic(description.partitions).items()
            if topic_id in state.topics_by_id
        ]
        if description.groups and (offsets := state.topics.get(GROUPS_TOPIC)) is not None:
            shards = {shard_of(group_id, len(offsets.partitions)) for group_id in description.groups}
            topics.append({"topic": GROUPS_TOPIC, "partitions": sorted(shards)})
        return topics


def _producer_of(body: Message) -> ProducerIdAndEpoch:
    return ProducerIdAndEpoch(body["producer_id"], body["producer_epoch"])


def _producer_fields(producer: ProducerIdAndEpoch) -> Message:
    return {"producer_id": producer.producer_id, "producer_epoch": producer.producer_epoch}


def _listing_fields(transaction: TransactionListing | rpc.DescribeTransactionResponse) -> Message:
    return {
        "transactional_id": transaction.transactional_id,
        "producer_id": transaction.producer_id,
        "transaction_state": transaction.state.value,
    }


def _reject(request: KafkaRequest, error: RayQueueError, first_fenced_version: int) -> int:
    """Counts the rejection of a producer's request, and returns the error code for the version of the request."""
    request.connection.count_rejection("", error)
    if isinstance(error, ProducerFenced) and request.version >= first_fenced_version:
        return ErrorCode.PRODUCER_FENCED
    return error_code(error.code)


async def _or_error(
    handler: Callable[[KafkaRequest], Awaitable[Message]], first_fenced_version: int, request: KafkaRequest
) -> Message:
    """Returns the handler's message, or one that reports its error."""
    try:
        return await handler(request)
    except RayQueueError as error:
        return {"error_code": _reject(request, error, first_fenced_version), **_producer_fields(NO_PRODUCER)}
