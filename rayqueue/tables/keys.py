"""The keys of a view: how a caller's key becomes the bytes in the index, and how the index's keys are listed."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from enum import Enum
from numbers import Real
from typing import Any
from uuid import UUID

import msgspec
import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.decoding import column_to_storage
from rayqueue.client.conversion.tables import CONVERSION_ERRORS, TopicLayout
from rayqueue.common.format.schema.column_types import UUID as UUID_TYPE, ColumnType
from rayqueue.common.format.schema.log_schema import INTEGER_KEY_BYTES, key_bytes, parse_key
from rayqueue.common.format.schema.schemas import binary_array
from rayqueue.common.util.instance_values import unpack_instance
from rayqueue.common.util.pydantic_values import stored_form
from rayqueue.errors import SchemaMismatch, SerializationError
from rayqueue.pipelines.datasets.keyed_rows import KeyedRows, joined

_encode_json = msgspec.json.Encoder(order="sorted").encode


class Keys(ABC):
    """The keys of one topic.

    Attributes:
        description: The type of the keys, for an error message.
        record_key_column: The column with the record keys if the index has other bytes, and otherwise None.
    """

    description: str
    record_key_column: str | None = None

    @abstractmethod
    def encode(self, key: Any) -> bytes | None:
        """Returns the index's bytes for a caller's key, or None if the topic cannot have that key.

        Raises:
            TypeError: The key has another type than the topic's.
        """

    @abstractmethod
    def decode(self, rows: KeyedRows) -> Iterable[Any]:
        """Returns the keys of some indexed records, as `Message.key` has them."""

    def indexed(self, rows: KeyedRows) -> KeyedRows:
        """Returns records with the index's bytes in place of their record keys."""
        return rows

    def _encode_array(self, keys: pa.Array) -> pa.Array | None:
        """Applies `encode` to a whole array, or returns None for a type that needs a call for each key."""
        return None

    def _encode_list(self, keys: list[Any]) -> list[bytes | None]:
        return [None if _is_null(key) else self.encode(key) for key in keys]

    def _encode_wrapped(self, key: Any) -> bytes | None:
        """Implements `encode` for a key whose own type is not that of the topic's keys."""
        if (value := _unwrap(key)) is key and key is not None:
            raise _wrong_type(key)
        return None if value is None else self.encode(value)

    def encode_all(self, keys: Any) -> pa.Array:
        """Applies `encode` to a list or an array of any library. The result has the type `large_binary`.

        Raises:
            SchemaMismatch: A key has another type than the topic's.
        """
        if isinstance(keys, str | bytes) or not isinstance(keys, Iterable):
            raise SchemaMismatch(f"take() needs a list or an array of keys, not {keys!r:.100}. Write take([key]).")
        if (array := _as_arrow(keys)) is not None and (encoded := self._encode_array(array)) is not None:
            return encoded.cast(pa.large_binary())
        if array is not None:
            keys = array.to_pylist()
        elif hasattr(keys, "tolist"):
            keys = keys.tolist()
        try:
            encoded = binary_array(self._encode_list(list(keys)))
        except TypeError as error:
            raise SchemaMismatch(f"The topic's keys are {self.description}, but {error}. Convert the keys.") from None
        return encoded.cast(pa.large_binary())


