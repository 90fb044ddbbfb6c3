"""The topic in the other cluster. This is the only module that uses confluent-kafka, and it only sends reads."""

from __future__ import annotations

import math
import re
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from itertools import chain, groupby
from operator import itemgetter, methodcaller
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA, HEADERS_TYPE, timestamp_array
from rayqueue.common.protocol.ledger import KafkaEntry
from rayqueue.common.text.control_characters import printable
from rayqueue.common.util.clock import wall_ms
from rayqueue.common.util.dependencies import KAFKA
from rayqueue.errors import ConfigError
from rayqueue.pipelines.sources.kafka.state import OffsetRange, TopicState

with KAFKA.importing():
    import confluent_kafka
    from confluent_kafka import IsolationLevel, KafkaError, KafkaException, Message, TopicPartition
    from confluent_kafka.admin import AdminClient, ConfigResource, ConfigSource, OffsetSpec  # type: ignore[attr-defined]

REQUEST_TIMEOUT_S = 15.0
# After a connection has failed, a request has this much time to succeed through another address.
FAILOVER_TIMEOUT_S = 3.0
LOOKUP_WAIT_S = 0.1
# A fetch waits for further records for this time, and ends at about this size.
FETCH_WAIT_S = 0.02
MAX_FETCH_BYTES = 8 << 20
RECORD_OVERHEAD_BYTES = 200
# A fetch keeps only this many message objects at once. With more, the garbage collector would halve the throughput.
PIECE_RECORDS = 500

# `is_damaged` marks a record whose headers confluent-kafka cannot return.
RECORDS_SCHEMA = pa.schema(
    [*DEFAULT_SCHEMA, ("offset", pa.int64()), ("leader_epoch", pa.int32()), ("is_damaged", pa.bool_())]
)

_REQUIRED_CONFIG = {
    "allow.auto.create.topics": "false",
    "enable.auto.commit": "false",
    "enable.auto.offset.store": "false",
    "enable.partition.eof": "true",
    "isolation.level": "read_committed",
}
# These settings could override the required ones, or replace the handling of errors.
_RESERVED_CONFIG = ("default.topic.config", "topic.auto.offset.reset", "error_cb")
_DEFAULT_CONFIG = {
    "client.id": "rayqueue-source",
    "group.id": "rayqueue-source",  # confluent-kafka requires a group, although the consumer never joins it.
    "log_level": 0,
    "queued.max.messages.kbytes": 16 << 10,
    "fetch.queue.backoff.ms": 5,  # By default, librdkafka pauses for a second whenever its queue is full.
    "fetch.wait.max.ms": 100,
    "reconnect.backoff.max.ms": 2000,
}
_SECRET_NAME = re.compile(r"password|passphrase|secret|jaas|key\.pem|oauthbearer\.config")
_NO_TIMESTAMP = -1
_EARLIEST = OffsetSpec.earliest()  # type: ignore[no-untyped-call]
_LATEST = OffsetSpec.latest()  # type: ignore[no-untyped-call]


class KafkaFailed(Exception):
    """A request to the other cluster has failed. The message is librdkafka's reason."""


class Fetched(NamedTuple):
    """What one fetch has returned for one partition.

    Attributes:
        records: The committed records, with `RECORDS_SCHEMA`.
        after: The position after them and after any markers that follow them, or None if it has not moved.
        error: Why the partition must be assigned again, or "".
        is_out_of_range: Whether that is because the log lacks the position.
    """

    records: pa.Table
    after: KafkaEntry | None
    error: str = ""
    is_out_of_range: bool = False


def check_config(config: Mapping[str, Any]) -> None:
    """Raises `ConfigError` if a setting of librdkafka could make the source lose or repeat records."""
    for name, value in config.items():
        if name in _RESERVED_CONFIG or (name in _REQUIRED_CONFIG and str(value).lower() != _REQUIRED_CONFIG[name]):
            raise ConfigError(f"The source chooses {name} itself. Omit that setting from kafka_config.")


