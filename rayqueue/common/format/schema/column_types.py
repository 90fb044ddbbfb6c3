"""The declared type of a column, and the plain Arrow type in which the log stores it.

The log stores only *storage types*, which contain no extension types, dictionaries or views. A consumer converts the
stored arrays back to the declared type.

When Arrow reads a schema, it passes the metadata of each extension type to the code that the process has registered
for that name. That code may unpickle the metadata, and the servers run inside Ray workers, which can have any type
registered. rayqueue therefore renames Arrow's metadata keys before Arrow sees a schema. The result is an *opaque*
field, which has the extension's storage type and carries the extension's name and metadata as inert bytes.

Source: the Arrow columnar format ("Extension types" and "Canonical extension types").
"""

# Decision: The log stores only storage types, and only consumers convert back. The leader checks the shapes of tensors.
# Reason: Ray unpickles Python objects whenever a value is accessed. It also unpickles tensor metadata if
#   `RAY_DATA_AUTOLOAD_CLOUDPICKLE_TENSOR_METADATA` is set, and its tensors read memory by their shape, not by their
#   length.
# Cost: Other Arrow libraries see only the storage types in a segment. A consumer encodes dictionaries again.

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.errors import SchemaMismatch

MAX_DEPTH = 16
_FLOAT_NAMES = {"halffloat": "float16", "float": "float32", "double": "float64"}
# The name of a field is followed by a colon, so it does not match.
_ARROW_FLOAT_NAME = re.compile(r"(?:^|(?<=[<=])|(?<=[:,] ))(?:halffloat|float|double)(?=$|[,>]| not null| \(')")
# The field metadata that lists the values of a dictionary in their order, as JSON.
CATEGORIES_KEY = b"rayqueue:categories"

PICKLED_OBJECT = "ray.data.arrow_pickled_object"
UUID = "arrow.uuid"
JSON = "arrow.json"
_ARROW_TENSOR = "arrow.fixed_shape_tensor"
_ARROW_RAGGED_TENSOR = "arrow.variable_shape_tensor"
_RAY_TENSORS = ("ray.data.arrow_tensor", "ray.data.arrow_tensor_v2")
_RAY_RAGGED_TENSOR = "ray.data.arrow_variable_shaped_tensor"

# The prefixes have the same length, so one can replace the other in a serialized schema.
_ARROW_PREFIX = b"ARROW:extension:"
_OPAQUE_PREFIX = b"rayqueue:opaque:"

_MAX_DIMENSIONS = 32
# The limit for the product of a tensor's dimensions, in which an empty dimension counts as 1.
_MAX_TENSOR_ITEMS = 2**31 - 1
_MAX_BINARY_WIDTH = (2**31 - 1) // 8  # Arrow counts the bits of a fixed-size value in an int32.
_MAX_CODE_POINT = 0x10FFFF
# Arrays with 32-bit offsets can be joined only up to 2 GB.
_MAX_CHUNK_BYTES = 1 << 30
_PLAIN_VIEWS = {pa.string_view().id: pa.string(), pa.binary_view().id: pa.binary()}

Int64Array = npt.NDArray[np.int64]


def read_opaque_schema(data: bytes) -> pa.Schema:
    """Returns the schema in an IPC message with all extension types opaque. It runs no code of an extension type."""
    return pa.ipc.read_schema(pa.py_buffer(with_opaque_extensions(data)))


def with_opaque_extensions(data: bytes) -> bytes:
    """Returns the IPC message of a schema with all extension types opaque. Its size does not change."""
    return data.replace(_ARROW_PREFIX, _OPAQUE_PREFIX)


