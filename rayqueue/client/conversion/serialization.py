"""Conversion of records to bytes: serializers, timestamps, headers and record sizes."""

from __future__ import annotations

import io
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.client.arguments import epoch_ms
from rayqueue.client.conversion.foreign_tensors import as_numpy, is_tensor
from rayqueue.client.conversion.json_encoding import encode_json
from rayqueue.client.conversion.local_time import check_is_one_instant
from rayqueue.client.conversion.rejections import UnfitValue
from rayqueue.common.config.topic import MAX_RECORD_BYTES
from rayqueue.common.format.schema.row_sizes import find_oversized_row
from rayqueue.common.format.schema.schemas import MAX_TIMESTAMP_MS, MIN_TIMESTAMP_MS
from rayqueue.common.format.schema.unix_times import find_wrong_unit
from rayqueue.common.text.excerpts import quoted
from rayqueue.common.util.commands import advised
from rayqueue.errors import ConfigError, RecordTooLarge, SerializationError

Serializer = Callable[[Any], bytes | None]
Headers = Mapping[str, bytes | str | None] | Iterable[tuple[str, bytes | str | None]]
HeaderPairs = list[tuple[str, bytes | None]]

# A batch of one record exceeds the record by its padding and its other columns. This much covers a wide schema.
_RECORD_MARGIN_BYTES = 64 * 1024

# Keys and values


def to_bytes(value: Any, role: str) -> bytes | None:
    """Converts a value without a serializer. A `str` is encoded as UTF-8, a buffer is copied, and None stays None.

    Args:
        value: The object to convert.
        role: The part of the record, such as "key", "value" or "header", for error messages.

    Raises:
        SerializationError: The value has another type, or is a `str` that is not valid Unicode.
    """
    if value is None or type(value) is bytes:
        return value
    if isinstance(value, str):
        try:
            return str.encode(value)  # A subclass could return anything from its own method.
        except UnicodeEncodeError as error:
            raise SerializationError(f"The {role} is a str that is not valid Unicode: {error}") from error
    if isinstance(value, (bytes, bytearray, memoryview)):
        return memoryview(value).tobytes()
    serializer = "numpy" if isinstance(value, np.ndarray) or is_tensor(value) else "json"
    hint = f" Convert it, or pass {role}_serializer={serializer!r} to the Producer." if role in ("key", "value") else ""
    raise SerializationError(f"A {role} must be bytes, str or None, not {type(value).__name__}.{hint}")


def make_serializer(setting: Any, role: str) -> Serializer | None:
    """Returns the function for `key.serializer` or `value.serializer`, or None if the setting is None.

    The function passes None through, so that a tombstone stays null. It raises only `SerializationError`.

    Args:
        setting: None, "json", "utf-8", "numpy", or a function that returns bytes, a str or None.
        role: "key" or "value".

    Raises:
        ConfigError: The setting has another value.
    """
    if setting is None:
        return None
    named = {"json": _to_json, "utf-8": _to_utf8, "numpy": _encode_numpy}
    function = named.get(setting) if isinstance(setting, str) else setting
    if not callable(function):
        raise ConfigError(f"{role}.serializer must be 'json', 'utf-8', 'numpy' or a function, not {setting!r}.")
    return partial(_serialize, function, role)


def _serialize(function: Callable[[Any], Any], role: str, value: Any) -> bytes | None:
    if value is None:
        return None
    try:
        result = function(value)
    except Exception as error:
        raise SerializationError(f"The {role} serializer failed on a {type(value).__name__}: {error}") from error
    if type(result) is bytes:
        return result
    if result is not None and not isinstance(result, (bytes, bytearray, memoryview, str)):
        raise SerializationError(f"The {role} serializer must return bytes or str, not {type(result).__name__}.")
    return to_bytes(result, role)


def _to_json(value: Any) -> bytes:
    return encode_json(value, converts_objects=True)


def _to_utf8(value: Any) -> bytes:
    if not isinstance(value, str):
        raise TypeError(f"'utf-8' requires a str, not {type(value).__name__}.")
    return value.encode()


def _encode_numpy(value: Any) -> bytes:
    """Returns an array in NumPy's `.npy` format, which contains its dtype and its shape."""
    if is_tensor(value):
        value = np.asarray(as_numpy(value))
    if not isinstance(value, np.ndarray) or isinstance(value, np.ma.MaskedArray):
        raise TypeError(f"'numpy' requires a NumPy array without a mask, not {type(value).__name__}.")
    file = io.BytesIO()
    np.lib.format.write_array(file, value, allow_pickle=False)
    return file.getvalue()


def decode_numpy(data: bytes) -> npt.NDArray[Any]:
    """Returns a writable copy of an array in NumPy's `.npy` format. It never unpickles.

    Raises:
        ValueError: The bytes are not such an array, or the array contains Python objects.
        MemoryError: The header declares an array that does not fit into memory.
    """
    return np.lib.format.read_array(io.BytesIO(data), allow_pickle=False)


# Timestamps and headers


