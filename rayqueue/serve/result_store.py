"""Stores the status and the result of each task in two topics, from which any process can look them up.

The *status topic* has one small record for each change of a status. The *result topic* has the results and the errors,
and is read only at the offsets that the status records name. The first final status of a task is the valid one. The
order of the status topic therefore decides between a cancellation and a result, and between two results. Only a
`FAILURE` can end again: resending the task appends a `PENDING` that names the result of that failure. A late or
repeated `PENDING` therefore has no effect on a later outcome.

The id of a task contains the offset of its first status record. A lookup reads from there to the task's final record,
or to the end of the topic. It reads in blocks, and caches a fixed number of them. For each complete block, the process
also remembers the few blocks in which its tasks began. Later lookups use that to skip the block, so a long backlog is
read only once.

Retention deletes the results, but not the statuses. A task can wait for any time, and its cancellation must last as
long. The workers therefore delete the statuses, as far as the progress of the queue allows.
"""

# Decision: The Serve adapter appends each change of a status to one topic, and the results to another. A task's id
#   contains the offset of its first status record. A lookup reads the status topic from there, with a cache of a fixed
#   size. The first final status is the valid one. The replicas delete the statuses behind the oldest unfinished task,
#   so that a cancellation lasts as long as its task.
# Reason: Any process can find a result without a server that looks up keys. Retention expires the results, and the
#   order of one partition decides between a cancellation and a result.
# Cost: A task takes four writes besides those of its queue. A process's first lookup reads the status records that were
#   written while the task was unfinished. For an expired id, those are all status records.
# Rejected: A table of all results in each process, because its memory and its start-up time grow with the retention.

from __future__ import annotations

import functools
import secrets
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from enum import StrEnum
from typing import Any, Concatenate, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.admin import AdminClient, find_topic
from rayqueue.client.consumer.message import Message
from rayqueue.common.config.clients import OUTAGE_TIMEOUT_MS, AdminConfig
from rayqueue.common.protocol.controller import MAX_QUEUE_ITEM_BYTES
from rayqueue.common.util.clock import wall_ms
from rayqueue.common.util.interrupts import InterruptSafeLock
from rayqueue.consumer import Consumer
from rayqueue.errors import ClusterRolledBack, RequestTimeout, TopicAlreadyExists, TopicAuthorizationFailed
from rayqueue.producer import Producer
from rayqueue.serve.messages import TaskId
from rayqueue.types import TopicPartition, Watermarks

DEFAULT_TTL_S = 24 * 3600.0
# Retention deletes whole segments, so a record outlives its time by at most one of this many parts.
SEGMENTS_PER_TTL = 10
MIN_EXPIRATION_INTERVAL_S = 0.1
MAX_EXPIRATION_INTERVAL_S = 60.0
BLOCK_RECORDS = 1_024
MAX_CACHED_BLOCKS = 512  # They take 25 MB.
POLL_TIMEOUT_S = 0.5

# `first_offset` is null in the first record of a task, and `result_offset` is null without a result.
STATUS_SCHEMA = pa.schema(
    {"first_offset": pa.int64(), "token": pa.int64(), "status": pa.string(), "result_offset": pa.int64()}
)
# In the error of a failed task, this header has the offset of the task itself in the result topic.
FAILED_TASK_HEADER = "serve.task.offset"
_NO_RESULT = -1
_CACHED_NUMBERS = ("offset", "timestamp", "first_offset", "token", "result_offset")
_CACHED_RECORD = np.dtype([*((name, np.int64) for name in _CACHED_NUMBERS), ("status", "S7")])
Block = npt.NDArray[np.void]


class TaskStatus(StrEnum):
    """The values of `TaskResult.status`. They are strings, and all but `UNKNOWN` have the same names in Celery.

    Attributes:
        PENDING: The task waits for its first attempt.
        STARTED: A replica has started an attempt. The status stays if that replica stops or dies.
        RETRY: An attempt has failed, and the result is its error.
        SUCCESS: The handler has returned the result.
        FAILURE: The task has no attempt left or cannot be processed. The result is its last error.
        REVOKED: The task was cancelled.
        UNKNOWN: No task has this id, or its status has expired.
    """

    PENDING = "PENDING"
    STARTED = "STARTED"
    RETRY = "RETRY"
    SUCCESS = "SUCCESS"
    FAILURE = "FAILURE"
    REVOKED = "REVOKED"
    UNKNOWN = "UNKNOWN"

    @property
    def is_final(self) -> bool:
        """Whether the status is `SUCCESS`, `FAILURE` or `REVOKED`, after which the task gets no further attempt."""
        return self in (TaskStatus.SUCCESS, TaskStatus.FAILURE, TaskStatus.REVOKED)


