"""Validates the results of a stage's function, and writes them with the dead letters and the offsets."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sized
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.client.producer.accumulator import ProducerTopic
from rayqueue.errors import RecordTooLarge, SchemaMismatch
from rayqueue.format.schema.schemas import MAX_COLUMNS
from rayqueue.producer import InternalProducer
from rayqueue.protocol.dead_letters import Failure, RecordContent, build_dead_letter
from rayqueue.stage.batch import Batch
from rayqueue.stage.spec import StageSpec
from rayqueue.types import ConsumerGroupMetadata, TopicPartition


class InvalidResult(Exception):
    """The function has returned something that no record can be blamed for, so the deployment must change."""


@dataclass
class PendingOutput:
    """What the next transaction writes. It stays in memory until then, so no transaction is open during a call.

    Attributes:
        results: The converted results, each with the partition of the source that it belongs to.
        letters: The failed records. A text in place of the content is the reason why that is missing.
        size: The memory of both, in bytes.
    """

    results: list[tuple[int, pa.RecordBatch]] = field(default_factory=list)
    letters: list[tuple[Failure, RecordContent | str]] = field(default_factory=list)
    size: int = 0

    def add_results(self, partition: int, results: list[pa.RecordBatch]) -> None:
        for result in results:
            self.results.append((partition, result))
            self.size += result.get_total_buffer_size()

    def add_letter(self, failure: Failure, content: RecordContent | str) -> None:
        self.letters.append((failure, content))
        self.size += 0 if isinstance(content, str) else len(content.value or b"")


class OutputProducer(InternalProducer):
    """The transactional producer of a stage's worker."""

    def __init__(self, spec: StageSpec, config: Mapping[str, Any]) -> None:
        super().__init__(config)
        self._spec = spec
        self._checked_names: set[str] = set()

    def find_target(self) -> ProducerTopic:
        """Returns the target, after looking it up if necessary."""
        target: ProducerTopic = self.call_core(self.core.find_topic, self._spec.target)[0]
        return target

    def find_target_columns(self, wanted: Collection[str]) -> Collection[str]:
        """Returns the target's columns. The first time that a wanted one is missing, it fetches the schema again."""
        target = self.find_target()
        missing = {name for name in wanted if name not in target.schema.declared} - self._checked_names
        if missing and target.typed:
            self.refresh_topic(target.name)
            if len(self._checked_names) > MAX_COLUMNS:  # The names in a failed result can come from its records.
                self._checked_names = set()
            self._checked_names |= missing
        return target.schema.declared

    def write(self, output: PendingOutput, offsets: list[TopicPartition], group: ConsumerGroupMetadata) -> None:
        """Begins a transaction, and adds the output and the offsets. The call can be repeated after an abort.

        Rows without keys go to a partition that depends only on their source, so that they keep their order.
        """
        self.begin_transaction()
        self.run_transactional(lambda manager: manager.keep_alive())  # A large result can take longer than the timeout.
        for source_partition, result in output.results:
            target = self.find_target()
            batches = self.core.route_table(target, result, None, source_partition % target.partition_count)
            self.append_table(target.name, batches)
        for failure, content in output.letters:
            self._send_letter(failure, content)
        self.send_offsets_to_transaction(offsets, group)

    def _send_letter(self, failure: Failure, content: RecordContent | str) -> None:
        assert self._spec.dead_letter_topic is not None
        send = partial(self.produce, self._spec.dead_letter_topic)
        try:
            letter = build_dead_letter(failure, content)
            send(letter.value, letter.key, headers=letter.headers)
        except RecordTooLarge as reason:
            send(None, headers=build_dead_letter(failure, str(reason)).headers)


class ResultBuilder:
    """Converts what one call returns to the columns of the target. It can run on the thread of the call."""

    def __init__(self, producer: OutputProducer, target: ProducerTopic, batch: Batch) -> None:
        self._producer = producer
        self._target = target
        self._batch = batch
        self._results: list[pa.RecordBatch] = []
        self._rows = 0

    def add(self, part: Any) -> None:
        """Adds None or a table.

        Raises:
            InvalidResult: The value is no table, or has the wrong columns.
            RayQueueError: A value does not fit its column, or a row is too large.
        """
        if _is_empty(part):
            return
        if isinstance(part, Mapping):
            part = {name: _as_array(column) for name, column in part.items()}
        inherited = self._batch.keys_and_headers
        if inherited is not None:
            inherited = inherited.slice(self._rows)
        producer = self._producer
        # A schema that lacks a new column such as `key` or `offset` would take it for metadata without an error.
        producer.find_target_columns(_column_names(part))
        try:
            result = producer.call_core(producer.core.convert_table, self._target, part, None, inherited)
        except SchemaMismatch as error:
            if error.has_wrong_columns:
                raise InvalidResult(str(error)) from error
            raise
        if result.num_rows:
            # Arrow may share the memory of a NumPy array that the function fills again in its next call.
            self._results.append(pa.concat_batches([result]))
            self._rows += result.num_rows

    def finish(self) -> list[pa.RecordBatch]:
        """Returns the results, or raises `InvalidResult` if they cannot inherit the keys and the headers."""
        if self._batch.keys_and_headers is not None and self._rows not in (0, len(self._batch)):
            raise InvalidResult(
                f"keep_key_and_headers needs one row for each record, but the function has returned {self._rows} rows "
                f"for {len(self._batch)} records. Omit that option, and return the key and the headers as columns."
            )
        return self._results


def _is_empty(part: Any) -> bool:
    """Returns whether a result has no rows. A table that was built from no rows often lacks its columns too."""
    if isinstance(part, np.ndarray | str | bytes):
        return False
    return part is None or (isinstance(part, Sized) and len(part) == 0)


def _column_names(part: Any) -> set[str]:
    """Returns the names in a table, a DataFrame, a dict of columns or a list of dicts. Any other value has none."""
    if isinstance(part, Mapping):
        return set(part)
    if isinstance(part, list | tuple):
        return {name for row in part if isinstance(row, Mapping) for name in row}
    if isinstance(part, pa.Table | pa.RecordBatch):
        return set(part.column_names)
    columns = getattr(part, "columns", None)
    return {name for name in columns if isinstance(name, str)} if isinstance(columns, Iterable) else set()


def _as_array(column: Any) -> Any:
    """Converts a list to an array of its objects. As in Ray Data, a function may return either kind of column."""
    return np.fromiter(column, object, len(column)) if isinstance(column, list | tuple) else column