def timestamp_ms(timestamp: Any) -> int:
    """Converts a record's timestamp to milliseconds since the epoch.

    Args:
        timestamp: Milliseconds since the epoch, or a `datetime`. A naive `datetime` is in local time, and a naive
            `pandas.Timestamp` is rejected unless that is UTC.

    Raises:
        SerializationError: The timestamp has another type, lacks a zone, is out of range, or is a time in seconds.
    """
    if isinstance(timestamp, datetime):
        try:
            check_is_one_instant(timestamp)
            milliseconds = int(epoch_ms(timestamp))
        except UnfitValue as error:
            raise SerializationError(f"Cannot use the timestamp {timestamp}, because {error}. {error.remedy}") from None
        except (OverflowError, ValueError, OSError) as error:  # The platform may not support the year.
            raise SerializationError(f"The timestamp {timestamp} is not between 1684 and 2255: {error}") from error
    elif isinstance(timestamp, (int, np.integer)) and not isinstance(timestamp, (bool, np.timedelta64)):
        milliseconds = int(timestamp)
        if wrong := find_wrong_unit(milliseconds, "ms"):
            raise SerializationError(
                f"Cannot use the timestamp {milliseconds}, because {wrong.reason}. Multiply it by {wrong.factor}, or "
                "pass a datetime."
            )
    elif is_tensor(timestamp):
        try:
            return timestamp_ms(as_numpy(timestamp))
        except ValueError as error:
            raise SerializationError(f"Cannot use the timestamp, because {error}.") from error
    else:
        raise SerializationError(
            "A timestamp must be a datetime or an integer in milliseconds since the epoch, not "
            f"{type(timestamp).__name__}."
        )
    check_timestamp(milliseconds)
    return milliseconds


def check_timestamp(milliseconds: int) -> None:
    """Raises `SerializationError` if a timestamp is outside the years 1684 to 2255."""
    if not MIN_TIMESTAMP_MS <= milliseconds <= MAX_TIMESTAMP_MS:
        raise SerializationError(
            f"The timestamp {milliseconds} is not between the years 1684 and 2255. Use milliseconds since the epoch."
        )


def header_pairs(headers: Headers) -> HeaderPairs:
    """Returns a copy of a record's headers as pairs of a name and bytes.

    Raises:
        SerializationError: A header is not a pair of a `str` and bytes, a `str` or None.
    """
    items: Any = headers
    if type(headers) is not list:  # The checks of abstract classes are slow.
        if type(headers) is dict or isinstance(headers, Mapping):
            items = headers.items()
        elif not isinstance(headers, Iterable):
            items = [headers]
    pairs = []
    for pair in items:
        if not isinstance(pair, (tuple, list)) or len(pair) != 2 or not isinstance(pair[0], str):
            raise SerializationError(f"A header must be a pair of a str and bytes or str, not {quoted(pair)}.")
        name, content = pair
        if type(name) is not str or not name.isascii():
            name = (to_bytes(name, "header name") or b"").decode()
        pairs.append((name, content if type(content) is bytes else to_bytes(content, "header")))
    return pairs


# Sizes


def record_too_large(record: str, size: int, topic: str, limits: Mapping[str, int]) -> RecordTooLarge:
    """Returns the error for a large record. It names each limit that is too low, so that one attempt raises them all.

    Args:
        record: Describes the record for the message.
        size: The record's size, in bytes.
        topic: The topic's name.
        limits: The value of each limit that applies, by its name.
    """
    problem = f"The size of {record} for topic {topic!r} is {size} bytes"
    if size > MAX_RECORD_BYTES:
        return RecordTooLarge(
            f"{problem}, but no value of max.message.bytes allows more than {MAX_RECORD_BYTES >> 20} MiB. Store the "
            "data elsewhere, and send a reference to it."
        )
    needed_mib = math.ceil(min(size + _RECORD_MARGIN_BYTES, MAX_RECORD_BYTES) / 2**20)
    # The cluster rejects a `max.message.bytes` above its own limit, so that one comes first.
    cluster_limit = limits.get("socket.request.max.bytes", 0)
    topic_limit = cluster_limit if size <= cluster_limit < needed_mib << 20 else f"{needed_mib}MiB"
    remedies = {
        "socket.request.max.bytes": f"run {advised('config set', f'socket.request.max.bytes={needed_mib}MiB')}",
        "max.message.bytes": f"run {advised('topic alter-config', topic, f'max.message.bytes={topic_limit}')}",
        "buffer.memory": f"create the producer with a buffer.memory of at least {needed_mib}MiB",
    }
    too_low = [name for name in remedies if size > limits.get(name, size)]
    return RecordTooLarge(
        f"{problem}, which exceeds {' and '.join(f'{name}={limits[name]}' for name in too_low)}. Send smaller "
        f"records, or {', and then '.join(remedies[name] for name in too_low)}."
    )


def check_row_sizes(batch: pa.RecordBatch, topic: str, limits: Mapping[str, int]) -> None:
    """Raises `RecordTooLarge` if a row of the batch exceeds one of the limits, as the leader counts its size."""
    limit = min(limits.values())
    if batch.num_rows == 0 or _fits(batch, limit):
        return
    if oversized := find_oversized_row(batch.columns, limit):
        row, size = oversized
        raise record_too_large(f"row {row} of the table", size, topic, limits)


def split_by_size(batch: pa.RecordBatch, limit: int) -> Iterator[pa.RecordBatch]:
    """Yields consecutive, non-empty slices without copying the data. Only a single row can exceed `limit` bytes."""
    rows = batch.num_rows
    if rows <= 1 or _fits(batch, limit):
        if rows:
            yield batch
        return
    size = batch.nbytes
    rows_of_equal_parts = math.ceil(rows / math.ceil(size / limit))
    step = max(1, min(rows_of_equal_parts, rows * limit // size))
    for start in range(0, rows, step):
        yield from split_by_size(batch.slice(start, step), limit)  # The rows can differ in size.


def _fits(batch: pa.RecordBatch, limit: int) -> bool:
    # The size of the whole buffers is an upper bound that is much faster to compute than `nbytes`.
    return bool(batch.get_total_buffer_size() <= limit or batch.nbytes <= limit)
