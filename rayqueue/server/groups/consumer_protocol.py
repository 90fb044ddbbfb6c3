"""Kafka's consumer protocol: the format of the subscriptions and assignments in a classic group of consumers.

The members exchange these bytes among themselves. The coordinator reads them only to describe a group, and to protect
the offsets of subscribed topics. Every version starts with the same fields, and the rest is not needed here:

    subscription   version i16 | topic count i32 | topic ... | user data size i32 | ...
    assignment     version i16 | topic count i32 | (topic | partition count i32 | partition i32 ...) ... | ...
    topic          size i16 | UTF-8 bytes
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence

from rayqueue.common.protocol.api import MAX_LONG_LIST

PROTOCOL_TYPE = "consumer"

_HEADER = struct.Struct(">hi")
_NO_USER_DATA = struct.pack(">i", -1)


def decode_subscription(data: bytes) -> list[str] | None:
    """Returns the subscribed topics, or None if the bytes are not a subscription."""
    reader = _Reader(data)
    try:
        return [reader.topic() for _ in range(reader.topic_count())]
    except struct.error, ValueError:
        return None


def decode_assignment(data: bytes, max_topics: int = MAX_LONG_LIST) -> dict[str, list[int]] | None:
    """Returns the assigned partitions of the first `max_topics` topics, or None if the bytes are not an assignment."""
    reader = _Reader(data)
    try:
        return {reader.topic(): reader.partitions() for _ in range(min(reader.topic_count(), max_topics))}
    except struct.error, ValueError:
        return None


def encode_subscription(topics: Sequence[str]) -> bytes:
    """Returns a subscription in version 0."""
    return b"".join([_HEADER.pack(0, len(topics)), *map(_encode_topic, topics), _NO_USER_DATA])


def encode_assignment(partitions: Mapping[str, Sequence[int]]) -> bytes:
    """Returns an assignment in version 0."""
    topics = [
        _encode_topic(topic) + struct.pack(f">i{len(numbers)}i", len(numbers), *numbers)
        for topic, numbers in partitions.items()
    ]
    return b"".join([_HEADER.pack(0, len(topics)), *topics, _NO_USER_DATA])


def _encode_topic(topic: str) -> bytes:
    encoded = topic.encode()
    return struct.pack(">h", len(encoded)) + encoded


class _Reader:
    """Reads consecutive fields. Invalid bytes raise `struct.error` or `ValueError`."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._position = 2  # After the version.

    def topic_count(self) -> int:
        return self._length(">i")

    def topic(self) -> str:
        size = self._length(">h")
        (name,) = struct.unpack_from(f"{size}s", self._data, self._advance(size))
        return str(name, "utf-8")

    def partitions(self) -> list[int]:
        count = self._length(">i")
        return list(struct.unpack_from(f">{count}i", self._data, self._advance(4 * count)))

    def _length(self, layout: str) -> int:
        length: int = struct.unpack_from(layout, self._data, self._advance(struct.calcsize(layout)))[0]
        if not 0 <= length <= MAX_LONG_LIST:
            raise ValueError(f"The length {length} is invalid.")
        return length

    def _advance(self, size: int) -> int:
        self._position += size
        return self._position - size
