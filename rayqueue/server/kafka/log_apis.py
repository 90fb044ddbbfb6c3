"""The Kafka APIs that look up offsets, delete records and describe the logs of a replica actor."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from rayqueue.common.config.names import INTERNAL_TOPICS
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import ErrorCode, error_code
from rayqueue.common.protocol.kafka.codec import Message
from rayqueue.errors import RayQueueError, UnsupportedVersion
from rayqueue.server.kafka.partitions import LocalPartitions, isolation_of, topic_key
from rayqueue.server.kafka.server import KafkaRequest, KafkaServer
from rayqueue.server.network.scheduler import in_steps, map_in_steps
from rayqueue.server.replication.apis import DELETE_RECORDS_TIMEOUT_S
from rayqueue.server.replication.log_queries import offset_for_timestamp, offset_of_largest_timestamp
from rayqueue.server.replication.partition import FetchIsolation, Partition
from rayqueue.server.replication.partition_state import NO_EPOCH

# The special timestamps of ListOffsets. A Kafka client therefore cannot search for a time before 1970.
LATEST_TIMESTAMP = -1
EARLIEST_TIMESTAMP = -2
MAX_TIMESTAMP = -3  # Asks for the record with the largest timestamp (KIP-734).
ALL_RECORDS = -1

# Receives a partition that this process leads and its entry in the request, and returns the fields of its response.
Query = Callable[[Partition, Message], Awaitable[Message]]


class LogApis:
    """Handles these requests for one replica actor."""

    def __init__(self, server: KafkaServer, partitions: LocalPartitions) -> None:
        self._partitions = partitions
        self._directory = str(server.actor.options.directory)
        server.register(apis.LIST_OFFSETS, self._list_offsets)
        server.register(apis.OFFSET_FOR_LEADER_EPOCH, partial(self._for_each_partition, _offset_for_leader_epoch))
        server.register(apis.DELETE_RECORDS, self._delete_records)
        server.register(apis.DESCRIBE_LOG_DIRS, self._describe_log_dirs)

    async def _for_each_partition(self, query: Query, request: KafkaRequest) -> Message:
        """Runs a query for each partition. The error of one partition does not affect the others."""

        async def run(key: str | bytes, entry: Message) -> Message:
            name = "partition" if "partition" in entry else "partition_index"
            try:
                _, partition = self._partitions.leader(key, entry[name], entry.get("current_leader_epoch", NO_EPOCH))
                return {name: entry[name], **await query(partition, entry)}
            except RayQueueError as error:
                return {name: entry[name], "error_code": error_code(error.code), "low_watermark": -1}

        async for topic in in_steps(request.body["topics"]):
            topic["partitions"] = await map_in_steps(partial(run, topic_key(topic)), topic["partitions"])
        return {"topics": request.body["topics"]}

    def _list_offsets(self, request: KafkaRequest) -> Awaitable[Message]:
        return self._for_each_partition(partial(_list_offset, isolation_of(request.body)), request)

    def _delete_records(self, request: KafkaRequest) -> Awaitable[Message]:
        """Deletes records. As in Kafka, the request's timeout limits only the wait for the followers."""
        now_s = asyncio.get_running_loop().time()
        timeout_s = request.body["timeout"] / 1000
        deadline_s = now_s + DELETE_RECORDS_TIMEOUT_S
        followers_deadline_s = min(deadline_s, now_s + timeout_s) if timeout_s > 0 else None

        async def delete(partition: Partition, entry: Message) -> Message:
            if (
                partition.config.compacted
                and not partition.config.deleted
                and partition.topic.name not in INTERNAL_TOPICS
            ):
                return {"error_code": ErrorCode.POLICY_VIOLATION, "low_watermark": -1}
            offset = partition.high_watermark if entry["offset"] == ALL_RECORDS else entry["offset"]
            return {"low_watermark": await partition.delete_records(offset, deadline_s, followers_deadline_s)}

        return self._for_each_partition(delete, request)

    async def _describe_log_dirs(self, request: KafkaRequest) -> Message:
        topics = request.body["topics"]
        wanted = (
            None if topics is None else {(topic["topic"], index) for topic in topics for index in topic["partitions"]}
        )
        logs: dict[str, list[Message]] = {}
        async for partition in in_steps(self._partitions.manager.partitions.values()):
            name = partition.topic.name
            log = partition.log
            if log is not None and (wanted is None or (name, partition.index) in wanted):
                logs.setdefault(name, []).append(
                    {"partition_index": partition.index, "partition_size": log.stored_bytes}
                )
        described = [{"name": name, "partitions": partitions} for name, partitions in logs.items()]
        return {"results": [{"log_dir": self._directory, "topics": described}]}


async def _list_offset(isolation: FetchIsolation, partition: Partition, entry: Message) -> Message:
    partition.leader_log()
    end = partition.read_bounds(isolation).limit
    timestamp = entry["timestamp"]
    found: tuple[int, int] | None
    if timestamp == LATEST_TIMESTAMP:
        return {"offset": end, "leader_epoch": partition.leader_epoch}
    if timestamp == EARLIEST_TIMESTAMP:
        found = partition.log_start_offset, -1
    elif timestamp == MAX_TIMESTAMP:
        found = await offset_of_largest_timestamp(partition, end)
    elif timestamp >= 0:
        found = await offset_for_timestamp(partition, timestamp, end)
    else:
        raise UnsupportedVersion(f"The special timestamp {timestamp} is not supported.")
    if found is None:
        return {}
    return {"offset": found[0], "timestamp": found[1], "leader_epoch": partition.epoch_of(found[0])}


async def _offset_for_leader_epoch(partition: Partition, entry: Message) -> Message:
    """Returns where an epoch ends. A consumer that has read beyond that offset has seen truncated records (KIP-320)."""
    if not 0 <= entry["leader_epoch"] <= partition.leader_epoch:
        return {}
    epoch, end_offset = partition.end_of_epoch(entry["leader_epoch"])
    return {"leader_epoch": epoch, "end_offset": end_offset}
