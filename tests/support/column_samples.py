"""A column of every Arrow type, and of the extension types of Arrow, Ray, pandas and users."""

from __future__ import annotations

import uuid
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
from ray.data.extensions import ArrowPythonObjectArray, ArrowTensorArray, ArrowTensorType


@dataclass
class Box:
    content: Any


class Length(pa.ExtensionType):
    """A user-defined type with a parameter."""

    def __init__(self, unit: str) -> None:
        self.unit = unit
        super().__init__(pa.float64(), "tests.length")

    def __arrow_ext_serialize__(self) -> bytes:
        return self.unit.encode()

    @classmethod
    def __arrow_ext_deserialize__(cls, storage_type: pa.DataType, serialized: bytes) -> Length:
        return cls(serialized.decode())


pa.register_extension_type(Length("m"))

IMAGES = np.arange(2 * 4 * 2 * 3, dtype=np.uint8).reshape(2, 4, 2, 3)


def _with_null(array: pa.Array) -> pa.Array:
    """Returns the two values of an array with a null between them."""
    return array.take(pa.array([0, None, 1]))


def _numbers(kind: pa.DataType) -> pa.Array:
    return pa.array([0, None, 1], kind)


def _tensors(*values: Any) -> pa.Array:
    ragged = np.empty(len(values), object)
    ragged[:] = values
    return _with_null(ArrowTensorArray.from_numpy(ragged if values[0].shape != values[1].shape else np.stack(values)))


def _sliced_matrices() -> pa.Array:
    """Arrow's `take` misreads this slice. The buffer has spare items, so that it does not read foreign memory."""
    vectors = pa.FixedSizeListArray.from_arrays(pa.array(range(64), pa.int8()), 2)
    return pa.FixedSizeListArray.from_arrays(vectors, 2, mask=pa.array(np.arange(16) == 2)).slice(1, 3)


def _extension(kind: pa.DataType, first: Any, second: Any) -> pa.Array:
    return kind.wrap_array(pa.array([first, None, second], kind.storage_type))


_INTEGERS = [pa.int8(), pa.int16(), pa.int32(), pa.int64(), pa.uint8(), pa.uint16(), pa.uint32(), pa.uint64()]
_TIMES = [pa.date32(), pa.time32("s"), pa.time64("us"), pa.timestamp("ns"), pa.timestamp("ms", "Europe/Berlin")]
_TEXTS = [pa.string(), pa.large_string(), pa.string_view(), pa.binary(), pa.large_binary(), pa.binary_view()]
_LISTS = [pa.list_(pa.int8()), pa.large_list(pa.int8()), pa.list_(pa.int8(), 2)]

# Each column has a value, a null and another value.
STANDARD = {
    str(column.type): column
    for column in [
        pa.nulls(3),
        pa.array([True, None, False]),
        *map(_numbers, [*_INTEGERS, *_TIMES, pa.duration("ms"), pa.float32(), pa.float64()]),
        _numbers(pa.float32()).cast(pa.float16()),
        pa.array([0, None, 86_400_000], pa.date64()),
        pa.array([(1, 2, 3), None, (0, 0, -1)], pa.month_day_nano_interval()),
        *(
            pa.array([Decimal("1.25"), None, Decimal("-3")], decimal(6, 2))
            for decimal in (pa.decimal32, pa.decimal64, pa.decimal128, pa.decimal256)
        ),
        *(pa.array(["ab", None, "a text that is not inlined"], kind) for kind in _TEXTS),
        pa.array([b"ab", None, b"\xff\0"], pa.binary(2)),
        *(pa.array([[1, None], None, [3, 4]], kind) for kind in _LISTS),
        _sliced_matrices(),
        pa.array([{"a": 1, "b": "x"}, None, {"a": None, "b": "y"}]),
        pa.array([[("a", 1)], None, []], pa.map_(pa.string(), pa.int8(), keys_sorted=True)),
        pa.array(["b", None, "a"], pa.dictionary(pa.int32(), pa.string())),
        pa.array([7, None, 7], pa.dictionary(pa.uint32(), pa.int64())),
    ]
}
TENSORS = {
    "Ray tensor": _tensors(*IMAGES),
    "Ray tensor, version 1": _extension(ArrowTensorType((2, 1), pa.float32()), [1, 2], [3, 4]),
    "Ray tensor of booleans": _tensors(*(IMAGES % 5 == 0)),
    "Ray tensor of times": _tensors(*IMAGES.astype("M8[ms]")),
    "Ray tensor of strings": _tensors(np.array(["a", "üb"]), np.array(["", "cd"])),
    "Ray ragged tensor": _tensors(IMAGES[0], IMAGES[1, :3]),
    "Ray ragged vector": _tensors(np.ones(2, "f4"), np.ones(0, "f4")),
    "Arrow tensor": _with_null(pa.FixedShapeTensorArray.from_numpy_ndarray(IMAGES)),
    "Arrow permuted tensor": _extension(
        pa.fixed_shape_tensor(pa.uint8(), [4, 2, 3], dim_names=["h", "w", "c"], permutation=[2, 0, 1]),
        *IMAGES.reshape(2, -1),
    ),
}
EXTENSIONS = {
    **TENSORS,
    "UUID": _extension(pa.uuid(), uuid.UUID(int=1).bytes, uuid.UUID(int=2**127).bytes),
    "JSON": _extension(pa.json_(), "{}", "[1]"),
    "bool8": _extension(pa.bool8(), 1, 0),
    "opaque": _extension(pa.opaque(pa.binary(), "geometry", "postgis"), b"\xff", b""),
    "period": pa.array(pd.array(["2026-01", None, "2026-02"], "period[M]")),
    "interval": pa.array(pd.arrays.IntervalArray.from_tuples([(0, 1), None, (1, 2.5)])),
    "user-defined": _extension(Length("km"), 1.5, 2.5),
    "Python object": _with_null(ArrowPythonObjectArray.from_objects([Box(1), Box("a")])),
}
SUPPORTED = STANDARD | EXTENSIONS