@dataclass(frozen=True)
class Tensor:
    """The layout of a tensor type.

    A fixed-shape tensor is stored as a flat list. A ragged tensor is stored as a struct with the flat list in `data`
    and the dimensions in `shape`.

    Attributes:
        item_type: The storage type of the items.
        ndim: The number of dimensions.
        shape: The dimensions in the order of the storage, or None for a ragged tensor.
        axes: For each dimension of the value, its position in `shape`.
        dtype: The NumPy dtype of the items, which is `object` if NumPy has no equivalent.
    """

    item_type: pa.DataType
    ndim: int
    shape: tuple[int, ...] | None
    axes: tuple[int, ...]
    dtype: np.dtype[Any]

    @property
    def value_shape(self) -> tuple[int, ...] | None:
        """The shape of each value as a NumPy array, or None for a ragged tensor."""
        return None if self.shape is None else tuple(self.shape[axis] for axis in self.axes)

    def split(self, array: pa.Array) -> tuple[pa.Array, Int64Array]:
        """Returns the items of all non-null tensors in a storage array, and their shapes as (tensors, ndim).

        Raises:
            ValueError: A shape does not match its data, or a tensor contains a null.
        """
        count = len(array) - array.null_count
        if self.shape is not None:
            data = array
            shapes = np.broadcast_to(np.array(self.shape, np.int64), (count, self.ndim))
        else:
            data, dimensions = array.flatten()
            sizes = dimensions.flatten()
            if data.null_count != array.null_count or dimensions.null_count != array.null_count or sizes.null_count:
                raise ValueError("the data or the shape of a tensor is null")
            if (list_lengths(dimensions) != self.ndim).any():
                raise ValueError(f"a tensor does not have {self.ndim} dimensions")
            shapes = fixed_width_values(sizes, np.dtype(f"i{sizes.type.byte_width}")).astype(np.int64)
            shapes = shapes.reshape(count, self.ndim)
            with np.errstate(over="ignore"):
                is_too_large = np.maximum(shapes, 1).prod(axis=1, dtype=np.float64) > _MAX_TENSOR_ITEMS
            if (shapes < 0).any() or is_too_large.any():
                raise ValueError("a tensor has a negative dimension or is too large")
        if (list_lengths(data) != shapes.prod(axis=1)).any():
            raise ValueError("the number of items in a tensor does not match its shape")
        items = data.flatten()
        if items.null_count:
            raise ValueError("a tensor contains a null")
        if self.dtype.kind == "U" and (fixed_width_values(items, self.dtype).view(np.uint32) > _MAX_CODE_POINT).any():
            raise ValueError("a tensor of strings is not valid Unicode")
        return items, shapes


