"""The choice of a partition for each record.

| Strategy | Records with a key | Records without a key |
|---|---|---|
| `default` | Kafka's murmur2 hash of the key | Round robin, record by record |
| `sticky` | The hash of the key | One partition for each batch (KIP-480) |
| `hash` | The hash of the key | The partition of the empty key, as in librdkafka's `murmur2` |
| `round_robin` | Round robin | Round robin |

An explicit partition overrides the strategy. Round robin skips partitions that have no leader. The partitioner assigns
all records of a batch in one step, so that NumPy can do the work for large batches.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.common.format.codec import murmur2_column, partition_of
from rayqueue.common.format.codec.types import Rows
from rayqueue.common.format.schema.column_types import format_type, value_offsets
from rayqueue.errors import SchemaMismatch

Int64Array = npt.NDArray[np.int64]

UNASSIGNED = -1


class Partitioner:
    """Assigns the records of one topic to its partitions.

    Args:
        start: The initial position of round robin. Producers choose it randomly, because many short-lived producers
            would otherwise fill partition 0.

    Attributes:
        strategy: One of `config.topic.PARTITIONERS`.
        partition_count: The number of partitions.
        available: The partitions that round robin uses.
    """

    def __init__(self, start: int = 0) -> None:
        self.strategy = "default"
        self.uses_keys = True  # Whether the key of a record determines its partition.
        self.partition_count = 1
        self.available: Sequence[int] = (0,)
        self._position = start

    def configure(self, strategy: str, partition_count: int, with_leader: Sequence[int] = ()) -> None:
        """Applies the topic's metadata. If no partition has a leader, round robin uses all of them."""
        self.strategy = strategy
        self.uses_keys = strategy != "round_robin"
        self.partition_count = partition_count
        self.available = with_leader or range(partition_count)

    def next_partition(self) -> int:
        """Returns the partition for records without keys that stay together."""
        if self.strategy == "hash":
            return partition_of(b"", self.partition_count)
        available = self.available
        self._position += 1
        return available[(self._position - 1) % len(available)]

    def assign(self, count: int, keys: pa.Array | None, explicit: Int64Array | None) -> list[tuple[int, Rows]]:
        """Returns each partition that receives records, together with its rows.

        Args:
            count: The number of records.
            keys: The key of each record, or None if no record has one.
            explicit: The partition that the caller chose for each record, or `UNASSIGNED`. None means no choices.

        Raises:
            SchemaMismatch: The keys have a type that cannot be hashed.
        """
        if keys is not None and (not self.uses_keys or keys.null_count == count):
            keys = None
        if keys is None and explicit is None:
            return list(self._assign_unkeyed(count))
        if explicit is None:
            targets = partitions_of_keys(keys, self.partition_count)
        else:
            targets = explicit.copy()
            if keys is not None and (unassigned := targets == UNASSIGNED).any():
                np.copyto(targets, partitions_of_keys(keys, self.partition_count), where=unassigned)
        if keys is None or keys.null_count:
            unkeyed = np.flatnonzero(targets == UNASSIGNED)
            for partition, rows in self._assign_unkeyed(len(unkeyed)):
                targets[unkeyed[rows.start : rows.stop : rows.step]] = partition
        # The stable sort keeps the order within each partition. NumPy sorts 16-bit integers in linear time.
        order = (targets.astype(np.uint16) if self.partition_count <= 1 << 16 else targets).argsort(kind="stable")
        counts = np.bincount(targets)
        (partitions,) = counts.nonzero()
        bounds = pairwise(accumulate(counts[partitions].tolist(), initial=0))
        return [(number, order[start:end]) for number, (start, end) in zip(partitions.tolist(), bounds, strict=True)]

    def assign_few(self, keys: Sequence[bytes | None], explicit: Sequence[int | None]) -> list[tuple[int, Rows]]:
        """Works like `assign` on lists, which is faster than NumPy for a few records."""
        assigned: dict[int, list[int]] = {}
        unkeyed = []
        for row, (key, partition) in enumerate(zip(keys, explicit, strict=True)):
            if partition is not None:
                assigned.setdefault(partition, []).append(row)
            elif key is not None and self.uses_keys:
                assigned.setdefault(partition_of(key, self.partition_count), []).append(row)
            else:
                unkeyed.append(row)
        for partition, rows in self._assign_unkeyed(len(unkeyed)):
            assigned[partition] = sorted(assigned.get(partition, []) + unkeyed[rows.start : rows.stop : rows.step])
        return list(assigned.items())

    def _assign_unkeyed(self, count: int) -> list[tuple[int, range]]:
        if not count:
            return []
        if self.strategy in ("hash", "sticky"):
            return [(self.next_partition(), range(count))]
        available = self.available
        start = self._position
        self._position += count
        size = len(available)
        return [(available[(start + row) % size], range(row, count, size)) for row in range(min(count, size))]