class KafkaTopic:
    """Reads a topic and its metadata. Any thread may call `inspect`, and one thread calls the other methods.

    Raises:
        ConfigError: librdkafka rejects the settings.
    """

    def __init__(self, name: str, config: Mapping[str, Any]) -> None:
        self._name = name
        self._secrets = [str(value) for key, value in config.items() if value and _SECRET_NAME.search(key)]
        self._connection_errors: list[KafkaError] = []  # Only the last one is kept.
        self._assigned: set[int] = set()
        settings: dict[str, Any] = {**_DEFAULT_CONFIG, **config, **_REQUIRED_CONFIG, "auto.offset.reset": "error"}
        callbacks: dict[str, Any] = {"error_cb": _keep_last(self._connection_errors)}
        try:
            self._admin = AdminClient(settings | callbacks)
            self._consumer = confluent_kafka.Consumer(settings)
        except (KafkaException, TypeError, ValueError) as error:
            reason = self._describe(error.args[0])
            raise ConfigError(f"librdkafka rejects kafka_config: {reason}. Correct or omit that setting.") from None

    def close(self) -> None:
        self._consumer.close()

    def _describe(self, error: object) -> str:
        text = (error.str() or error.name()) if isinstance(error, KafkaError) else str(error)
        for secret in self._secrets:
            text = text.replace(secret, "[hidden]")
        return printable(text).rstrip(". ")

    # Metadata. Each method raises `KafkaFailed`.

    def inspect(self, is_wanted: Callable[[int], bool]) -> TopicState:
        """Returns the id of the topic, and the offsets of the partitions that a function selects."""
        topics = confluent_kafka.TopicCollection([self._name])
        with self._requesting():
            [topic] = self._results(self._admin.describe_topics(topics, request_timeout=REQUEST_TIMEOUT_S).values())
            wanted = list(filter(is_wanted, range(len(topic.partitions))))
            starts = self._offsets(wanted, _EARLIEST, IsolationLevel.READ_UNCOMMITTED)
            ends = self._offsets(wanted, _LATEST, IsolationLevel.READ_UNCOMMITTED)
            stable_ends = self._offsets(wanted, _LATEST, IsolationLevel.READ_COMMITTED)
        halves = topic.topic_id.get_most_significant_bits(), topic.topic_id.get_least_significant_bits()
        topic_id = "".join(f"{half % 2**64:016x}" for half in halves) if any(halves) else ""
        ranges = dict(zip(wanted, map(OffsetRange, starts, stable_ends, ends), strict=True))
        return TopicState(topic_id, len(topic.partitions), ranges)

    def settings(self, only_own: bool = False) -> dict[str, str]:
        """Returns the effective settings of the topic. With `only_own`, it omits those that the topic inherits."""
        with self._requesting():
            request = [ConfigResource("topic", self._name)]
            [entries] = self._results(self._admin.describe_configs(request, request_timeout=REQUEST_TIMEOUT_S).values())
        own = ConfigSource.DYNAMIC_TOPIC_CONFIG.value
        selected = {name: entry for name, entry in entries.items() if entry.source == own or not only_own}
        return {name: entry.value for name, entry in selected.items() if entry.value is not None}

    def _offsets(self, partitions: list[int], which: OffsetSpec, isolation: IsolationLevel) -> list[int]:
        if not partitions:
            return []
        request = {TopicPartition(self._name, partition): which for partition in partitions}
        futures = self._admin.list_offsets(request, isolation_level=isolation, request_timeout=REQUEST_TIMEOUT_S)
        return [found.offset for found in self._results([futures[partition] for partition in request])]

    def _results(self, futures: Collection[Future[Any]]) -> list[Any]:
        """Waits for a request. Only the error callback receives the reason why a connection has failed."""
        deadline_s = math.inf
        while wait(futures, FETCH_WAIT_S).not_done:
            self._admin.poll(0)
            if errors := self._connection_errors.copy():  # Another thread can clear them.
                deadline_s = min(deadline_s, time.monotonic() + FAILOVER_TIMEOUT_S)
                if time.monotonic() >= deadline_s:
                    raise KafkaException(errors[0])
        results = [future.result() for future in futures]
        self._admin.poll(0)
        self._connection_errors.clear()
        return results

    @contextmanager
    def _requesting(self) -> Iterator[None]:
        try:
            yield
        except KafkaException as error:
            raise KafkaFailed(self._describe(error.args[0])) from None

    # Records

    def assign(self, partition: int, position: KafkaEntry) -> None:
        """Starts to fetch a partition, or raises `KafkaFailed`. A fetch fails if the leader epoch does not match."""
        if not self._assigned:
            # librdkafka would look up the leaders only after up to a second. `inspect` reports a failure.
            with suppress(KafkaException):
                self._consumer.list_topics(self._name, LOOKUP_WAIT_S)
        epoch = -1 if position.leader_epoch is None else position.leader_epoch
        start = TopicPartition(self._name, partition, position.offset, leader_epoch=epoch)
        self._consumer.incremental_assign([start])
        self._assigned.add(partition)
        try:
            self._consumer.seek(start)  # An assignment alone does not make librdkafka check the epoch.
        except KafkaException as error:
            self.unassign(partition)
            raise KafkaFailed(self._describe(error.args[0])) from None

    def unassign(self, partition: int) -> None:
        """Stops fetching a partition, and discards its prefetched records."""
        self._consumer.incremental_unassign([TopicPartition(self._name, partition)])
        self._assigned.remove(partition)

    def fetch(self, timeout_s: float) -> dict[int, Fetched]:
        """Returns the next records of the assigned partitions. It waits for the first one up to the timeout."""
        collectors: defaultdict[int, _Collector] = defaultdict(_Collector)
        messages = self._consumer.consume(1, timeout_s)
        deadline_s = time.monotonic() + FETCH_WAIT_S
        size = 0
        while messages:
            size += sum(map(len, messages)) + RECORD_OVERHEAD_BYTES * len(messages)
            for partition, own in groupby(messages, Message.partition):
                if partition in self._assigned:  # An error can arrive after `unassign`.
                    collectors[partition].add(list(own))
            is_drained = len(messages) < PIECE_RECORDS and time.monotonic() >= deadline_s
            messages.clear()
            if size < MAX_FETCH_BYTES and not is_drained:
                messages = self._consumer.consume(PIECE_RECORDS, max(0.0, deadline_s - time.monotonic()))
        return {partition: self._to_fetched(partition, collector) for partition, collector in collectors.items()}

    def _to_fetched(self, partition: int, collector: _Collector) -> Fetched:
        records = collector.to_table()
        after = position_after(records) if records.num_rows else None
        if collector.end is not None and (after is None or collector.end > after.offset):
            # The end of the partition follows markers, aborted records or a gap. Its event has no leader epoch.
            [consumed] = self._consumer.position([TopicPartition(self._name, partition)])
            epoch = consumed.leader_epoch if consumed.offset == collector.end else None
            after = KafkaEntry(collector.end, epoch)
        if collector.failure is None:
            return Fetched(records, after)
        is_out_of_range = collector.failure.code() in (KafkaError._AUTO_OFFSET_RESET, KafkaError._LOG_TRUNCATION)
        return Fetched(records, after, self._describe(collector.failure), is_out_of_range)