class ByteKeys(Keys):
    """Keys that are bytes, text or UUIDs. A caller can give text in place of its UTF-8, as to a producer.

    Args:
        column: The key column, or None if the topic has none.
    """

    def __init__(self, column: ColumnType | None) -> None:
        self.description = "bytes or str" if column is None else f"of the type {column}"
        self._storage = pa.binary() if column is None else column.storage
        self._is_uuid = column is not None and column.extension == UUID_TYPE

    def encode(self, key: Any) -> bytes | None:
        if isinstance(key, str):
            return _parse_uuid(key) if self._is_uuid else key.encode(errors="surrogatepass")
        if isinstance(key, bytes | bytearray | memoryview):
            return bytes(key)
        if self._is_uuid and isinstance(key, UUID):
            return key.bytes
        return self._encode_wrapped(key)

    def _encode_list(self, keys: list[Any]) -> list[bytes | None]:
        if not self._is_uuid:
            with suppress(TypeError, UnicodeEncodeError):  # Usually all keys are text.
                return list(map(str.encode, keys))
        return super()._encode_list(keys)

    def _encode_array(self, keys: pa.Array) -> pa.Array | None:
        is_text = keys.type in (pa.string(), pa.large_string())
        is_binary = keys.type in (pa.binary(), pa.large_binary()) or pa.types.is_fixed_size_binary(keys.type)
        return keys if is_binary or (is_text and not self._is_uuid) else None

    def decode(self, rows: KeyedRows) -> Iterable[Any]:
        keys = rows.keys.to_pylist()
        if self._is_uuid:
            return [UUID(bytes=key) if len(key) == 16 else key for key in keys]
        return [_parse_or_keep(key, self._storage) for key in keys]


class IntegerKeys(Keys):
    """The keys of an integer column. As in a dict, 7.0 is the key 7."""

    description = "integers"

    def __init__(self, storage: pa.DataType) -> None:
        self._storage = storage
        self._is_signed = storage != pa.uint64()

    def encode(self, key: Any) -> bytes | None:
        if isinstance(key, bytes):
            return key  # The key of a rescued record can be any bytes.
        if not isinstance(key, int | Real):
            return self._encode_wrapped(key)
        try:
            number = int(key)  # type: ignore[arg-type]
            return number.to_bytes(INTEGER_KEY_BYTES, signed=self._is_signed) if number == key else None
        except OverflowError, ValueError:  # The number is too large, infinite or NaN.
            return None

    def _encode_array(self, keys: pa.Array) -> pa.Array | None:
        # The bytes of -1 are also those of the largest unsigned number.
        has_same_encoding = pa.types.is_integer(keys.type) and (keys.type != pa.uint64()) == self._is_signed
        return key_bytes(keys) if has_same_encoding else None

    def decode(self, rows: KeyedRows) -> Iterable[Any]:
        return [_parse_or_keep(key, self._storage) for key in rows.keys.to_pylist()]


class DecodedKeys(Keys):
    """The results of `key.format` or `key.deserializer`. The index has the JSON of their `canonical_key`.

    Args:
        layout: The topic's columns.
        deserializer: Converts a record key, or is None to use the decoded column `key`.
    """

    def __init__(self, layout: TopicLayout, deserializer: Callable[[bytes], Any] | None) -> None:
        self._layout = layout
        self._deserializer = deserializer
        decoded = layout.decoded_key
        self._needs_record = deserializer is None and decoded is not None and pa.types.is_struct(decoded.storage)
        self.description = "dicts" if self._needs_record else "decoded values"
        self.record_key_column = layout.metadata_columns.key if decoded is None else layout.decoded_columns.raw_key

    def encode(self, key: Any) -> bytes:
        key = canonical_key(_unwrap(key))
        if self._needs_record and not isinstance(key, dict | bytes) and not self._may_have_alternatives:
            raise _wrong_type(key)
        try:
            return _encode_json(key)
        except TypeError:
            raise _wrong_type(key) from None

    @property
    def _may_have_alternatives(self) -> bool:
        return self._layout.decoding is not None and self._layout.decoding.simplify_key is not None

    def decode(self, rows: KeyedRows) -> Iterable[Any]:
        record_keys = rows.data[self.record_key_column].to_pylist()
        if self._deserializer is not None:
            return map(self._deserializer, record_keys)
        decoding = self._layout.decoding
        assert decoding is not None
        name = self._layout.metadata_columns.key
        converter = self._layout.key_converter
        keys = (row[name] for batch in rows.data.select([name]).to_batches() for row in converter.convert(batch))
        simplified = keys if decoding.simplify_key is None else map(decoding.simplify_key, keys)
        # A rescued record has no decoded key.
        return (raw if key is None else key for key, raw in zip(simplified, record_keys, strict=True))

    def indexed(self, rows: KeyedRows) -> KeyedRows:
        encoded: list[bytes] = []
        try:
            encoded.extend(map(self.encode, self.decode(rows)))
        except Exception as error:  # A deserializer can raise anything.
            place = f"{self._layout.topic}-{rows.partitions[len(encoded)]} at offset {rows.offsets[len(encoded)]}"
            raise SerializationError(
                f"Cannot index the key of the record in {place}: {error}. Omit key_deserializer and key_format to look "
                "up keys by their bytes."
            ) from error
        return replace(rows, keys=binary_array(encoded).cast(pa.large_binary()))


