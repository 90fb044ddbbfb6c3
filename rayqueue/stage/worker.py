"""The loop of a stage's worker, which does not depend on Ray.

The worker reads a batch, calls the user's function, and adds the result to its open transaction. It commits the
transaction together with its offsets after `commit_interval`, and before it gives up a partition. After any failure of
a transaction, it aborts and continues from the group's offsets.
"""

from __future__ import annotations

import inspect
import logging
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from rayqueue._internal.backoff import doubled
from rayqueue.client.admin.stages import StageProgress
from rayqueue.client.consumer.options import ConsumerOptions
from rayqueue.client.conversion.arrays import column_to_numpy, convert_columns
from rayqueue.client.conversion.tables import TopicLayout, to_dataframe
from rayqueue.client.producer.accumulator import TopicBatch
from rayqueue.config.clients import ConsumerConfig
from rayqueue.consumer import Consumer, InternalConsumer
from rayqueue.data.connection import connect
from rayqueue.data.record_consumer import RecordConsumer
from rayqueue.errors import (
    CommitOutcomeUnknown,
    OffsetOutOfRange,
    ProducerFenced,
    RayQueueError,
    RecordTooLarge,
    RequestTimeout,
    StageFailed,
    TransactionAbortable,
    UndecodableValue,
    UnknownTopicOrPartition,
)
from rayqueue.format.json.json_columns import encode_json
from rayqueue.protocol.controller import TopicInfo
from rayqueue.protocol.dead_letters import Failure, RecordContent, build_dead_letter, error_report, error_text
from rayqueue.record_text.printed_records import table_records
from rayqueue.stage.output import OutputProducer
from rayqueue.stage.spec import StageSpec
from rayqueue.types import TopicPartition

log = logging.getLogger("rayqueue.stage")

# The transaction of a dead worker blocks the target's readers for at most this time. A live worker renews it.
TRANSACTION_TIMEOUT_MS = 20_000
MAX_POLL_S = 0.25  # A waiting worker notices a request to stop after this time.
MAX_RETRY_DELAY_S = 60.0
MIN_RECOVERY_DELAY_S = 0.05
MAX_RECOVERY_DELAY_S = 5.0
READ_RECORD_TIMEOUT_S = 30.0
# A failed worker waits this long for a partition, with whose offset it stores the reason.
ASSIGNMENT_TIMEOUT_S = 10.0
# A batch is divided after this many workers have died on it. A single record fails after twice as many.
DEATHS_TO_ISOLATE = 2

# Reports the partition and the offsets of the next batch, and returns how many workers have died on one of its records.
Announce = Callable[[int, Sequence[int]], int]

_CONVERTERS: dict[str, Callable[[pa.Table], Any]] = {
    "pyarrow": lambda table: table,
    "pandas": to_dataframe,
    "numpy": partial(convert_columns, column_to_numpy),
}


class Batch(NamedTuple):
    """Consecutive records of one partition. `table` has the columns that the user's function receives."""

    partition: int
    offsets: np.ndarray[Any, np.dtype[np.int64]]
    table: pa.Table

    def slice(self, start: int, end: int) -> Batch:
        return Batch(self.partition, self.offsets[start:end], self.table.slice(start, end - start))


class WorkerReport(NamedTuple):
    """The state of a worker.

    Attributes:
        is_ready: Whether it has constructed the user's class and has connected.
        idle_s: The time that it has spent waiting for records since it became ready, in seconds.
        ready_s: The time since then.
    """

    is_ready: bool = False
    idle_s: float = 0.0
    ready_s: float = 0.0


class _Stopped(Exception):
    """The worker was asked to stop while it was waiting for a retry."""


class _RecordFailed(Exception):
    """A record has failed, and the stage has no dead-letter topic."""

    def __init__(self, batch: Batch, error: BaseException) -> None:
        self.batch = batch
        self.error = error


class _SourceLayouts:
    """Creates the layouts of the source topic.

    Attributes:
        has_all_columns: Whether the default columns of the tables include all metadata columns.
    """

    def __init__(self, allow_pickle: bool) -> None:
        self.has_all_columns = False
        self._allow_pickle = allow_pickle

    def create(self, topic: TopicInfo, **options: Any) -> TopicLayout:
        if self.has_all_columns:
            return _CompleteLayout(topic, **options)
        return TopicLayout(topic, allow_pickle=self._allow_pickle, **options)