class ColumnType:
    """The declared type of a column or of a nested field. Creating one runs no deserializer of an extension type.

    Args:
        field: The field. Its extension types can be Python objects, Arrow's field metadata, or opaque.
        depth: The number of types that enclose the field.

    Attributes:
        base: The field's type without its own extension type.
        storage: The type in the log.
        children: The fields of a struct, the item of a list, or the entries struct of a map.
        extension: The name of the extension type, or "".
        metadata: The serialized parameters of the extension type.
        is_opaque: Whether the extension type is hidden from Arrow.
        tensor: The layout if the extension type is a tensor, and otherwise None.
        has_extension: Whether this field or a nested one has an extension type.
        is_plain: Whether the declared type is the storage type.

    Raises:
        SchemaMismatch: The log cannot store the type.
    """

    def __init__(self, field: pa.Field, depth: int = 0) -> None:
        if depth > MAX_DEPTH:
            raise SchemaMismatch(f"The type is nested more than {MAX_DEPTH} levels deep. Flatten it.")
        self.field = field
        self.base = field.type
        keys = field.metadata or {}
        self._categories = keys.get(CATEGORIES_KEY, b"") if pa.types.is_dictionary(self.base) else b""
        self.is_opaque = _OPAQUE_PREFIX + b"name" in keys
        prefix = _OPAQUE_PREFIX if self.is_opaque else _ARROW_PREFIX
        if isinstance(self.base, pa.BaseExtensionType):
            # Serializing is the only way to get the metadata of a type that is implemented in C++.
            keys = read_opaque_schema(pa.schema([("", self.base)]).serialize().to_pybytes()).field(0).metadata
            self.base = self.base.storage_type
            self.is_opaque = False
            prefix = _OPAQUE_PREFIX
        self.extension: str = keys.get(prefix + b"name", b"").decode(errors="replace")
        self.metadata: bytes = keys.get(prefix + b"metadata", b"") if self.extension else b""
        for text in (field.name.encode(), self.extension.encode(), self.metadata, self._categories):
            if _ARROW_PREFIX in text or _OPAQUE_PREFIX in text:
                raise SchemaMismatch(f"Field {field.name!r} contains the name of a reserved metadata key. Rename it.")

        kind = self.base
        types = pa.types
        self.children: list[ColumnType] = []
        if is_list(kind) or types.is_struct(kind) or types.is_map(kind):
            depth += not types.is_map(kind)  # The entries of a map are not a level of their own.
            self.children = [ColumnType(kind.field(index), depth) for index in range(kind.num_fields)]
            self.storage = with_fields(kind, [child.storage_field for child in self.children])
        elif types.is_dictionary(kind):
            self.storage = _leaf_storage(kind.value_type)
        else:
            self.storage = _leaf_storage(kind)
        self.has_extension: bool = bool(self.extension) or any(child.has_extension for child in self.children)
        self.is_plain: bool = not self.has_extension and self.storage == kind
        if self.is_pickled and kind != pa.large_binary() or self.extension == UUID and kind != pa.binary(16):
            raise SchemaMismatch(
                f"The extension type {self.extension} cannot have the storage type {format_type(kind)}."
            )
        try:
            self.tensor = _parse_tensor(self)
        except (ValueError, TypeError, LookupError, RecursionError) as error:
            raise SchemaMismatch(f"Field {field.name!r} has an invalid {self.extension} type: {error}.") from error

    @property
    def is_pickled(self) -> bool:
        """Whether the values are pickled Python objects."""
        return self.extension == PICKLED_OBJECT

    @property
    def is_json(self) -> bool:
        """Whether the values are JSON texts."""
        return self.extension == JSON and self.storage in (pa.string(), pa.large_string())

    @cached_property
    def has_pickles(self) -> bool:
        """Whether this field or a nested one contains pickled Python objects."""
        return any(node.is_pickled for node in self.walk())

    @property
    def has_encoded_values(self) -> bool:
        """Whether this field or a nested one is a dictionary, a string view or a binary view."""
        return any(pa.types.is_dictionary(node.base) or node.base.id in _PLAIN_VIEWS for node in self.walk())

    @cached_property
    def categories(self) -> list[Any]:
        """The known values of a dictionary, in their order."""
        value_class: Any = category_class(self.storage)
        return msgspec.json.decode(self._categories or b"[]", type=list[value_class])

    @property
    def storage_field(self) -> pa.Field:
        """The field with its storage type and without metadata."""
        return pa.field(self.field.name, self.storage, self.field.nullable)

    def walk(self) -> Iterator[ColumnType]:
        """Yields this type and all nested ones."""
        yield self
        for child in self.children:
            yield from child.walk()

    def to_field(self, is_visible: Callable[[ColumnType], bool] = lambda node: False) -> pa.Field:
        """Returns the declared field with its extension types as metadata, and without any other metadata.

        Args:
            is_visible: Selects the extension types that get Arrow's own keys. The others are opaque.
        """
        keys = {CATEGORIES_KEY: self._categories} if self._categories else {}
        if self.extension:
            prefix = _ARROW_PREFIX if is_visible(self) else _OPAQUE_PREFIX
            keys |= {prefix + b"name": self.extension.encode(), prefix + b"metadata": self.metadata}
        fields = [child.to_field(is_visible) for child in self.children]
        kind = with_fields(self.base, fields) if fields else self.base
        return pa.field(self.field.name, kind, self.field.nullable, keys or None)

    def check_dictionaries(self) -> None:
        """Checks that a consumer can encode any stored values as the dictionary types of this column.

        Raises:
            SchemaMismatch: A topic cannot have a column of this type.
        """
        for node in self.walk():
            if pa.types.is_dictionary(node.base):
                _check_dictionary(node, is_nested=node is not self)

    def check_tensors(self, array: pa.Array) -> None:
        """Checks that every tensor in a valid array of the storage type can become a NumPy array.

        Raises:
            ValueError: A shape does not match its data, or a tensor contains a null.
        """
        if self.tensor is not None:
            self.tensor.split(array)
        elif self.children and self.has_extension:
            for child, values in zip(self.children, flatten(array), strict=True):
                child.check_tensors(values)

    def __str__(self) -> str:
        if self.is_plain:
            return format_type(self.base)
        if self.is_json and self.base == pa.string():
            return "json"
        if self.tensor is not None:
            shape = ", ".join(map(str, self.tensor.value_shape or "?" * self.tensor.ndim))
            return f"{self.extension}<{format_type(self.tensor.item_type)}, ({shape})>"
        text = format_type(self.base)
        if any(child.has_extension for child in self.children):
            fields = ", ".join(f"{child.field.name}: {child}" for child in self.children)
            if pa.types.is_map(self.base):
                fields = ", ".join(map(str, self.children[0].children))
            size = f"[{self.base.list_size}]" if pa.types.is_fixed_size_list(self.base) else ""
            text = f"{text.partition('<')[0]}<{fields}>{size}"
        parameters = f", {repr(self.metadata)[2:-1]}" if self.metadata else ""
        return f"{self.extension}<{text}{parameters}>" if self.extension else text