class _Collector:
    """Collects the messages of one partition as columns, up to the first error.

    Attributes:
        end: The offset of the last event for the end of the partition, or None.
        failure: The error, or None. librdkafka skips a batch that it cannot decode, so no later record is collected.
    """

    def __init__(self) -> None:
        self.end: int | None = None
        self.failure: KafkaError | None = None
        self._keys: list[bytes | None] = []
        self._values: list[bytes | None] = []
        self._timestamps: list[int] = []
        self._offsets: list[int | None] = []
        self._epochs: list[int | None] = []
        self._header_counts: list[int] = []
        self._header_parts: list[Any] = []  # Names and values alternate.
        self._damaged_rows: list[int] = []

    def add(self, messages: list[Any]) -> None:
        if self.failure is not None:  # These messages can follow a gap.
            return
        if any(map(Message.error, messages)):
            messages = self._take_events(messages)
        self._add_headers(messages)
        self._keys += map(Message.key, messages)
        self._values += map(Message.value, messages)
        self._timestamps += map(itemgetter(1), map(Message.timestamp, messages))
        self._offsets += map(Message.offset, messages)
        self._epochs += map(Message.leader_epoch, messages)

    def _take_events(self, messages: list[Any]) -> list[Any]:
        """Returns the records. An error without a topic concerns the unused group, or is also one of `inspect`."""
        records = []
        for message in messages:
            error = message.error()
            if error is None:
                records.append(message)
            elif error.code() == KafkaError._PARTITION_EOF:
                self.end = message.offset()
            elif message.topic() is not None:
                self.failure = error
                break
        return records

    def _add_headers(self, messages: list[Any]) -> None:
        # For a name that is not UTF-8, confluent-kafka both sets an error and returns a list with a null pointer.
        # Python stops checking for that once it has optimized a direct call, but `methodcaller` always checks.
        headers_of = methodcaller("headers")
        headers: list[Any] = []
        for message in messages:
            try:
                headers.append(headers_of(message) or ())
            except SystemError, UnicodeDecodeError:  # The name of a header is not UTF-8.
                self._damaged_rows.append(len(self._keys) + len(headers))
                headers.append(())
        self._header_counts += map(len, headers)
        self._header_parts += chain.from_iterable(chain.from_iterable(headers))

    def to_table(self) -> pa.Table:
        """Returns the records with `RECORDS_SCHEMA`. A record without a timestamp gets the current time."""
        count = len(self._keys)
        timestamps = np.fromiter(self._timestamps, np.int64, count)
        timestamps[timestamps == _NO_TIMESTAMP] = wall_ms()
        is_damaged = np.zeros(count, np.bool_)
        is_damaged[self._damaged_rows] = True
        columns = [
            pa.array(self._keys, pa.binary()),
            pa.array(self._values, pa.binary()),
            self._build_headers() if self._header_parts else pa.nulls(count, HEADERS_TYPE),
            timestamp_array(timestamps),
            pa.array(self._offsets, pa.int64()),
            pa.array(self._epochs, pa.int32()),
            pa.array(is_damaged),
        ]
        return pa.Table.from_arrays(columns, schema=RECORDS_SCHEMA)

    def _build_headers(self) -> pa.Array:
        counts = np.array([0, *self._header_counts], np.int32)
        names = pa.array(self._header_parts[0::2], pa.string())
        values = pa.array(self._header_parts[1::2], pa.binary())
        return pa.MapArray.from_arrays(counts.cumsum(), names, values, HEADERS_TYPE, mask=pa.array(counts[1:] == 0))


def position_after(records: pa.Table) -> KafkaEntry:
    """Returns the position after the last of some records."""
    return KafkaEntry(records["offset"][-1].as_py() + 1, records["leader_epoch"][-1].as_py())


def _keep_last(errors: list[KafkaError]) -> Callable[[KafkaError], None]:
    """Returns an error callback. A bound method would create a cycle, which would keep the connections open."""

    def on_error(error: KafkaError) -> None:
        # That error lacks the reason, and librdkafka also reports it when no connection has failed.
        if error.code() != KafkaError._ALL_BROKERS_DOWN:
            errors[:] = [error]

    return on_error