def partitions_of_keys(keys: pa.Array, partition_count: int) -> Int64Array:
    """Returns the partition of each key, or `UNASSIGNED` for a null.

    Strings are hashed as UTF-8 and decimals as their text. Numbers, booleans, dates and times are hashed as 8
    big-endian bytes, as Kafka's `LongSerializer` and `DoubleSerializer` encode them.

    Raises:
        SchemaMismatch: The keys have a type that cannot be hashed.
    """
    if not len(keys):
        return np.zeros(0, np.int64)
    hashes = np.frombuffer(murmur2_column(*_key_buffers(keys)), "<u4") & 0x7FFFFFFF
    # NumPy has vector instructions for the division, but not for the remainder.
    partitions = (hashes - hashes // partition_count * partition_count).astype(np.int64)
    if keys.null_count:
        valid = np.unpackbits(np.frombuffer(keys.buffers()[0], np.uint8), bitorder="little")
        partitions[valid[keys.offset : keys.offset + len(keys)] == 0] = UNASSIGNED
    return partitions


def _key_buffers(keys: pa.Array) -> tuple[npt.NDArray[np.uint8], Int64Array]:
    """Returns the concatenated bytes of the keys and their n + 1 offsets.

    This function reads the buffers directly, because Arrow's `to_numpy` imports pandas, which takes half a second.
    """
    types = pa.types
    count = len(keys)
    if types.is_decimal(keys.type):
        keys = keys.cast(pa.string())
    kind = keys.type
    if types.is_binary(kind) or types.is_string(kind) or types.is_large_binary(kind) or types.is_large_string(kind):
        return np.frombuffer(keys.buffers()[2] or b"", np.uint8), value_offsets(keys)
    if types.is_fixed_size_binary(kind):
        offsets = np.arange(keys.offset, keys.offset + count + 1, dtype=np.int64) * kind.byte_width
        return np.frombuffer(keys.buffers()[1], np.uint8), offsets
    if types.is_floating(kind):
        keys = keys.cast(pa.float64())
    elif types.is_temporal(kind) and kind.bit_width in (32, 64):
        keys = keys.cast(pa.int32() if kind.bit_width == 32 else pa.int64()).cast(pa.int64())
    elif types.is_integer(kind) or types.is_boolean(kind):
        keys = keys if types.is_uint64(kind) else keys.cast(pa.int64())
    else:
        raise SchemaMismatch(
            f"A column of type {format_type(kind)} cannot be a key. Use a string, binary, numeric or time column."
        )
    words = np.frombuffer(keys.buffers()[1], np.int64, count, keys.offset * 8)
    return words.astype(">i8").view(np.uint8), np.arange(count + 1, dtype=np.int64) * 8


def key_to_bytes(key: Any) -> bytes | None:
    """Converts the value of a key column to the bytes that a partitioner function receives."""
    if key is None or isinstance(key, bytes):
        return key
    if isinstance(key, np.generic):
        key = key.item()
    if isinstance(key, int):
        return key.to_bytes(8, "big", signed=key < 2**63)
    if isinstance(key, float):
        return struct.pack(">d", key)
    return bytes(key) if isinstance(key, bytearray) else str(key).encode()