def format_type(kind: pa.DataType) -> str:
    """Returns Arrow's text for a type with the size in the name of each float, as in `list<item: float32>`."""
    return _ARROW_FLOAT_NAME.sub(lambda match: _FLOAT_NAMES[match[0]], str(kind))


def _leaf_storage(kind: pa.DataType) -> pa.DataType:
    types = pa.types
    if types.is_timestamp(kind):
        return pa.timestamp(kind.unit, kind.tz)  # This rejects a time zone that is not UTF-8.
    if types.is_fixed_size_binary(kind) and not 0 <= kind.byte_width <= _MAX_BINARY_WIDTH:
        raise SchemaMismatch(f"The size of {kind} is not between 0 and {_MAX_BINARY_WIDTH}. Use the type binary.")
    if kind.id in _PLAIN_VIEWS:
        return _PLAIN_VIEWS[kind.id]
    if types.is_primitive(kind) or types.is_null(kind) or types.is_decimal(kind) or is_text_or_bytes(kind):
        return kind
    raise SchemaMismatch(
        f"Columns of type {kind} are not supported. Use a primitive, temporal, decimal, list, struct or map type."
    )


def _check_dictionary(column: ColumnType, is_nested: bool) -> None:
    types = pa.types
    kind = column.base
    storage = column.storage
    advice = f"Declare the column as {format_type(storage)} instead."
    is_number = types.is_integer(storage) or storage in (pa.float32(), pa.float64(), pa.bool_())
    is_time = types.is_temporal(storage) and not types.is_interval(storage)
    if not (is_number or is_time or is_text_or_bytes(storage) or types.is_decimal128(storage)):
        raise SchemaMismatch(f"Columns of type {format_type(kind)} are not supported. {advice}")
    if is_nested and kind.index_type.bit_width < 32:  # One row could have more distinct values than there are indices.
        raise SchemaMismatch(f"A nested dictionary needs indices of at least 32 bits, not {kind.index_type}. {advice}")
    try:
        categories = column.categories
        if types.is_integer(storage):
            np.array(categories, numpy_dtype(storage))
    except (ValueError, OverflowError) as error:
        raise SchemaMismatch(f"The categories of a column of type {format_type(kind)} are invalid: {error}") from error
    if None in categories or len(set(categories)) < len(categories):
        raise SchemaMismatch(f"The categories of {format_type(kind)} must be distinct strings or numbers.")
    if kind.ordered and not categories:
        raise SchemaMismatch(f"The type {format_type(kind)} is ordered, but the schema lacks its order. {advice}")


