"""Writes the checkpoints of a stage's worker, each in one transaction."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.client.admin.core import AdminCore
from rayqueue.client.producer.batches import TablePart
from rayqueue.client.producer.partitioner import UNASSIGNED, partitions_of_keys
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.config.clients import ProducerConfig
from rayqueue.common.format.batch_header import HAS_TOMBSTONES
from rayqueue.common.format.schema.schemas import MAX_COLUMNS
from rayqueue.common.protocol.backlog import CHECK_ROOM, CheckRoomRequest, Room
from rayqueue.common.protocol.dead_letters import RecordContent
from rayqueue.common.util.error_text import summary, with_traceback
from rayqueue.errors import (
    CommitOutcomeUnknown,
    InvalidRecord,
    PartitionNotOwned,
    RayQueueError,
    RecordTooLarge,
    SchemaMismatch,
    StaleMemberEpoch,
    TransactionAbortable,
    UnknownMember,
    UnknownSchemaVersion,
    UnknownTopicOrPartition,
)
from rayqueue.pipelines.stages.calls import Result, group_results, join_results
from rayqueue.pipelines.stages.checkpoint import Checkpoint, CommitOutcome
from rayqueue.pipelines.stages.inputs.interface import StageInput
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.waiting import ClusterWait, Stopped
from rayqueue.producer import InternalProducer

log = logging.getLogger("rayqueue.stage")

# The group rejects the offsets of a member that has lost their partitions with these errors.
_OWNERSHIP_ERRORS = (PartitionNotOwned, StaleMemberEpoch, UnknownMember)
# A topic rejects a record with these errors.
_REJECTIONS = (InvalidRecord, RecordTooLarge, SchemaMismatch)
# Results linger until `write` has added all of them. Otherwise the first results of each transaction would be sent
# alone, as a small batch for each partition.
MAX_LINGER_MS = 1000


class OutputProducer(InternalProducer):
    """The transactional producer of a stage's worker."""

    def __init__(self, spec: StageSpec, config: Mapping[str, Any]) -> None:
        linger_ms = min(MAX_LINGER_MS, 1000 * ProducerConfig.parse(config).outage_timeout_s / 4)
        super().__init__({"linger_ms": linger_ms, **config})
        self._spec = spec
        self._checked_names: set[tuple[str, str]] = set()

    def find_target(self, name: str) -> ProducerTopic:
        """Returns a topic, after looking it up if necessary."""
        target: ProducerTopic = self.call_core(self.core.find_topic, name)[0]
        return target

    def find_target_columns(self, name: str, wanted: Collection[str]) -> Collection[str]:
        """Returns a target's columns. The first time that a wanted one is missing, it fetches the schema again."""
        target = self.find_target(name)
        missing = {(name, column) for column in set(wanted).difference(target.schema.declared)} - self._checked_names
        if missing and target.typed:
            self.refresh_topic(name)
            if len(self._checked_names) > MAX_COLUMNS:  # The names in a failed result can come from its records.
                self._checked_names = set()
            self._checked_names |= missing
        return target.schema.declared

    def accepts_column(self, column: str) -> bool:
        """Returns whether any target has a column."""
        return any(column in self.find_target_columns(name, [column]) for name in self._spec.targets)

    def convert_result(self, target: ProducerTopic, table: Any, inherited: pa.Table | None) -> pa.RecordBatch:
        """Returns a result in its stored form, or raises the error with which the target would reject it."""
        rows = self.call_core(self.core.convert_table, target, table, None, inherited)
        with suppress(*_REJECTIONS):
            target.check_rows(rows)
            return rows
        # The user may have changed the setting since the producer looked the topic up.
        self.refresh_topic(target.name)
        target.check_rows(rows)
        return rows

    def check_letter(self, letter: RecordContent) -> None:
        """Raises `RecordTooLarge` if the dead-letter topic would reject a letter."""
        assert self._spec.dead_letter_topic is not None
        topic = self.find_target(self._spec.dead_letter_topic)
        arguments = letter.value, letter.key, None, letter.headers, None, None
        *_, size = self.call_core(self.core.prepare_record, topic, *arguments)
        self.call_core(self.core.check_size, topic, size)

    def accepts(self, checkpoint: Checkpoint) -> bool:
        """Fetches the metadata of the topics, and returns whether the records of a checkpoint still pass the checks."""
        for name in list(self.core.topics):
            self.refresh_topic(name)
        try:
            for result in checkpoint.results:
                target = self.find_target(result.topic)
                if target.is_outdated(target.schemas.version_of(result.rows).version):
                    return False
                target.check_sizes(result.rows)
                target.check_rows(result.rows)
            for letter in checkpoint.letters:
                self.check_letter(letter)
        except _REJECTIONS:
            return False
        return True

    def check_room(self) -> Room:
        """Returns how much the worker may write to its targets."""
        spec = self._spec
        request = CheckRoomRequest(spec.group_id, None if spec.is_source else spec.source, list(spec.targets))
        return self.driver.run(AdminCore(self.driver.metadata).call_group(spec.group_id, CHECK_ROOM, request))

    def write(self, checkpoint: Checkpoint) -> None:
        """Begins a transaction, and adds the results and the letters. The call can be repeated after an abort."""
        self.begin_transaction()
        self.run_transactional(lambda manager: manager.keep_alive())  # A large result can take longer than the timeout.
        for group in group_results(checkpoint.results):
            self.append_table(group[0].topic, self._route(group))
        for letter in checkpoint.letters:
            assert self._spec.dead_letter_topic is not None
            self.produce(self._spec.dead_letter_topic, letter.value, letter.key, headers=letter.headers)
        self.flush(0)  # The results stop lingering, so the brokers store them while the caller adds the offsets.

    def _route(self, group: list[Result]) -> list[TablePart]:
        """Rows without keys follow their input partition, which keeps their order, or else go to the next one."""
        result = join_results(group)
        target = self.find_target(result.topic)
        rows = result.rows
        if result.partition is not None:
            return self.core.split_table(target, rows, result.partition)
        try:
            keys = target.keys_of(rows)
        except UnknownSchemaVersion:  # Another worker has converted the rows.
            self.refresh_topic(target.name)
            keys = target.keys_of(rows)
        if not target.partitioner.uses_keys:
            keys = None
        if target.partition_function is not None or (keys is not None and not keys.null_count):
            return self.core.route_table(target, rows, None)
        if target.typed and target.layout_of(rows).attributes & HAS_TOMBSTONES:
            target.check_tombstone_is_routable()
        partitions = result.source_partitions % target.partition_count
        # A negative number is `UNKNOWN_PARTITION`, or a value that the function has put into the column.
        if (is_unknown := result.source_partitions < 0).any():
            # Each call's results take the next partition, so that a checkpoint is spread over the target's readers.
            next_partitions = [target.partitioner.next_partition() for _ in group]
            partitions = np.where(is_unknown, np.repeat(next_partitions, [one.count for one in group]), partitions)
        if keys is not None:
            by_key = partitions_of_keys(keys, target.partition_count)
            partitions = np.where(by_key == UNASSIGNED, partitions, by_key)
        if (partitions == partitions[0]).all():
            return self.core.split_table(target, rows, int(partitions[0]))
        return self.core.split_table(target, rows, partitions)


