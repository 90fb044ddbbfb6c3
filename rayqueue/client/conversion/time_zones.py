"""Rejects the times without a zone in a table, where they could mean two instants. `local_time` has the reason."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import lru_cache
from typing import Any, NamedTuple

import pyarrow as pa

from rayqueue.client.conversion.local_time import is_naive_pandas_time, local_zone
from rayqueue.client.conversion.python_values import nested_values
from rayqueue.common.format.schema.column_types import ColumnType, flatten
from rayqueue.common.format.schema.schemas import leaf_types
from rayqueue.errors import SchemaMismatch


class TimeOrigin(NamedTuple):
    """What a writer knows about the times without a zone in its tables.

    Attributes:
        utc_columns: The columns whose times are known to be in UTC.
        zone: The `local_zone` of another process that may have made the tables, such as the driver of a job.
    """

    utc_columns: Collection[str] = ()
    zone: str = ""

    def conflicting_zone(self, column: str) -> str:
        """Returns the zone other than UTC that the times of a column could be in, or ""."""
        return "" if column in self.utc_columns else local_zone() or self.zone


UNKNOWN_ORIGIN = TimeOrigin()


def contains_zone(kind: pa.DataType) -> bool:
    """Returns whether a type is or contains a timestamp with a time zone."""
    return any(getattr(leaf, "tz", None) for leaf in leaf_types(kind))


# This form is only for storage types, because an extension type need not be hashable.
has_zone = lru_cache(maxsize=1024)(contains_zone)


def find_in_array(array: pa.Array, target: ColumnType) -> list[str] | None:
    """Returns the path to a field that has a time without the zone that `target` needs, or None.

    The path is empty for the array itself. The search ignores what the conversion rejects for another reason.
    """
    types = pa.types
    kind = array.type
    if not has_zone(target.storage) or array.null_count == len(array):
        return None
    if types.is_dictionary(kind):
        return find_in_array(array.dictionary, target)
    if types.is_timestamp(kind):
        return [] if kind.tz is None and types.is_timestamp(target.storage) else None
    if isinstance(array, pa.ExtensionArray) or not (kind.num_fields and target.children):
        return None  # A tensor has NumPy's times.
    for name, values, child in _paired_children(array, target):
        if (path := find_in_array(values, child)) is not None:
            return [name, *path] if name else path
    return None


def _paired_children(array: pa.Array, target: ColumnType) -> Iterable[tuple[str, pa.Array, ColumnType]]:
    """Returns the children of a nested array, each with its name and the type that stores it. An item has no name."""
    types = pa.types
    is_map = types.is_map(target.storage)
    if types.is_struct(array.type):
        fields = {child.field.name: child for child in target.children}
        if is_map:
            fields = dict.fromkeys(array.type.names, target.children[0].children[1])
        named = zip(array.type.names, flatten(array), strict=True)
        return [(name, values, fields[name]) for name, values in named if name in fields]
    if not isinstance(array, (pa.ListArray, pa.LargeListArray, pa.FixedSizeListArray)):  # A map is a `ListArray` too.
        return []
    (items,) = flatten(array)
    if is_map and types.is_struct(items.type):
        return [("", *pair) for pair in zip(flatten(items), target.children[0].children, strict=False)]
    return [("", items, target.children[0])]


def find_in_objects(values: Iterable[Any], target: ColumnType) -> list[str] | None:
    """Works like `find_in_array` for the Python objects in a column, of which only a `pandas.Timestamp` counts."""
    if not has_zone(target.storage):
        return None
    if not target.children:
        return [] if any(map(is_naive_pandas_time, values)) else None
    for value in values:
        for name, child, items in nested_values(value, target):
            if (path := find_in_objects(items, child)) is not None:
                return [name, *path] if name else path
    return None


def missing_zone(path: list[str], topic: str, zone: str) -> SchemaMismatch:
    """Returns the error for a field that a search has found. It applies to every row, like a missing column."""
    field = ".".join(path)
    return SchemaMismatch(
        f"Column {field!r} of topic {topic!r} has a time zone, but the table has times without one. They could be in "
        f"UTC or in the local zone {zone}. Give them their zone with .dt.tz_localize(zone) in pandas, "
        ".dt.replace_time_zone(zone) in Polars, or pyarrow.compute.assume_timezone(column, zone). Ray Data converts "
        "times to UTC and removes their zone in map, flat_map, from_items and NumPy batches. After such a step, add "
        "the zone in map_batches with batch_format='pyarrow' or 'pandas'.",
        has_wrong_columns=True,
        field=field,
    )
