"""The topic that a source writes, and its dead-letter topic."""

# Decision: The serialized columns of a new topic or field have a mark in their Arrow metadata. Without it, a type
#   counts as declared.
# Reason: The mark is stored atomically with the field, so it holds for every worker, deployment and source. An entry in
#   the ledger would not.

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

import msgspec
import pyarrow as pa

from rayqueue.admin import AdminClient
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.format.schema.column_types import format_type
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schemas import INFERRED, MAX_COLUMNS
from rayqueue.common.protocol.dead_letters import Failure, RecordContent, build_dead_letter
from rayqueue.common.util.commands import advised
from rayqueue.errors import (
    InvalidPartitions,
    InvalidRecord,
    NotLeaderOrFollower,
    RecordTooLarge,
    SchemaMismatch,
    SerializationError,
    UnknownSchemaVersion,
)
from rayqueue.pipelines.sources.formats import NewField, UnfitRows, UnknownFields, UnreadableFile
from rayqueue.pipelines.stages.calls import CallFailed
from rayqueue.pipelines.stages.inputs.interface import InputFailed
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.waiting import ClusterWait
from rayqueue.pipelines.stages.worker.output import OutputProducer

log = logging.getLogger("rayqueue.stage")

MAX_NAMED_FIELDS = 10
# Objects whose keys are data would use up all schema changes in the life of a topic. `add_columns` stops at this many
# changes and at this size of their history, so that a user can still repair the topic.
MAX_AUTOMATIC_CHANGES = 500
MAX_AUTOMATIC_BYTES = 128 << 10

# Turns raw rows into a table for the producer, with one row for each. It raises `UnfitRows` or `UnknownFields`.
Parse = Callable[[pa.Table, LogSchema], pa.Table]

_ROW_ERRORS = (UnfitRows, InvalidRecord, RecordTooLarge, SchemaMismatch, SerializationError)


class Converted(NamedTuple):
    """Consecutive raw rows with their stored form, or one raw row with the reason why it does not fit."""

    raw: pa.Table
    rows: pa.RecordBatch | None
    error: Exception | None = None


