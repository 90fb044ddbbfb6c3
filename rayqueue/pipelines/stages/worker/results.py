"""Validates what a stage's function returns, and converts it to the columns of the targets."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sized
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.client.conversion.dict_columns import as_columns
from rayqueue.client.conversion.foreign_tensors import as_numpy, is_tensor
from rayqueue.client.conversion.large_inputs import divide
from rayqueue.client.conversion.schema_cache import per_schema
from rayqueue.client.conversion.table_converter import has_position
from rayqueue.client.conversion.tables import CONVERSION_ERRORS
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.format.batch_header import HAS_TOMBSTONES
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.util.instance_values import unpack_instance
from rayqueue.errors import InvalidRecord, RecordTooLarge, SchemaMismatch, SerializationError
from rayqueue.pipelines.stages.calls import UNKNOWN_PARTITION, EncodedRows, Result
from rayqueue.pipelines.stages.inputs import tombstones
from rayqueue.pipelines.stages.records import HEADERS, KEY, PARTITION, TOMBSTONE, Batch
from rayqueue.pipelines.stages.spec import StageSpec


class InvalidResult(Exception):
    """The function has returned something that no record can be blamed for, so the deployment must change."""


class Targets(Protocol):
    """The methods of `OutputProducer` that convert results. `apply_stage` implements them without a cluster."""

    def find_target(self, name: str) -> ProducerTopic: ...

    def find_target_columns(self, name: str, wanted: Collection[str]) -> Collection[str]: ...

    def convert_result(self, target: ProducerTopic, table: Any, inherited: pa.Table | None) -> pa.RecordBatch:
        """Returns a copy, because the function can fill the same NumPy array again in its next call."""


class ResultBuilder:
    """Collects the results of one call, on the thread of the call.

    Attributes:
        table: The records that the function receives.

    Raises:
        RayQueueError: A target cannot be looked up.
    """

    def __init__(self, spec: StageSpec, producer: Targets, batch: Batch, forwards_tombstones: bool) -> None:
        self.table, self._metadata = batch.without_tombstones()
        self._spec = spec
        self._producer = producer
        self._batch = batch
        self._forwards_tombstones = forwards_tombstones
        self._targets = {name: producer.find_target(name) for name in spec.targets}
        self._results: dict[str, list[Result]] = {name: [] for name in spec.targets}
        self._row_counts = dict.fromkeys(spec.targets, 0)

    def add(self, part: Any) -> None:
        """Adds None, a table, or a dict with one of those for each of several targets.

        Raises:
            InvalidResult: The value has none of these forms, or has the wrong columns.
            RayQueueError: A value does not fit its column, or the target would reject a row.
        """
        if _is_empty(part):
            return
        if not self._targets:
            raise InvalidResult(
                f"The stage has no target, but the function has returned a {type(part).__name__}. Return None."
            )
        if not self._spec.returns_by_topic:
            if isinstance(part, Mapping) and any(isinstance(value, pa.Table) for value in part.values()):
                raise InvalidResult("The function has returned a dict of tables. Pass a list of topics as the target.")
            self._add_table(self._spec.targets[0], part)
            return
        if not isinstance(part, Mapping):
            raise InvalidResult(
                f"The stage has a list of targets, so the function must return a dict from topic to batch, not a "
                f"{type(part).__name__}."
            )
        for name, table in part.items():
            if name not in self._targets:
                raise InvalidResult(f"{name!r} is not one of the stage's targets ({', '.join(self._targets)}).")
            if not _is_empty(table):
                self._add_table(name, table)

    def _add_table(self, name: str, table: Any) -> None:
        target = self._targets[name]
        table = _as_table(table)
        names = _column_names(table)
        # A schema that lacks a new column such as `key` or `offset` would take it for metadata without an error.
        declared = self._producer.find_target_columns(name, names)
        partition_column = self._batch.partition_column
        # The producer would reject the column `partition`, unless the rest of the position goes with it.
        rejects_partition = partition_column not in declared and not has_position(names, target.schema.names)
        drops_partition = rejects_partition and partition_column in names and len(names) > 1
        copy = None if drops_partition or self._spec.keep_key_and_headers else _copy_unchanged(target, table)
        for piece in divide(table) if copy is None else [table]:
            start = self._row_counts[name]
            partitions = _passed_partitions(piece, partition_column) if partition_column in names else None
            if partitions is not None and drops_partition:
                piece = _without_column(piece, partition_column)
            inherited = None
            if self._spec.keep_key_and_headers:
                inherited = self._metadata.select([KEY, HEADERS]).slice(start)
            rows = self._convert(target, piece, inherited) if copy is None else copy
            if rows.num_rows:
                if partitions is None:
                    partitions = self._implied_partitions(start, rows.num_rows)
                self._results[name].append(Result(name, rows, partitions))
                self._row_counts[name] += rows.num_rows

    def _convert(self, target: ProducerTopic, table: Any, inherited: pa.Table | None) -> pa.RecordBatch:
        try:
            rows = self._producer.convert_result(target, table, inherited)
        except SchemaMismatch as error:
            if error.has_wrong_columns:
                raise InvalidResult(str(error)) from error
            raise
        if target.typed and target.layout_of(rows).attributes & HAS_TOMBSTONES:
            target.check_tombstone_is_routable()
        return rows

    def _implied_partitions(self, start: int, count: int) -> npt.NDArray[np.int64]:
        """Returns the input partitions of results that lack the column `partition`."""
        sources = self._metadata[PARTITION]
        if self._spec.batch_by_partition:
            return np.full(count, sources[0].as_py(), np.int64)
        if self._spec.keep_key_and_headers:
            return np.array(sources.slice(start, count), np.int64)
        return np.full(count, UNKNOWN_PARTITION, np.int64)

    def finish(self) -> tuple[Result, ...]:
        """Returns the results with the forwarded tombstones.

        Raises:
            InvalidResult: The results cannot inherit the keys and the headers, or a tombstone does not fit a target.
        """
        results: list[Result] = []
        for name, target in self._targets.items():
            count = self._row_counts[name]
            if self._spec.keep_key_and_headers and count not in (0, self.table.num_rows):
                raise InvalidResult(
                    f"keep_key_and_headers needs one row for each record, but the function has returned {count} rows "
                    f"for {self.table.num_rows} records. Omit that option, and return the key and the headers as "
                    "columns."
                )
            if self._forwards_tombstones and self._batch.has_tombstones:
                results += self._with_tombstones(target, self._results[name])
            else:
                results += self._results[name]
        return tuple(results)

    def _with_tombstones(self, target: ProducerTopic, results: list[Result]) -> list[Result]:
        metadata = self._batch.metadata
        deleted = metadata.filter(metadata[TOMBSTONE])
        inherited = deleted.select([KEY, HEADERS]) if self._spec.keep_key_and_headers else None
        try:
            target.check_tombstone_is_routable()
            rows = self._convert(target, tombstones.tombstone_rows(target.schema, deleted[KEY].to_pylist()), inherited)
        except InvalidRecord, RecordTooLarge:
            raise  # The target rejects only this tombstone, for example because it has no key.
        except (ValueError, OverflowError, SchemaMismatch) as error:
            raise InvalidResult(
                f"A tombstone cannot be forwarded to {target.name!r}: {str(error).rstrip('.')}. Handle tombstones in "
                "the function, or pass on_tombstone='skip'."
            ) from error
        parts = [*results, Result(target.name, rows, np.array(deleted[PARTITION], np.int64))]
        schema = target.schemas.version_of(rows)
        if any(target.schemas.version_of(result.rows).version != schema.version for result in results):
            return parts  # The schema has changed during the call. This order is also right for each key.
        result_keys = [key for result in results for key in schema.record_keys(result.rows).to_pylist()]
        order = tombstones.merged_order(metadata[KEY].to_pylist(), metadata[TOMBSTONE].to_pylist(), result_keys)
        partitions = np.concatenate([part.source_partitions for part in parts])[order]
        return [Result(target.name, _take(schema, [part.rows for part in parts], order), partitions)]


def _copy_unchanged(target: ProducerTopic, table: Any) -> EncodedRows | None:
    """Returns a copy of a small table that needs no conversion, or None if it needs `convert_result`."""
    try:
        if (copy := target.copy_unchanged(table, None)) is None:
            return None
        target.check_converted(copy)
    except InvalidRecord, SchemaMismatch, SerializationError:
        return None
    size = max(1, copy.message_size - target.metadata_size)
    return EncodedRows(copy.content, copy.schema.stored(copy.attributes), copy.count, size)


def _take(schema: LogSchema, batches: list[pa.RecordBatch], order: npt.NDArray[np.int64]) -> pa.RecordBatch:
    """Returns rows from several stored batches as one. The batches can differ in their optional columns."""
    tables = [pa.Table.from_batches([batch]) for batch in batches]
    (rows,) = pa.concat_tables(tables, promote_options="default").take(order).combine_chunks().to_batches()
    if not schema.typed:
        return rows
    columns = dict(zip(rows.schema.names, rows.columns, strict=True))
    names = schema.names
    rescued = None
    if names.rescued_error in columns:
        rescued = columns[names.rescued_value], columns[names.rescued_error]
    return schema.build_batch(
        [columns[name] for name in schema.declared],
        columns[names.timestamp],
        keys=columns.get(names.key),
        headers=columns.get(names.headers),
        tombstones=columns[names.tombstone].fill_null(False),
        rescued=rescued,
    )


def _as_table(result: Any) -> Any:
    """Unpacks the instances in a list, and converts the columns of a dict."""
    if isinstance(result, list | tuple):
        return list(map(unpack_instance, result))
    try:
        return as_columns(result)
    except SchemaMismatch as error:  # It concerns the kind of a column, and none of its values.
        raise InvalidResult(str(error)) from error


def _is_empty(part: Any) -> bool:
    """Returns whether a result has no rows. A table that was built from no rows often lacks its columns too."""
    if isinstance(part, np.ndarray | str | bytes) or is_tensor(part):
        return False
    return part is None or (isinstance(part, Sized) and len(part) == 0)


def _column_names(table: Any) -> Collection[str]:
    """Returns the names in a table, a DataFrame, a dict of columns or a list of dicts. Any other value has none."""
    if isinstance(table, Mapping):
        return set(table)
    if isinstance(table, list | tuple):
        return {name for row in table if isinstance(row, Mapping) for name in row}
    if isinstance(table, pa.Table | pa.RecordBatch):
        return _names_in(table.schema)
    columns = getattr(table, "columns", None)
    return {name for name in columns if isinstance(name, str)} if isinstance(columns, Iterable) else set()


@per_schema
def _names_in(schema: pa.Schema) -> frozenset[str]:
    return frozenset(schema.names)


def _passed_partitions(table: Any, name: str) -> npt.NDArray[np.int64] | None:
    """Returns the column `partition` of a result, or None if the function uses that name for something else."""
    try:
        values = [as_numpy(row.get(name)) for row in table] if isinstance(table, list | tuple) else table[name]
        column = values if isinstance(values, pa.Array | pa.ChunkedArray) else pa.array(values)
        if column.null_count or not pa.types.is_integer(column.type):
            column = column.cast(pa.int64()).fill_null(UNKNOWN_PARTITION)
        return np.array(column.to_numpy(), np.int64)
    except (*CONVERSION_ERRORS, AttributeError):
        return None


def _without_column(table: Any, column: str) -> Any:
    if isinstance(table, Mapping):
        return {name: values for name, values in table.items() if name != column}
    if isinstance(table, list | tuple):
        return [{name: value for name, value in row.items() if name != column} for row in table]
    if isinstance(table, pa.Table | pa.RecordBatch):
        return table.drop_columns([column])
    return table.drop(columns=column) if hasattr(table, "iloc") else table
