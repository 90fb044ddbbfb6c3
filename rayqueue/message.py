"""The `Message` class, which represents one consumed record."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NoReturn

import msgspec

from rayqueue.errors import SerializationError

_SHOWN = 60


class Message(msgspec.Struct, frozen=True, eq=False, gc=False):
    """One record, as returned by a consumer.

    The key and the value are deserialized when you first access them. If the deserializer fails, that access raises
    `SerializationError`, and other messages are not affected.

    A message keeps its whole batch in memory. A pickled message contains only its own record.

    Attributes:
        key: The key as `bytes` or `None`, or the result of `key.deserializer`. For a typed topic, the value of the key
            column.
        value: The value as `bytes` or `None`, or the result of `value.deserializer`. For a typed topic, a dict from
            column name to value.
    """

    # A struct: millions a second are made, by C code. Rows and bytes do not point back at messages, so these are no
    # part of a cycle and the collector need not look at them (`LazyMessage` may be: it is looked at).
    _rows: Any
    _row: int
    key: Any = None
    value: Any = None

    @property
    def topic(self) -> str:
        """The name of the topic."""
        return self._rows.topic  # type: ignore[no-any-return]

    @property
    def partition(self) -> int:
        """The partition number."""
        return self._rows.partition  # type: ignore[no-any-return]

    @property
    def offset(self) -> int:
        """The record's offset in the partition."""
        return self._rows.base_offset + self._row  # type: ignore[no-any-return]

    @property
    def timestamp(self) -> int:
        """The record's timestamp, in milliseconds since the epoch."""
        return self._rows.timestamps[self._row]  # type: ignore[no-any-return]

    @property
    def timestamp_type(self) -> int:
        """0 if the producer set the timestamp (`CreateTime`), or 1 if the leader set it (`LogAppendTime`)."""
        return self._rows.timestamp_type  # type: ignore[no-any-return]

    @property
    def headers(self) -> list[tuple[str, bytes | None]]:
        """The headers as `(name, value)` pairs, in the order in which they were produced."""
        return self._rows.headers[self._row]  # type: ignore[no-any-return]

    @property
    def leader_epoch(self) -> int:
        """The epoch of the leader that appended the record (KIP-101)."""
        return self._rows.leader_epoch  # type: ignore[no-any-return]

    if not TYPE_CHECKING:

        def __dir__(self) -> list[str]:
            return [name for name in super().__dir__() if name != "error"]

        @property
        def error(self) -> NoReturn:
            """Raises an `AttributeError` with advice for code that was written for confluent-kafka."""
            raise AttributeError(
                "Message has no error() method, because poll() raises errors. Its fields are attributes, so write "
                "message.value instead of message.value()."
            )

    def __repr__(self) -> str:
        return (
            f"Message({self.topic}-{self.partition} offset {self.offset}, timestamp {self.timestamp}, "
            f"key={self._shown('key')}, value={self._shown('value')})"
        )

    def _shown(self, name: str) -> str:
        try:
            text = repr(getattr(self, name))
        except SerializationError:
            return "<cannot be deserialized>"
        return text if len(text) <= _SHOWN else f"{text[: _SHOWN - 3]}..."

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Message):
            return NotImplemented
        return _content(self) == _content(other)

    __hash__ = None  # type: ignore[assignment]

    def __reduce__(self) -> tuple[Any, ...]:
        return _restore, _content(self)


class LazyMessage(Message, frozen=True, eq=False, gc=True):
    """A message whose key and value are computed on first access, for typed topics and deserializers."""

    @property  # type: ignore[misc]
    def key(self) -> Any:
        """The key. Raises `SerializationError` if the deserializer fails."""
        return self._rows.keys[self._row]

    @property  # type: ignore[misc]
    def value(self) -> Any:
        """The value. Raises `SerializationError` if the deserializer fails or Python cannot represent the value."""
        return self._rows.values[self._row]


def _content(message: Message) -> tuple[Any, ...]:
    return (
        message.topic,
        message.partition,
        message.offset,
        message.timestamp,
        message.timestamp_type,
        message.key,
        message.value,
        message.headers,
        message.leader_epoch,
    )


class _Single:
    """Takes the place of the batch in an unpickled message."""

    def __init__(self, content: tuple[Any, ...]) -> None:
        self.topic, self.partition, self.base_offset, timestamp, self.timestamp_type = content[:5]
        _, _, headers, self.leader_epoch = content[5:]
        self.timestamps = [timestamp]
        self.headers = [headers]


def _restore(*content: Any) -> Message:
    return Message(_Single(content), 0, content[5], content[6])