class _CompleteLayout(TopicLayout):
    @cached_property
    def table_schema(self) -> pa.Schema:
        default = super().table_schema
        return pa.schema([*default, *(field for field in self.extra_fields() if field.name not in default.names)])


class StageWorker:
    """Processes the partitions that the stage's group assigns to it.

    Args:
        spec: The stage.
        slot: The number of the worker within the stage.
        announce: Reports a batch while `announces_batches` is set.

    Attributes:
        announces_batches: Whether to call `announce` before each batch. Any thread may assign it.
    """

    def __init__(self, spec: StageSpec, slot: int, announce: Announce) -> None:
        self.announces_batches = False
        self._spec = spec
        self._announce = announce
        self._convert = _CONVERTERS[spec.batch_format]
        self._stopping = threading.Event()
        self._function: Any = spec.fn
        settings = {"auto_offset_reset": "earliest", "client_id": "rayqueue-stage", **spec.consumer_settings}
        config = dict(**spec.connection, **settings, group_id=spec.group_id, enable_auto_commit=False)
        self._layouts = _SourceLayouts(ConsumerConfig.parse(config).allow_pickle)
        # `auto_offset_reset` applies only to partitions without a committed offset.
        out_of_range_reset = "none" if spec.on_missing == "error" else "earliest"
        self._consumer = InternalConsumer(ConsumerOptions(self._layouts.create, out_of_range_reset), config)
        settings = {"transaction_timeout_ms": TRANSACTION_TIMEOUT_MS, **spec.producer_settings}
        config = dict(**spec.connection, **settings, transactional_id=spec.transactional_id(slot))
        self._producer = OutputProducer(config)
        self._columns: list[str] | None = None
        self._ready_at_s: float | None = None
        self._idle_s = 0.0
        self._waiting_since_s: float | None = None
        self._is_in_transaction = False
        self._commit_at_s: float | None = None  # It is set while there is uncommitted work.
        self._progress: dict[int, StageProgress] = {}  # By partition, including the open transaction.
        self._processed: dict[int, int] = {}  # The offset after the last record that the open transaction covers.
        self._committed: dict[int, int | None] = {}
        self._needs_rewind = False

    # Other threads call these methods.

    def stop(self) -> None:
        """Makes `run` commit and return after the current batch."""
        self._stopping.set()

    def report(self) -> WorkerReport:
        if self._ready_at_s is None:
            return WorkerReport()
        now_s, waiting_since_s = time.monotonic(), self._waiting_since_s
        idle_s = self._idle_s + (0.0 if waiting_since_s is None else now_s - waiting_since_s)
        return WorkerReport(True, idle_s, now_s - self._ready_at_s)

    # The loop

    def run(self) -> None:
        """Processes records until `stop` is called. It waits for as long as the cluster is unavailable.

        Raises:
            StageFailed: The class cannot be constructed, a record has failed, or the stage cannot continue.
            ProducerFenced: Another worker has taken the slot.
        """
        try:
            with self._consumer, self._producer:
                # The predecessor's transaction blocks readers, so it is aborted before a model is loaded.
                self._retry(self._producer.init_transactions)
                try:
                    self._construct()
                    self._retry(self._subscribe)
                    self._ready_at_s = time.monotonic()
                    self._process_until_stopped()
                except Exception as error:
                    if not isinstance(error, _Stopped | ProducerFenced | CommitOutcomeUnknown):
                        self._store_failure(error)
                    raise
                finally:
                    self._needs_rewind = True  # Closing revokes the partitions, which must not commit anything else.
        except _Stopped:
            return
        except CommitOutcomeUnknown as error:  # The group's offsets show the outcome to the next worker.
            raise ProducerFenced(str(error)) from error
        except (StageFailed, ProducerFenced):
            raise
        except Exception as error:
            raise StageFailed(f"The stage cannot continue.\n{_describe(error)}") from error

    def _construct(self) -> None:
        spec = self._spec
        if inspect.isclass(spec.fn):
            try:
                self._function = spec.fn(*spec.fn_constructor_args, **spec.fn_constructor_kwargs)
            except Exception as error:
                raise StageFailed(f"Failed to construct {spec.fn.__name__}.\n{_describe(error)}") from error

    def _subscribe(self) -> None:
        if self._spec.columns is not None:
            with connect(self._spec.connection) as (client, _):
                info = client.topic(self._spec.source)
            if info.typed or self._spec.consumer_settings.get("value_format") is None:
                names = TopicLayout(info).metadata_columns
                self._columns = list(dict.fromkeys([names.topic, names.partition, names.offset, *self._spec.columns]))
            else:  # The names of the position columns depend on the decoded ones, which can still change.
                self._layouts.has_all_columns = True
        self._consumer.subscribe(self._spec.source, on_revoke=self._on_revoke, on_lost=self._on_lost)

    def _process_until_stopped(self) -> None:
        failures = 0
        while True:
            try:
                if self._needs_rewind:
                    self._rewind()
                if self._stopping.is_set():
                    self._commit()
                    return
                self._step()
            except RayQueueError as error:
                if not _is_transient(error):
                    raise
                log.warning("The stage %r continues from its last commit after this error: %s", self._label, error)
                self._needs_rewind = True
                self._pause(doubled(MIN_RECOVERY_DELAY_S, failures, MAX_RECOVERY_DELAY_S))
                failures += 1
            else:
                failures = failures if self._is_in_transaction else 0

    def _step(self) -> None:
        """Processes the next records, and commits if that is due."""
        self._waiting_since_s = started_s = time.monotonic()
        timeout = MAX_POLL_S
        if self._commit_at_s is not None:
            timeout = min(timeout, max(0.0, self._commit_at_s - started_s))
        try:
            table = self._consumer.consume_arrow(self._spec.batch_size, timeout, self._columns)
        except OffsetOutOfRange as error:
            raise StageFailed(
                "The source no longer has the stage's next record. To continue with its oldest record, start the stage "
                f"with on_missing='earliest'. The consumer reported: {error}"
            ) from error
        except UndecodableValue as error:
            self._skip(error)
            return
        finally:
            self._waiting_since_s, self._idle_s = None, self._idle_s + time.monotonic() - started_s
        if self._needs_rewind:  # A callback has found that the transaction cannot commit.
            return
        if table.num_rows and self._commit_at_s is None:
            self._commit_at_s = time.monotonic() + self._spec.commit_interval
        try:
            for batch in self._batches(table):
                self._process(batch, self._spec.max_retries)
        except _RecordFailed as failure:
            self._stop_at(failure)
        if self._commit_at_s is None or time.monotonic() >= self._commit_at_s:
            self._commit()

    def _batches(self, table: pa.Table) -> Iterator[Batch]:
        """Divides a table into its runs of one partition."""
        if not table.num_rows:
            return
        partitions, offsets = table.column(1).to_numpy(), table.column(2).to_numpy()
        if self._spec.columns is not None:
            table = table.select(self._spec.columns)
        bounds = [0, *(np.flatnonzero(np.diff(partitions)) + 1).tolist(), len(partitions)]
        for start, end in pairwise(bounds):
            yield Batch(int(partitions[start]), offsets, table).slice(start, end)

    # Batches

    def _process(self, batch: Batch, retries: int) -> None:
        """Adds the results of a batch to the transaction. If it keeps failing, its halves are processed in order."""
        count = len(batch.offsets)
        deaths = self._announce(batch.partition, batch.offsets.tolist()) if self.announces_batches else 0
        if deaths >= 2 * DEATHS_TO_ISOLATE and count == 1:
            self._give_up(batch, RuntimeError(f"{deaths} workers have died while they processed the record."), deaths)
            return
        if deaths >= DEATHS_TO_ISOLATE and count > 1:
            for start in range(count):
                self._process(batch.slice(start, start + 1), retries)
            return
        result = self._call_with_retries(batch, retries)
        if not isinstance(result, Exception):
            self._begin()
            self._producer.append_table(self._spec.target, result)
            self._count(batch, records_out=sum(one.count for one in result))
        elif count == 1:
            self._give_up(batch, result, self._spec.max_retries + 1)
        else:
            self._process(batch.slice(0, count // 2), 0)
            self._process(batch.slice(count // 2, count), 0)

    def _call_with_retries(self, batch: Batch, retries: int) -> list[TopicBatch] | Exception:
        """Returns the validated results of the user's function, or the error of its last attempt."""
        spec, attempt = self._spec, 0
        self._retry(partial(self._producer.prepare, spec.target, None, 0))  # A failed lookup is not the batch's fault.
        while True:
            try:
                result = self._function(self._convert(batch.table), *spec.fn_args, **spec.fn_kwargs)
                return self._producer.prepare(spec.target, result, batch.partition)
            except Exception as error:
                if attempt >= retries:
                    return error
                log.warning("A batch of the stage %r has failed. Retrying: %s", self._label, error_text(error))
            self._pause(doubled(spec.retry_delay, attempt, max(spec.retry_delay, MAX_RETRY_DELAY_S)))
            attempt += 1

    def _count(self, batch: Batch, records_out: int = 0, dead_letters: int = 0) -> None:
        progress = self._progress_of(batch.partition)
        progress.records_in += len(batch.offsets)
        progress.records_out += records_out
        progress.dead_letters += dead_letters
        self._processed[batch.partition] = int(batch.offsets[-1]) + 1

    def _progress_of(self, partition: int) -> StageProgress:
        """Returns the figures of a partition whose position is known, so that no transaction can still change them."""
        if partition not in self._progress:
            spec = self._spec
            (committed,) = self._consumer.committed([(spec.source, partition)])
            old = StageProgress.decode(committed.metadata) or StageProgress(spec.target)
            self._progress[partition] = StageProgress(
                spec.target, spec.name, old.records_in, old.records_out, old.dead_letters
            )
            self._committed[partition] = committed.offset if self._progress[partition] == old else None
        return self._progress[partition]

    # Failed records

    def _skip(self, error: UndecodableValue) -> None:
        """Gives up the record at which a partition has stopped. Decoding it again would have the same result."""
        if self._needs_rewind:
            return
        try:
            self._give_up(Batch(error.partition, np.array([error.offset]), pa.table({})), error, 1)
        except _RecordFailed as failure:
            self._stop_at(failure)
        self._consumer.seek(TopicPartition(error.topic, error.partition, error.offset + 1))
        if self._commit_at_s is None:
            self._commit_at_s = time.monotonic() + self._spec.commit_interval
        elif time.monotonic() >= self._commit_at_s:
            self._commit()

    def _give_up(self, batch: Batch, error: Exception, attempts: int) -> None:
        """Adds the dead letter of one record to the transaction, with the headers of KIP-1191."""
        spec, offset = self._spec, int(batch.offsets[0])
        if spec.dead_letter_topic is None:
            raise _RecordFailed(batch, error)
        failure = Failure(spec.group_id, spec.source, batch.partition, offset, attempts, error_report(error))
        self._begin()
        send = partial(self._producer.produce, spec.dead_letter_topic)
        try:
            letter = build_dead_letter(failure, self._read_record(batch.partition, offset))
            send(letter.value, letter.key, headers=letter.headers)
        except (RecordTooLarge, OffsetOutOfRange) as reason:
            send(None, headers=build_dead_letter(failure, str(reason)).headers)
        self._count(batch, dead_letters=1)

    def _read_record(self, partition: int, offset: int) -> RecordContent:
        """Returns the key, the value and the headers of a record, which its batch may lack. A typed value is JSON."""
        settings = {**self._spec.connection, "auto_offset_reset": "none", "isolation_level": "read_uncommitted"}
        with RecordConsumer(settings) as reader:
            reader.assign([TopicPartition(self._spec.source, partition, offset)])
            record = next(table_records(reader.consume_arrow(1, READ_RECORD_TIMEOUT_S)), None)
        if record is None:
            raise RequestTimeout(f"Failed to read offset {offset} of {self._spec.source}-{partition} again in time.")
        if record.offset != offset:
            raise OffsetOutOfRange("Compaction has removed the record.")
        value = record.whole_value
        key = record.key if isinstance(record.key, bytes) else None  # The value has the key column.
        if value is not None and not isinstance(value, bytes):
            value = encode_json(value)
        return RecordContent(key, value, record.headers or [])

    def _stop_at(self, failure: _RecordFailed) -> None:
        """Commits the work before a failed record, so that the next start of the stage begins with that record."""
        partition, offset = failure.batch.partition, int(failure.batch.offsets[0])
        reason = f"The record at offset {offset} of {self._spec.source}-{partition} has failed"
        self._commit_failure(partition, offset, f"{reason}: {error_text(failure.error)}")
        raise StageFailed(
            f"{reason}. Fix the function and start the stage again, or pass dead_letter_topic to skip such records.\n"
            f"{_describe(failure.error)}"
        ) from failure.error

    def _store_failure(self, error: Exception) -> None:
        """Stores the reason why the stage cannot continue in its group, where monitoring finds it. No offset moves."""
        if any(progress.error for progress in self._progress.values()):
            return  # `_stop_at` has stored it.
        cause = error.__cause__ if isinstance(error, StageFailed) else error
        consumer, deadline_s = self._consumer, time.monotonic() + ASSIGNMENT_TIMEOUT_S
        self._needs_rewind = True
        try:
            if self._ready_at_s is None:
                consumer.subscribe(self._spec.source)
            while not consumer.assignment() and time.monotonic() < deadline_s:
                consumer.consume_arrow(1, MAX_POLL_S)
            self._rewind()
            for partition in consumer.assignment()[:1]:
                reason = f"The stage cannot continue: {error_text(cause)}"
                self._commit_failure(partition.partition, consumer.position(partition), reason)
        except (RayQueueError, _Stopped) as other:
            log.warning("Failed to store the error of the stage %r in its group: %s", self._label, error_text(other))

    def _commit_failure(self, partition: int, offset: int, reason: str) -> None:
        """Commits the open transaction, and stores the reason with the offset at which a partition stops."""
        self._progress_of(partition).error = error_text(reason)
        self._committed[partition], self._processed[partition] = None, offset
        self._commit(self._processed)

    # Transactions

    def _begin(self) -> None:
        if not self._is_in_transaction:
            self._producer.begin_transaction()
            self._is_in_transaction = True
            self._producer.keep_transaction_alive()

    def _commit(self, positions: dict[int, int] | None = None) -> None:
        """Commits the open transaction with the offsets that have changed. The default is the consumer's positions."""
        group = self._consumer.consumer_group_metadata()
        if positions is None:
            positions = {one.partition: one.offset for one in group.positions if one.offset is not None}
        offsets = []
        for partition, offset in positions.items():
            progress = self._progress_of(partition)
            if offset != self._committed[partition]:
                offsets.append(TopicPartition(self._spec.source, partition, offset, progress.encode()))
        if offsets or self._is_in_transaction:
            self._begin()
            self._producer.send_offsets_to_transaction(offsets, group)
            self._retry(self._producer.commit_transaction)
            self._committed.update((one.partition, one.offset) for one in offsets)
        self._is_in_transaction, self._commit_at_s, self._processed = False, None, {}

    def _rewind(self) -> None:
        """Aborts the open transaction, and continues from the group's offsets."""
        self._retry(self._producer.abort_transaction)
        self._consumer.seek_to_committed()
        self._is_in_transaction = self._needs_rewind = False
        self._commit_at_s, self._processed, self._progress, self._committed = None, {}, {}, {}

    def _on_revoke(self, _: Consumer, partitions: list[TopicPartition]) -> None:
        try:
            if not self._needs_rewind:
                self._commit()
        except RayQueueError as error:  # If the error is permanent, the rewind or the next commit raises it again.
            log.warning("The stage %r failed to commit before a rebalance: %s", self._label, error)
            self._needs_rewind = True
        for partition in partitions:
            self._progress.pop(partition.partition, None)

    def _on_lost(self, _: Consumer, __: list[TopicPartition]) -> None:
        self._needs_rewind = True

    # Waiting

    def _retry(self, call: Callable[[], object]) -> None:
        """Repeats a call until it succeeds or fails with an error that is not retriable."""
        failures = 0
        while True:
            try:
                call()
                return
            except RayQueueError as error:
                if not error.retriable:
                    raise
                log.warning("The stage %r is waiting for the cluster: %s", self._label, error)
            self._pause(doubled(MIN_RECOVERY_DELAY_S, failures, MAX_RECOVERY_DELAY_S))
            failures += 1

    def _pause(self, seconds: float) -> None:
        if self._stopping.wait(seconds):
            raise _Stopped

    @property
    def _label(self) -> str:
        return self._spec.name or self._spec.group_id


def _is_transient(error: RayQueueError) -> bool:
    """Returns whether repeating the work since the last commit can succeed."""
    if isinstance(error, TransactionAbortable):
        # The leader has rejected a record, or the target was deleted. The same would happen again.
        return not isinstance(error.__cause__, ValueError | UnknownTopicOrPartition)
    return error.retriable


def _describe(error: BaseException) -> str:
    return "".join(traceback.format_exception(error)).rstrip()