def category_class(kind: pa.DataType) -> type | None:
    """Returns the Python type of the categories for a dictionary's value type, or None if it cannot have any."""
    if pa.types.is_integer(kind):
        return int
    return {pa.string(): str, pa.large_string(): str, pa.float64(): float, pa.bool_(): bool}.get(kind)


def _parse_tensor(column: ColumnType) -> Tensor | None:
    """Returns the layout of a tensor type. The metadata must be JSON, although Ray can also write it as a pickle."""
    name = column.extension
    storage = column.storage
    if name not in (_ARROW_TENSOR, _ARROW_RAGGED_TENSOR, _RAY_RAGGED_TENSOR, *_RAY_TENSORS):
        return None
    parameters = json.loads(column.metadata.decode() or "{}", object_pairs_hook=_without_duplicates)
    is_ray = name.startswith("ray.")
    if not is_ray and not isinstance(parameters, dict):
        raise ValueError("the metadata is not a JSON object")
    if not all(child.is_plain for child in column.children):
        raise ValueError("the items have an extension, dictionary or view type")

    shape = None
    data = storage
    if name in (_ARROW_RAGGED_TENSOR, _RAY_RAGGED_TENSOR):
        if not pa.types.is_struct(storage) or [field.name for field in storage] != ["data", "shape"]:
            raise ValueError("the storage is not a struct of data and shape")
        data = storage.field(0).type
        dimensions = storage.field(1).type
        ndim = parameters if is_ray else getattr(dimensions, "list_size", None)
        if not is_list(dimensions) or dimensions.value_type not in (pa.int32(), pa.int64()):
            raise ValueError("the shapes are not lists of integers")
    else:
        shape = tuple(parameters if is_ray else parameters["shape"])
        ndim = len(shape)
    if type(ndim) is not int or not 1 <= ndim <= _MAX_DIMENSIONS:
        raise ValueError(f"a tensor must have 1 to {_MAX_DIMENSIONS} dimensions")
    if not is_list(data) or pa.types.is_nested(data.value_type):
        raise ValueError("the data is not a flat list")
    if shape is not None:
        if not all(type(size) is int and size >= 0 for size in shape):
            raise ValueError("a dimension is negative or not an integer")
        if math.prod(max(size, 1) for size in shape) > _MAX_TENSOR_ITEMS:
            raise ValueError(f"a tensor can have at most {_MAX_TENSOR_ITEMS} items")
        if getattr(data, "list_size", math.prod(shape)) != math.prod(shape):
            raise ValueError(f"the shape {shape} does not match lists of {data.list_size} items")

    in_order = tuple(range(ndim))
    axes = in_order if is_ray else tuple(parameters.get("permutation") or in_order)
    if not all(type(axis) is int for axis in axes) or tuple(sorted(axes)) != in_order:
        raise ValueError("the permutation does not match the dimensions")
    if shape is None and axes != in_order:
        raise ValueError("ragged tensors with a permutation are not supported")
    item_type = data.value_type
    dtype = numpy_dtype(item_type)
    if is_ray and pa.types.is_fixed_size_binary(item_type) and item_type.byte_width % 4 == 0 < item_type.byte_width:
        dtype = np.dtype(f"U{item_type.byte_width // 4}")  # Ray stores NumPy's strings as they are in memory.
    if is_ray and dtype.kind == "O":
        raise ValueError(f"NumPy has no dtype for items of type {item_type}")
    return Tensor(item_type, ndim, shape, axes, dtype)


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """JSON parsers disagree on which of two values for one key applies."""
    if len(result := dict(pairs)) < len(pairs):
        raise ValueError("a parameter occurs twice")
    return result


