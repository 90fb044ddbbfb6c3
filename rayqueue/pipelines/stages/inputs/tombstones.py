"""Decides what a stage does with the tombstones of its source, and puts the forwarded ones among the results.

A tombstone deletes a key. In a table it would be a row of nulls, so the function receives it only if it selects the
column `tombstone`.
"""

# Decision: The function receives a batch without its tombstones, and the stage puts them among the results by their
#   keys. A batch ends only before a record whose key it deletes. In an untyped topic, a record with a key and without a
#   value is a tombstone.
# Reason: A batch that ends at each tombstone would starve the model on a topic with many deletions.
# Cost: The function must not change the keys. If it sorts its rows, a tombstone keeps its order only within its key.

from __future__ import annotations

import enum
from collections import defaultdict, deque
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.schema.log_schema import LogSchema, MetadataColumns, SchemaHistory, parse_key
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.errors import ConfigError
from rayqueue.pipelines.stages.spec import StageSpec


class TombstonePolicy(enum.Enum):
    PASS_TO_FUNCTION = "function"
    FORWARD = "forward"
    SKIP = "skip"
    STOP = "error"


def describe_choices(spec: StageSpec) -> str:
    """Returns the advice for a stage that cannot pass a tombstone."""
    forwarding = ", or with on_tombstone='forward' to write them to its targets" if spec.targets else ""
    return (
        f"Deploy the stage with on_tombstone='skip' to ignore deletions{forwarding}. To handle them in the function, "
        "add 'tombstone' to columns."
    )


def tombstone_column(spec: StageSpec, source: TopicInfo) -> str:
    """Returns the name under which the function can select the column `tombstone`."""
    if source.typed:
        return SchemaHistory(source.schema).current.names.tombstone
    decoded = () if spec.decoded_schema is None else pa.ipc.read_schema(pa.py_buffer(spec.decoded_schema)).names
    return MetadataColumns.for_columns(decoded).tombstone


def choose_policy(spec: StageSpec, source: TopicInfo, targets: Sequence[TopicInfo]) -> TombstonePolicy:
    if tombstone_column(spec, source) in (spec.columns or ()):
        return TombstonePolicy.PASS_TO_FUNCTION
    if spec.on_tombstone is not None:
        return TombstonePolicy(spec.on_tombstone)
    # The user has made no choice. Forwarding is safe only if the tombstone deletes the same key in the target.
    if len(targets) == 1 and _has_same_keys(spec, source, targets[0]):
        return TombstonePolicy.FORWARD
    return TombstonePolicy.STOP


def _has_same_keys(spec: StageSpec, source: TopicInfo, target: TopicInfo) -> bool:
    if target.key_column:
        return target.key_column == source.key_column and not _changes_key_encoding(source, target)
    is_decoded = spec.consumer_settings.get("value_format") or spec.consumer_settings.get("key_format")
    return spec.keep_key_and_headers or not (source.typed or is_decoded or target.typed)


def _changes_key_encoding(source: TopicInfo, target: TopicInfo) -> bool:
    """Returns whether one key column has integers and the other one does not, so that a key's bytes differ."""
    if not (source.key_column and target.key_column):
        return False
    return _has_integer_keys(source) != _has_integer_keys(target)


def _has_integer_keys(topic: TopicInfo) -> bool:
    return bool(pa.types.is_integer(SchemaHistory(topic.schema).current.declared[topic.key_column].storage))


def check_tombstones(spec: StageSpec, source: TopicInfo, targets: Sequence[TopicInfo]) -> None:
    """Raises `ConfigError` if `on_tombstone` cannot apply, or if a compacted source needs a choice that is missing."""
    policy = choose_policy(spec, source, targets)
    if policy is TombstonePolicy.PASS_TO_FUNCTION and spec.on_tombstone is not None:
        raise ConfigError("The function selects the column 'tombstone', so it handles tombstones. Omit on_tombstone.")
    if policy is TombstonePolicy.FORWARD and not targets:
        raise ConfigError(
            "A sink has no target to which it could forward tombstones. Add 'tombstone' to columns to handle them in "
            "the function, or pass on_tombstone='skip'."
        )
    for target in targets:
        if policy is TombstonePolicy.FORWARD and _changes_key_encoding(source, target):
            raise ConfigError(
                f"The key columns of {source.name!r} and {target.name!r} have different types, so a forwarded "
                "tombstone would not delete its key. Add 'tombstone' to columns to handle them in the function."
            )
    is_compacted = TopicConfig.parse_known(source.configs).compacted
    if policy is TombstonePolicy.STOP and spec.on_tombstone is None and is_compacted:
        raise ConfigError(
            f"The input topic {source.name!r} is compacted, so it can contain tombstones. The stage forwards them by "
            f"default only to a single target with the same keys. {describe_choices(spec)}"
        )


def tombstone_rows(schema: LogSchema, keys: Sequence[bytes | None]) -> pa.Table:
    """Returns the tombstones of some keys as a table for a target.

    Raises:
        ValueError: A key is no value of the target's key column.
    """
    if not schema.typed:
        return pa.table({"key": pa.array(keys, pa.binary()), "value": pa.nulls(len(keys), pa.binary())})
    flags = pa.array([True] * len(keys))
    if not schema.key_column:
        return pa.table({schema.names.key: pa.array(keys, pa.binary()), schema.names.tombstone: flags})
    kind = schema.declared[schema.key_column].storage
    values = [None if key is None else parse_key(key, kind) for key in keys]
    return pa.table({schema.key_column: pa.array(values, kind), schema.names.tombstone: flags})


def merged_order(
    record_keys: Sequence[bytes | None], is_tombstone: Sequence[bool], result_keys: Sequence[bytes | None]
) -> npt.NDArray[np.int64]:
    """Returns the order in which to write the results of a call and its tombstones.

    The n-th result with a key belongs to the n-th record with that key, and any further ones to the last. A tombstone
    follows all results of earlier records. A call has no record after the tombstone of its key, so the order of each
    key is right even if the function drops, adds or sorts rows.

    Returns:
        The indices of the rows in a table that has the results first, and then the tombstones.
    """
    records_by_key: dict[bytes | None, deque[int]] = defaultdict(deque)
    tombstones = []
    for row, key in enumerate(record_keys):
        if is_tombstone[row]:
            tombstones.append(row)
        else:
            records_by_key[key].append(row)
    origins = np.full(len(result_keys), -1, np.int64)
    for index, key in enumerate(result_keys):
        if rows := records_by_key.get(key):
            origins[index] = rows.popleft() if len(rows) > 1 else rows[0]
    earliest_from_here = np.minimum.accumulate(origins[::-1])[::-1]
    places = np.searchsorted(earliest_from_here, tombstones)
    return np.insert(np.arange(len(origins)), places, len(origins) + np.arange(len(tombstones)))