def _scaled(precision: int, scale: int) -> pa.Array:
    return pa.array([1, None, -3], pa.decimal128(precision, 0)).view(pa.decimal128(precision, scale))


def _older_intervals() -> list[pa.Array]:
    """Returns Arrow's two older interval types, which only a recent pyarrow can create."""
    if not hasattr(pa, "month_interval"):
        return []
    return [
        pa.array([(14,), None, (-1,)], pa.month_interval()),
        pa.array([(1, -2), None, (0, 3)], pa.day_time_interval()),
    ]


# Further types that a topic accepts. Parquet or DuckDB lacks each of them, or changes it.
UNUSUAL = {
    str(column.type): column
    for column in [
        pa.array([{}, None, {}], pa.struct([])),
        pa.array([b"", None, b""], pa.binary(0)),
        pa.array([[], None, []], pa.list_(pa.int8(), 0)),
        pa.array([[(1, "a")], None, []], pa.map_(pa.int8(), pa.string())),
        *(_scaled(5, -2), _scaled(5, 7), _scaled(38, -60)),
        *map(_numbers, [pa.timestamp("s"), pa.time64("ns"), pa.duration("ns")]),
        *(_numbers(kind).dictionary_encode() for kind in (pa.float64(), pa.duration("s"), pa.decimal128(3, 1))),
        *(pa.array(["b", None, "a"], kind).dictionary_encode() for kind in (pa.large_string(), pa.string_view())),
        *_older_intervals(),
    ]
}

UNSUPPORTED = [
    pa.sparse_union([pa.field("a", pa.int8())]),
    pa.dense_union([pa.field("a", pa.int8())]),
    pa.run_end_encoded(pa.int32(), pa.int8()),
    pa.list_view(pa.int8()),
    pa.large_list_view(pa.int8()),
    pa.dictionary(pa.int8(), pa.string(), ordered=True),
    pa.dictionary(pa.int8(), pa.list_(pa.int8())),
    pa.dictionary(pa.int8(), pa.uuid()),
    pa.list_(pa.dictionary(pa.int8(), pa.string())),
    pa.opaque(pa.uuid(), "a", "b"),
    pa.opaque(pa.list_view(pa.int8()), "a", "b"),
    ArrowTensorType((2,), pa.string()),
]


def nested(column: pa.Array) -> dict[str, pa.Array]:
    """Returns a column by itself and inside each kind of container. The second row of each result is null."""
    is_null = pa.array([False, True, False])
    offsets = pa.array([0, None, 2, 3], pa.int32())
    return {
        "alone": column,
        "in_struct": pa.StructArray.from_arrays([column, pa.array([1, 2, 3])], ["a", "b"], mask=is_null),
        "in_list": pa.ListArray.from_arrays(offsets, column),
        "in_fixed_list": pa.FixedSizeListArray.from_arrays(column, 1, mask=is_null),
        "in_map": pa.MapArray.from_arrays(offsets, pa.array(["a", "b", "c"]), column),
    }