def numpy_dtype(kind: pa.DataType) -> np.dtype[Any]:
    """Returns the dtype that represents all values of a type exactly. `to_pandas_dtype` would import pandas."""
    types = pa.types
    if types.is_integer(kind) or types.is_floating(kind):
        letter = "f" if types.is_floating(kind) else "i" if types.is_signed_integer(kind) else "u"
        return np.dtype(f"{letter}{kind.byte_width}")
    if types.is_duration(kind) or (types.is_timestamp(kind) and kind.tz is None):
        return np.dtype(f"{'m' if types.is_duration(kind) else 'M'}8[{kind.unit}]")
    return np.dtype(bool if types.is_boolean(kind) else object)


# Nested types and arrays. These functions avoid `to_numpy` and `pa.array`, whose first call imports pandas.


def is_list(kind: pa.DataType) -> bool:
    """Returns whether a type is a list, a large list or a fixed-size list."""
    return bool(pa.types.is_list(kind) or pa.types.is_large_list(kind) or pa.types.is_fixed_size_list(kind))


def is_text_or_bytes(kind: pa.DataType) -> bool:
    """Returns whether a type is any of the string and binary types."""
    types = pa.types
    is_text = types.is_string(kind) or types.is_large_string(kind) or types.is_string_view(kind)
    is_bytes = types.is_binary(kind) or types.is_large_binary(kind) or types.is_binary_view(kind)
    return bool(is_text or is_bytes or types.is_fixed_size_binary(kind))


def with_fields(kind: pa.DataType, fields: Sequence[pa.Field]) -> pa.DataType:
    """Returns a struct, list or map type with other child fields. The child of a map is the struct of its entries."""
    if pa.types.is_struct(kind):
        return pa.struct(fields)
    if pa.types.is_map(kind):
        return pa.map_(fields[0].type.field(0), fields[0].type.field(1), kind.keys_sorted)
    if pa.types.is_fixed_size_list(kind):
        return pa.list_(fields[0], kind.list_size)
    return pa.large_list(fields[0]) if pa.types.is_large_list(kind) else pa.list_(fields[0])


def fixed_width_values(array: pa.Array, dtype: np.dtype[Any]) -> npt.NDArray[Any]:
    """Returns the values of an array whose items have the memory layout of `dtype`, without copying them."""
    if not len(array):
        return np.empty(0, dtype)
    return np.frombuffer(array.buffers()[1], dtype, len(array), array.offset * dtype.itemsize)


def validity(array: pa.Array) -> npt.NDArray[np.bool_]:
    """Returns for each row of an array whether it is not null."""
    if not array.null_count:
        return np.ones(len(array), np.bool_)
    if array.null_count == len(array):  # An array of the null type has no bitmap.
        return np.zeros(len(array), np.bool_)
    return _bits(array, array.buffers()[0])


def boolean_values(array: pa.Array) -> npt.NDArray[np.bool_]:
    """Returns the values of a boolean array. The value for a null is undefined."""
    return _bits(array, array.buffers()[1]) if len(array) else np.zeros(0, np.bool_)


def boolean_array(values: npt.NDArray[np.bool_]) -> pa.Array:
    """Returns the values as a boolean array."""
    return pa.Array.from_buffers(pa.bool_(), len(values), [None, to_bitmap(values)])


def to_bitmap(flags: npt.NDArray[np.bool_]) -> pa.Buffer:
    """Returns the flags as a bitmap in Arrow's order of bits."""
    return pa.py_buffer(np.packbits(flags, bitorder="little"))


def _bits(array: pa.Array, bitmap: pa.Buffer) -> npt.NDArray[np.bool_]:
    start, skipped = divmod(array.offset, 8)
    bits = np.unpackbits(np.frombuffer(bitmap, np.uint8)[start:], None, skipped + len(array), "little")
    return bits[skipped:].view(np.bool_)


def offset_width(kind: pa.DataType) -> int:
    """Returns the size in bytes of one offset of a list, map, string or binary type whose size is variable."""
    types = pa.types
    return 8 if types.is_large_list(kind) or types.is_large_string(kind) or types.is_large_binary(kind) else 4