def keys_of(layout: TopicLayout, deserializer: Callable[[bytes], Any] | None, key_format: str | None = None) -> Keys:
    """Returns the keys of a topic. As for a consumer, the deserializer applies only to keys that are bytes."""
    if layout.decoded_key is not None:
        # The type of a JSON column depends on the other keys. For example, 7 becomes text next to "ada".
        return DecodedKeys(layout, _parse_json if key_format == "json" else None)
    if not layout.key_column:
        return ByteKeys(None) if deserializer is None else DecodedKeys(layout, deserializer)
    column = layout.types[layout.key_column]
    return IntegerKeys(column.storage) if pa.types.is_integer(column.storage) else ByteKeys(column)


def canonical_key(key: Any) -> Any:
    """Returns the form in which decoded keys are compared. `{"id": 7.0, "region": None}` becomes `{"id": 7}`.

    A decoded key has the fields that only other keys have, and a column of numbers can become one of floats.
    """
    if isinstance(key, dict):
        return {name: canonical_key(item) for name, item in key.items() if item is not None}
    if isinstance(key, list | tuple):
        return list(map(canonical_key, key))
    if isinstance(key, np.generic):
        key = key.item()
    return int(key) if isinstance(key, float) and key.is_integer() else key


def _unwrap(key: Any) -> Any:
    """Returns the value of an Arrow scalar, or the value that a producer stores for an enum or an instance."""
    if isinstance(key, pa.Scalar):
        return key.as_py()
    if isinstance(key, Enum):
        return key.value
    if type(key).__module__.startswith("pydantic") and (step := stored_form(type(key)).step):
        return step(key)
    return unpack_instance(key)


def _is_null(key: Any) -> bool:
    """NumPy and pandas have NaN or `pandas.NA` in place of a null."""
    return key is None or (isinstance(key, float) and key != key) or type(key).__name__ == "NAType"


def _parse_json(key: bytes) -> Any:
    try:
        return msgspec.json.decode(key)
    except ValueError:  # The record was rescued.
        return key


def _as_arrow(keys: Any) -> pa.Array | None:
    """Returns an array of Arrow, pandas, Polars or NumPy as an array of a storage type, or None for other keys."""
    if hasattr(keys, "__arrow_c_stream__") or isinstance(keys, pa.Array):
        try:
            column = pa.chunked_array([keys] if isinstance(keys, pa.Array) else keys)
        except CONVERSION_ERRORS:  # A Series of pandas can mix types.
            return None
        return joined(column_to_storage(column, ColumnType(pa.field("key", column.type))))
    if isinstance(keys, np.ndarray) and keys.ndim == 1 and keys.dtype.kind in "iu":
        numbers = np.ascontiguousarray(keys, keys.dtype.newbyteorder("="))
        return pa.Array.from_buffers(pa.from_numpy_dtype(numbers.dtype), len(numbers), [None, pa.py_buffer(numbers)])
    return None


def _parse_or_keep(key: bytes, storage: pa.DataType) -> Any:
    try:
        return parse_key(key, storage)
    except ValueError:  # The record was rescued.
        return key


def _parse_uuid(text: str) -> bytes | None:
    try:
        return UUID(text).bytes
    except ValueError:
        return None


def _wrong_type(key: Any) -> TypeError:
    return TypeError(f"{key!r:.100} has the type {type(key).__name__}")