class TaskState(NamedTuple):
    """The result of a lookup. `created_at` is in seconds since the epoch, or None if the first record has expired."""

    status: TaskStatus = TaskStatus.UNKNOWN
    created_at: float | None = None
    result_offset: int = _NO_RESULT


def _across_rollbacks[**P, T](
    method: Callable[Concatenate[ResultStore, P], T],
) -> Callable[Concatenate[ResultStore, P], T]:
    """Repeats a method with new clients after a rollback. No argument may be the offset of a result."""

    @functools.wraps(method)
    def call(store: ResultStore, /, *args: P.args, **kwargs: P.kwargs) -> T:
        generation = store.generation
        try:
            return method(store, *args, **kwargs)
        except ClusterRolledBack:
            store.reconnect(generation)
            return method(store, *args, **kwargs)

    return call


class ResultStore:
    """The two topics of one queue. The constructor creates them. All methods are thread-safe.

    Args:
        queue_name: The name of the queue.
        ttl: The time for which a record is kept, in seconds. None keeps the setting of existing topics.
        admin: The client that creates the topics.
        settings: The client settings.
    """

    def __init__(self, queue_name: str, ttl: float | None, admin: AdminClient, settings: Mapping[str, Any]) -> None:
        self.status_topic = f"serve-status.{queue_name}"
        self.result_topic = f"serve-results.{queue_name}"
        _create_topic(admin, self.status_topic, ttl, STATUS_SCHEMA, has_retention=False)
        _create_topic(admin, self.result_topic, ttl, None, has_retention=True)
        self._queue_name = queue_name
        self._admin = admin
        self._settings = settings
        self._cache_lock = InterruptSafeLock(threading.Lock())
        self.generation = 0  # The number of times that the clients have been replaced.
        self._connect()

    def reconnect(self, generation: int) -> None:
        """Replaces the clients of a generation, unless another thread has done so."""
        with self._cache_lock:
            if self.generation == generation:
                self._connect()
                self.generation += 1

    def _connect(self) -> None:
        """Creates the clients and an empty cache. Earlier clients close when their last call has ended."""
        settings = self._settings
        # A task runs again after a write has failed. The status of its earlier run must not arrive after the outage.
        self._producer = Producer(
            settings, linger_ms=0, buffer_memory=2 * MAX_QUEUE_ITEM_BYTES, delivery_timeout_ms=OUTAGE_TIMEOUT_MS
        )
        self._statuses = _RangeReader(self.status_topic, 256 << 10, settings)
        self._results = _RangeReader(self.result_topic, 1 << 10, settings)
        self._blocks: OrderedDict[int, Block] = OrderedDict()  # By number. The most recently used block is last.
        self._first_blocks: dict[int, frozenset[int]] = {}  # For each complete block, where its tasks began.
        self._first_retained_block = 0

    # Writing

    @_across_rollbacks
    def create(self) -> tuple[TaskId, float]:
        """Stores a new pending task. Returns its id, and the time of its creation in seconds since the epoch."""
        token = secrets.randbits(63)
        record = {"token": token, "status": TaskStatus.PENDING.value}
        stored = self._producer.produce(self.status_topic, record).result()
        return TaskId(stored.offset, token), stored.timestamp / 1000

    @_across_rollbacks
    def write(self, task_id: TaskId, status: TaskStatus, result: bytes | None = None) -> None:
        """Stores a status with its result, and returns when both have been replicated.

        Raises:
            RecordTooLarge: The result exceeds 64 MiB.
        """
        self._write_status(task_id, status, _NO_RESULT if result is None else self._write_result(task_id, result))

    @_across_rollbacks
    def write_failure(self, task_id: TaskId, error: str, item: bytes) -> None:
        """Stores the status `FAILURE`, and keeps the task's item for `failed_items` as long as the error.

        Raises:
            RecordTooLarge: The item exceeds 64 MiB. Nothing was stored.
        """
        headers = {FAILED_TASK_HEADER: str(self._write_result(task_id, item))}
        self._write_status(task_id, TaskStatus.FAILURE, self._write_result(task_id, error.encode(), headers))

    def reopen(self, task_id: TaskId, state: TaskState) -> None:
        """Makes a task pending again if it still has `state`, and if that is a failure or is unknown."""
        if state.status in (TaskStatus.FAILURE, TaskStatus.UNKNOWN):
            self._write_status(task_id, TaskStatus.PENDING, state.result_offset)

    def _write_result(self, task_id: TaskId, result: bytes, headers: Mapping[str, str] | None = None) -> int:
        return self._producer.produce(self.result_topic, result, str(task_id), headers=headers).result().offset

    def _write_status(self, task_id: TaskId, status: TaskStatus, result_offset: int) -> None:
        record = {**task_id._asdict(), "status": status.value}
        if result_offset != _NO_RESULT:
            record["result_offset"] = result_offset
        self._producer.produce(self.status_topic, record).result()

    @_across_rollbacks
    def expire_statuses(self) -> float:
        """Deletes the statuses that were written at least the TTL before the oldest unfinished task was enqueued.

        Returns:
            The time after which to call this method again, in seconds.
        """
        now_ms = wall_ms()
        partition = TopicPartition(self.status_topic, 0)
        ttl_ms = int(self._admin.describe_topic_config(self.result_topic)["retention.ms"].value)
        if ttl_ms < 0:
            return MAX_EXPIRATION_INTERVAL_S
        queue = self._admin.describe_queue(self._queue_name)
        if queue.oldest_age_s is not None:
            enqueued_ms = now_ms - round(1000 * queue.oldest_age_s)
            if queue.delayed:  # That age omits the delayed tasks, but the log starts at or before the oldest of them.
                enqueued_ms = min(enqueued_ms, self._statuses.first_timestamp(self._queue_name) or 0)
            offset = self._statuses.offset_at(max(0, enqueued_ms - ttl_ms))
            if offset > self._statuses.watermarks().low:
                self._admin.delete_records({partition: offset})
        return min(max(ttl_ms / 1000 / SEGMENTS_PER_TTL, MIN_EXPIRATION_INTERVAL_S), MAX_EXPIRATION_INTERVAL_S)

    # Reading

    @_across_rollbacks
    def state(self, task_id: TaskId) -> TaskState:
        """Returns the state of a task. It reflects every write that had returned before this call."""
        state = TaskState()
        for record in self._records(task_id):
            status = TaskStatus(record["status"].decode())
            result_offset = int(record["result_offset"])
            has_failed = state.status is TaskStatus.FAILURE
            if record["offset"] == task_id.first_offset:
                state = TaskState(status, int(record["timestamp"]) / 1000)
            elif status is TaskStatus.PENDING:
                if state.status is TaskStatus.UNKNOWN or (has_failed and result_offset == state.result_offset):
                    state = TaskState(status, state.created_at)
            elif not has_failed:
                state = TaskState(status, state.created_at, result_offset)
                if status in (TaskStatus.SUCCESS, TaskStatus.REVOKED):
                    break
        return state

    @_across_rollbacks
    def state_with_result(self, task_id: TaskId) -> tuple[TaskState, bytes | None]:
        """Returns the state of a task and its result, which is None if the status has none."""
        state = self.state(task_id)
        if state.result_offset == _NO_RESULT:
            return state, None
        if (result := self._read_result(state.result_offset)) is not None:
            return state, result.value
        return TaskState() if state.status.is_final else state, None  # The result has expired.

    def failed_items(self) -> Iterator[bytes]:
        """Yields the items that `write_failure` has stored before this call, if that failure is still the status."""
        low, high = self._status_range()
        for number in range(low // BLOCK_RECORDS, (high - 1) // BLOCK_RECORDS + 1):
            block = self._block(number, low, high)
            for record in block[(block["status"] == TaskStatus.FAILURE.encode()) & (block["offset"] < high)]:
                state = self.state(TaskId(int(record["first_offset"]), int(record["token"])))
                if state.status is not TaskStatus.FAILURE or state.result_offset != record["result_offset"]:
                    continue
                error = self._read_result(state.result_offset)
                item_offset = None if error is None else dict(error.headers).get(FAILED_TASK_HEADER)
                if item_offset and (item := self._read_result(int(item_offset))) is not None:
                    yield item.value

    @_across_rollbacks
    def _status_range(self) -> Watermarks:
        return self._statuses.watermarks()

    def _read_result(self, offset: int) -> Message | None:
        """Returns a record of the result topic, or None if it has expired."""
        return next(iter(self._results.read(offset, offset + 1)), None)

    def _records(self, task_id: TaskId) -> Iterator[np.void]:
        low, high = self._statuses.watermarks()
        self._forget_blocks_before(low // BLOCK_RECORDS)
        start = max(low, task_id.first_offset)
        first_block = task_id.first_offset // BLOCK_RECORDS
        if start >= high:
            return
        for number in range(start // BLOCK_RECORDS, (high - 1) // BLOCK_RECORDS + 1):
            first_blocks = self._first_blocks.get(number)
            if first_blocks is None or first_block in first_blocks:
                block = self._block(number, low, high)
                found = block[block["token"] == task_id.token]
                yield from found[(found["first_offset"] == task_id.first_offset) & (found["offset"] >= low)]

    def _block(self, number: int, low: int, high: int) -> Block:
        """Returns the records of a block, including all of them between two offsets."""
        block_end = (number + 1) * BLOCK_RECORDS
        with self._cache_lock:
            block = self._blocks.get(number, np.empty(0, _CACHED_RECORD))
            start = max(low, int(block["offset"][-1]) + 1 if len(block) else number * BLOCK_RECORDS)
            if start < (end := min(block_end, high)):
                added = [_cached_record(message) for message in self._statuses.read(start, end)]
                block = np.concatenate([block, np.array(added, _CACHED_RECORD)])
                if end == block_end:
                    self._first_blocks[number] = frozenset((block["first_offset"] // BLOCK_RECORDS).tolist())
            self._blocks[number] = block
            self._blocks.move_to_end(number)
            if len(self._blocks) > MAX_CACHED_BLOCKS:
                self._blocks.popitem(last=False)
            return block

    def _forget_blocks_before(self, number: int) -> None:
        if number > self._first_retained_block:
            with self._cache_lock:
                self._first_retained_block = number
                self._first_blocks = {key: value for key, value in self._first_blocks.items() if key >= number}


def _cached_record(message: Message) -> tuple[Any, ...]:
    value = message.value
    first_offset = message.offset if value["first_offset"] is None else value["first_offset"]
    result_offset = _NO_RESULT if value["result_offset"] is None else value["result_offset"]
    return message.offset, message.timestamp, first_offset, value["token"], result_offset, value["status"]


def _create_topic(
    admin: AdminClient, name: str, ttl: float | None, schema: pa.Schema | None, has_retention: bool
) -> None:
    ttl_ms = round(1000 * (DEFAULT_TTL_S if ttl is None else ttl))
    retention = {"retention.ms": ttl_ms if has_retention else -1, "segment.ms": max(1, ttl_ms // SEGMENTS_PER_TTL)}
    # These settings override the defaults of the cluster, which could delete or reject a result.
    fixed = {
        "cleanup.policy": "delete",
        "retention.bytes": -1,
        "retention.records": -1,
        "max.message.bytes": MAX_QUEUE_ITEM_BYTES,
    }
    try:
        admin.create_topic(name, config=retention | fixed, schema=schema)
    except TopicAlreadyExists:
        # A user who passes the current ttl needs no permission to alter the topic.
        if ttl is not None and _differs(admin.describe_topic(name).configs, retention):
            admin.alter_topic_config(name, retention)
    except TopicAuthorizationFailed:  # A user of existing topics needs no permission to create them.
        if find_topic(admin, name) is None:
            raise


def _differs(current: Mapping[str, str], wanted: Mapping[str, int]) -> bool:
    return any(current.get(name) != str(value) for name, value in wanted.items())


class _RangeReader:
    """Reads ranges of offsets from a topic with one partition. It receives nothing between the reads."""

    def __init__(self, topic: str, prefetch_bytes: int, settings: Mapping[str, Any]) -> None:
        self._partition = TopicPartition(topic, 0)
        self._timeout = AdminConfig.parse(settings).request_timeout_ms / 1000
        self._consumer = Consumer(**settings, auto_offset_reset="earliest", max_partition_fetch_bytes=prefetch_bytes)
        self._lock = threading.Lock()

    def watermarks(self) -> Watermarks:
        return self._consumer.get_watermark_offsets(self._partition)

    def offset_at(self, timestamp_ms: int) -> int:
        """Returns the offset below which all records are older than a time."""
        high = self.watermarks().high
        found = self._consumer.offsets_for_times({self._partition: timestamp_ms})[self._partition]
        return high if found is None else found.offset

    def first_timestamp(self, topic: str) -> int | None:
        """Returns the timestamp of the first record of any topic with one partition, or None if it is empty."""
        partition = TopicPartition(topic, 0)
        found = self._consumer.offsets_for_times({partition: 0})[partition]
        return None if found is None else found.timestamp

    def read(self, start: int, end: int) -> list[Message]:
        """Returns the committed records from `start` to before `end` that retention has not deleted.

        Raises:
            RequestTimeout: The records did not arrive within `request.timeout.ms`.
        """
        consumer = self._consumer
        deadline = time.monotonic() + self._timeout
        if not self._lock.acquire(timeout=self._timeout):
            raise self._timeout_error()
        try:
            consumer.assign(TopicPartition(self._partition.topic, 0, start))
            messages: list[Message] = []
            while start < end:
                if time.monotonic() > deadline:
                    raise self._timeout_error()
                received = consumer.consume(end - start, POLL_TIMEOUT_S)
                messages += [message for message in received if message.offset < end]
                start = received[-1].offset + 1 if received else consumer.position(self._partition)
            consumer.unassign()
            return messages
        finally:
            self._lock.release()

    def _timeout_error(self) -> RequestTimeout:
        return RequestTimeout(
            f"Failed to read {self._partition.topic!r} within {self._timeout:g} s. Run `rayqueue status` to see which "
            "brokers are down."
        )