def value_offsets(array: pa.Array) -> Int64Array:
    """Returns the n + 1 positions at which the rows of a list, map, string or binary array start and end.

    This function reads the buffer directly, because Arrow's `to_numpy` imports pandas, which takes half a second.
    """
    if pa.types.is_fixed_size_list(array.type):
        return np.arange(array.offset, array.offset + len(array) + 1, dtype=np.int64) * int(array.type.list_size)
    return stored_offsets(array).astype(np.int64)


def stored_offsets(array: pa.Array) -> npt.NDArray[np.signedinteger[Any]]:
    """Returns `value_offsets` as a view of the array's buffer, with 32 or 64 bits. The type must have offsets."""
    if not len(array):
        return np.zeros(1, np.int64)
    width = offset_width(array.type)
    return np.frombuffer(array.buffers()[1], f"i{width}", len(array) + 1, array.offset * width)


def list_lengths(array: pa.Array) -> Int64Array:
    """Returns the length of each non-null row of a list or map array."""
    lengths = np.diff(value_offsets(array))
    return lengths[validity(array)] if array.null_count else lengths


def flatten(array: pa.Array) -> list[pa.Array]:
    """Returns the children of a nested array without the values that null rows hide.

    The fields of a struct are null where the struct is null. The only child of a list or a map has the items of the
    non-null rows.
    """
    if pa.types.is_struct(array.type):
        return array.flatten()
    if pa.types.is_map(array.type):
        array = with_children(array, pa.list_(array.type.field(0)), children_of(array))
    return [array.flatten()]


def children_of(array: pa.Array) -> list[pa.Array]:
    """Returns the children of a nested array as they are stored, for `with_children`."""
    if pa.types.is_struct(array.type):
        return [array.field(index) for index in range(array.type.num_fields)]
    offsets = value_offsets(array)
    return [array.values.slice(offsets[0], offsets[-1] - offsets[0])]


def with_children(array: pa.Array, kind: pa.DataType, children: Sequence[pa.Array]) -> pa.Array:
    """Returns an array of type `kind` with the nulls and list lengths of `array`, and with other children."""
    buffers = [to_bitmap(validity(array)) if array.null_count else None]
    if not (pa.types.is_struct(kind) or pa.types.is_fixed_size_list(kind)):
        offsets = value_offsets(array)
        dtype = np.int64 if pa.types.is_large_list(kind) else np.int32
        buffers.append(pa.py_buffer((offsets - offsets[0]).astype(dtype)))
    return pa.Array.from_buffers(kind, len(array), buffers, array.null_count, children=children)


def find_required_null(array: pa.Array, is_visible: npt.NDArray[np.bool_] | None = None) -> list[str] | None:
    """Finds a nested field of a valid array that has a null although it is required.

    A null does not count if it is inside another null, or if it belongs to no row. For example, the result for the type
    `list<struct<a: int8 not null>>` is `["a"]` if a row is `[{"a": None}]`, but None if the only row is `[None]`.

    Args:
        array: An array of a storage type.
        is_visible: For each row, whether none of the values that contain it is null. None stands for all rows.

    Returns:
        The names of the struct fields that lead to the null, or None if there is no such null.
    """
    if not _has_required_nulls(array):
        return None
    kind = array.type
    is_present = validity(array) if is_visible is None else validity(array) & is_visible
    if pa.types.is_fixed_size_list(kind):
        is_present = np.repeat(is_present, kind.list_size)
    elif not pa.types.is_struct(kind):
        is_present = np.repeat(is_present, np.diff(stored_offsets(array)))
    for field, child in _with_own_fields(array):
        is_missing = not field.nullable and (is_present & ~validity(child)).any()
        path = [] if is_missing else find_required_null(child, is_present)
        if path is not None:
            return [field.name, *path] if pa.types.is_struct(kind) else path
    return None