class Target:
    """Converts the rows of a source. Each method waits for as long as the cluster is unavailable.

    Args:
        spec: The source. Its option `add_columns` decides what happens to a column that the target lacks.
        producer: The worker's producer.
        wait: Reports an outage, and ends it when the worker must stop.
    """

    def __init__(self, spec: StageSpec, producer: OutputProducer, wait: ClusterWait) -> None:
        self.name = spec.targets[0]
        self._spec = spec
        self._producer = producer
        self._wait = wait
        self._topic: ProducerTopic | None = None

    @property
    def topic(self) -> ProducerTopic:
        """The producer's view of the target."""
        return self._topic or self._find_topic()

    def _find_topic(self) -> ProducerTopic:
        self._topic = topic = self._wait.retry(partial(self._producer.find_target, self.name))
        return topic

    def exists(self) -> bool:
        """Returns whether the target has been created."""
        return self.name in self.administer(AdminClient.list_topics)

    def refresh(self) -> None:
        """Fetches the target's schema, partitions and settings."""
        self._wait.retry(partial(self._producer.refresh_topic, self.topic.name))

    def administer[Result](self, call: Callable[[AdminClient], Result]) -> Result:
        """Runs a call of an admin client, which must be safe to repeat."""

        def run() -> Result:
            with AdminClient(self._spec.connection) as admin:
                return call(admin)

        return self._wait.retry(run)

    def grow(self, partitions: int) -> None:
        """Returns when the target has at least a number of partitions."""

        def add_partitions(admin: AdminClient) -> None:
            try:
                admin.create_partitions(self.name, partitions, force=True)  # The records keep their partitions.
            except InvalidPartitions:
                if len(admin.describe_topic(self.name).partitions) < partitions:  # Otherwise another worker was first.
                    raise

        def wait_for_partitions() -> None:
            self._producer.refresh_topic(self.name)
            if self.topic.partition_count < partitions:
                raise NotLeaderOrFollower(f"A broker does not have the new partitions of topic {self.name!r} yet.")

        if self.topic.partition_count < partitions:
            self.administer(add_partitions)
            self._wait.retry(wait_for_partitions)

    def convert(self, raw: pa.Table, parse: Parse, place: str) -> Iterator[Converted]:
        """Yields all raw rows in their order. `place` names their file or partition.

        Raises:
            InputFailed: The target lacks a column, and the source can neither add it nor write a dead letter.
            UnreadableFile: The target lacks a column that all rows of a file have.
            SchemaMismatch: The rows lack a column that the target requires.
        """
        self._find_topic()  # The producer fetches the schema if it may have missed a change.
        try:
            rows = self._convert_all(raw, parse)
        except (UnknownFields, *_ROW_ERRORS):
            self.refresh()  # The user may have changed the target for these rows.
            yield from self._divide(raw, parse, place)
        else:
            yield Converted(raw, rows)

    def _convert_all(self, raw: pa.Table, parse: Parse) -> pa.RecordBatch:
        topic = self.topic
        schema = topic.schema
        rows = topic.convert_parsed(parse(raw, schema), schema)
        topic.check_rows(rows)
        return rows

    def _divide(self, raw: pa.Table, parse: Parse, place: str) -> Iterator[Converted]:
        """Bisects the rows until each one that does not fit is alone."""
        pending = [raw]
        while pending:
            part = pending.pop()
            try:
                rows = self._convert_with_new_fields(part, parse, place)
            except _ROW_ERRORS as error:
                if isinstance(error, SchemaMismatch) and error.has_wrong_columns:  # Each single row would fail too.
                    raise
                if part.num_rows == 1:
                    yield Converted(part, None, error)
                else:
                    middle = part.num_rows // 2
                    pending += [part.slice(middle), part.slice(0, middle)]
            else:
                yield Converted(part, rows)

    def _convert_with_new_fields(self, raw: pa.Table, parse: Parse, place: str) -> pa.RecordBatch:
        while True:
            try:
                return self._convert_all(raw, parse)
            except UnknownFields as unknown:
                reason = f"Topic {self.name!r} lacks these columns of {place}: {_describe(unknown.fields)}"
                advice = self._add_fields(unknown.fields)
                if not advice:
                    log.info("%s. The source %r has added them.", reason, self._spec.label)
                elif self._spec.dead_letter_topic is None:
                    raise InputFailed(CallFailed.of_deployment(reason, f"{advice} Then deploy it again.")) from None
                else:
                    kind = UnreadableFile if unknown.is_in_all_rows else UnfitRows
                    raise kind(f"{reason}. {advice} Then retry the failed input.") from None

    def _add_fields(self, fields: list[NewField]) -> str:
        """Returns "" when the producer has a newer version of the schema. Otherwise it returns what the user can do."""
        command = advised("topic alter-schema", self.name, add="FIELD:TYPE")
        if not self._spec.source_options["add_columns"]:
            return f"Pass add_columns=True to the source, select other fields with columns, or run {command}."
        if not self._has_room_for(fields):
            return (
                "The topic has reached the limit of add_columns. If the keys of an object are data, store it in a "
                f"column of the type json. Otherwise select fields with columns, or run {command}."
            )
        version = self.topic.schema.version
        added = [(path, pa.field("", kind, metadata=INFERRED)) for path, kind in fields]
        rejection = None
        try:
            self.administer(lambda admin: admin.alter_topic_schema(self.name, add=dict(added)))
        except SchemaMismatch as error:  # Another worker may have added one of them first.
            rejection = error
        self._wait.retry(partial(self._wait_for_version, version, rejection is None))
        if self.topic.schema.version == version:
            return f"The source cannot add them: {rejection} Change the topic, or select other fields with columns."
        return ""

    def _has_room_for(self, fields: list[NewField]) -> bool:
        updates = self.topic.schemas.definition.updates
        changes = sum(len(update.changes) for update in updates) + len(fields)
        added = pa.schema([(field.path[-1], field.type) for field in fields])
        size = len(msgspec.msgpack.encode(updates)) + added.serialize().size
        # A repair renames a column and adds another one, so the last columns must stay free too.
        columns = len(self.topic.schema.declared) + len(fields)
        return changes <= MAX_AUTOMATIC_CHANGES and size <= MAX_AUTOMATIC_BYTES and columns <= 0.95 * MAX_COLUMNS

    def _wait_for_version(self, old_version: int, must_change: bool) -> None:
        self._producer.refresh_topic(self.name)
        if must_change and self.topic.schema.version == old_version:
            raise UnknownSchemaVersion(f"A broker does not have the new schema of topic {self.name!r} yet.")

    def build_letter(self, failure: Failure, content: RecordContent | str) -> RecordContent:
        """Returns a dead letter. It omits a record that the dead-letter topic would reject, which its origin keeps."""
        letter = build_dead_letter(failure, content)
        try:
            self._wait.retry(partial(self._producer.check_letter, letter))
        except RecordTooLarge:
            return build_dead_letter(failure, "The record is too large for the dead-letter topic.")
        return letter


def _describe(fields: list[NewField]) -> str:
    names = ", ".join(
        f"{'.'.join(field.path)!r:.100} ({format_type(field.type):.60})" for field in fields[:MAX_NAMED_FIELDS]
    )
    return names if len(fields) <= MAX_NAMED_FIELDS else f"{names} and {len(fields) - MAX_NAMED_FIELDS} more"