def commit(
    checkpoint: Checkpoint, producer: OutputProducer, stage_input: StageInput, wait: ClusterWait
) -> CommitOutcome:
    """Makes one attempt to commit a checkpoint with the progress of its input.

    Raises:
        RayQueueError: No further attempt can succeed.
    """
    try:
        try:
            producer.write(checkpoint)
            stage_input.add_progress(checkpoint, producer)
            # After a timeout, only the same request can reveal the outcome.
            wait.retry(producer.commit_transaction)
        except RayQueueError as error:
            if not _is_transient(error):
                raise
            wait.retry(producer.abort_transaction)
            # The group has given a partition to another worker, which processes these records again.
            must_rewind = isinstance(error.__cause__, _OWNERSHIP_ERRORS)
            if isinstance(error.__cause__, _REJECTIONS):
                # A setting or the meaning of a name has changed since the check, so the records are processed again.
                # If all still pass, a broker's clock or metadata differs, and new calls would give the same results.
                must_rewind = not wait.retry(partial(producer.accepts, checkpoint))
            if must_rewind:
                log.warning("A worker of a stage continues from its last commit after this error: %s", error)
                wait.clear()
                return CommitOutcome.REJECTED
            wait.report(f"It cannot commit its results: {summary(error.__cause__ or error)}.", with_traceback(error))
            return CommitOutcome.ABORTED
    except CommitOutcomeUnknown, Stopped:
        # The coordinator may have committed the transaction. That also holds if a stop has ended the retries.
        return CommitOutcome.UNKNOWN
    wait.clear()
    stage_input.on_committed(checkpoint)
    return CommitOutcome.COMMITTED


def _is_transient(error: RayQueueError) -> bool:
    """Returns whether another transaction can succeed."""
    if isinstance(error, TransactionAbortable):
        # An invalid request or a deleted target would fail in the same way again.
        cause = error.__cause__
        return isinstance(cause, _REJECTIONS) or not isinstance(cause, ValueError | UnknownTopicOrPartition)
    return error.retriable