def _has_required_nulls(array: pa.Array) -> bool:
    """Returns whether a required field inside an array has any nulls, including those that do not count."""
    children = _with_own_fields(array)
    return any((child.null_count and not field.nullable) or _has_required_nulls(child) for field, child in children)


def _with_own_fields(array: pa.Array) -> list[tuple[pa.Field, pa.Array]]:
    """Returns each of `children_of` with its field."""
    children = children_of(array) if array.type.num_fields else []
    return [(array.type.field(index), child) for index, child in enumerate(children)]


def with_zero_based_lists(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Returns a batch that Arrow can serialize safely. It is a copy if the offsets of a nested list do not start at 0.

    For a list array of which no row is used, Arrow's writer drops the items but keeps the first offset of the buffer.
    A reader then follows that offset beyond the items, which aborts its process.
    """
    for index, kind in enumerate(batch.schema.types):
        if kind.num_fields and _has_nested_list(kind) and _has_unused_first_items(batch.column(index)):
            return pa.concat_batches([batch])
    return batch


def _has_nested_list(kind: pa.DataType) -> bool:
    children = [kind.field(index).type for index in range(kind.num_fields)]
    return any(_has_item_offsets(child) or _has_nested_list(child) for child in children)


def _has_item_offsets(kind: pa.DataType) -> bool:
    return isinstance(kind, (pa.ListType, pa.LargeListType, pa.MapType))


def _has_unused_first_items(array: pa.Array) -> bool:
    kind = array.type
    if _has_item_offsets(kind) and any(bytes((array.buffers()[1] or b"")[: offset_width(kind)])):
        return True
    if pa.types.is_struct(kind):
        return any(map(_has_unused_first_items, children_of(array)))
    return kind.num_fields > 0 and _has_unused_first_items(array.values)


def has_bitmap(array: pa.Array) -> bool:
    """Returns whether an array of a storage type has booleans or a validity bitmap, at any depth."""
    if pa.types.is_boolean(array.type) or array.buffers()[0] is not None:
        return True
    return array.type.num_fields > 0 and any(map(has_bitmap, children_of(array)))


def normalize(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Copies a column of a storage type, so that its `nbytes` depends only on its values.

    Equal columns can otherwise differ in their chunks, in bitmaps without a null, and in the values that nulls hide.
    """
    if column.nbytes > _MAX_CHUNK_BYTES and len(column) > 1:
        halves = column[: len(column) // 2], column[len(column) // 2 :]
        return pa.chunked_array([chunk for half in halves for chunk in normalize(half).chunks], column.type)
    return pa.chunked_array([_normalize(pa.concat_arrays(column.chunks), True, None)])


def _normalize(array: pa.Array, is_nullable: bool, is_visible: npt.NDArray[np.bool_] | None) -> pa.Array:
    """`is_visible` is false for the rows whose parent is null. The array and its children must have no offset."""
    kind = array.type
    if pa.types.is_null(kind):
        return array
    is_valid = is_visible
    if array.null_count:
        is_valid = validity(array) if is_visible is None else validity(array) & is_visible
    bitmap = None if is_valid is None else to_bitmap(is_valid)
    has_offsets = kind.num_buffers == 3 or (pa.types.is_nested(kind) and kind.num_buffers == 2)
    if has_offsets and is_valid is not None and np.diff(value_offsets(array))[~is_valid].any():
        rows = pa.py_buffer(np.arange(len(array), dtype=np.int64))
        array = array.take(pa.Array.from_buffers(pa.int64(), len(array), [bitmap, rows]))
    children = None
    if pa.types.is_nested(kind):
        repeats = kind.list_size if pa.types.is_fixed_size_list(kind) else 1
        visible = None if has_offsets or is_valid is None or not repeats else np.repeat(is_valid, repeats)
        children = [_normalize(one, kind.field(n).nullable, visible) for n, one in enumerate(children_of(array))]
    buffers = [bitmap if is_nullable else None, *array.buffers()[1 : kind.num_buffers]]
    return pa.Array.from_buffers(kind, len(array), buffers, children=children)
