"""The client interfaces that the load generator drives, and their implementations for rayqueue."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from types import TracebackType
from typing import Any, Protocol

import pyarrow as pa

from rayqueue.consumer import Consumer
from rayqueue.producer import Producer


class PerfProducer(Protocol):
    """A producer that writes to one topic. The send methods do not wait for acknowledgements."""

    def send(self, value: bytes, key: bytes | None = None, due_ns: int | None = None) -> None:
        """Sends one record. `due_ns` is its scheduled send time on the monotonic clock, if it has one."""

    def send_values(self, values: Sequence[bytes]) -> None:
        """Sends each value with its own `produce()` call. There must be at least one value."""

    def send_table(self, table: pa.Table) -> None:
        """Sends a table as one batch."""

    def flush(self) -> None:
        """Waits for all acknowledgements and raises an error if a write failed."""


class PerfConsumer(Protocol):
    """A consumer that reads all partitions of one topic. Timeouts are in seconds."""

    def read(self, timeout: float) -> bytes | None:
        """Returns the value of the next record, or None after the timeout."""

    def read_values(self, limit: int, timeout: float) -> list[bytes]:
        """Returns the values of at most `limit` records, or an empty list after the timeout."""

    def read_table(self, timeout: float) -> pa.Table | None:
        """Returns the next batch as a table with a `value` column, or None after the timeout."""

    def rewind(self) -> None:
        """Moves to the beginning of every partition."""


class RayqueueWriter:
    """A `PerfProducer` for rayqueue. Use it as a context manager.

    `send_values` checks and times only the last record of each call, because checking a future costs about as much as
    producing a record. To confirm that all records were written, compare the topic's end offsets.

    Args:
        topic: The topic to write to.
        settings: Producer settings.
        on_ack: Called with the time from sending to the acknowledgement, in nanoseconds. For a scheduled record the
            time starts when the record was due.
    """

    # Beyond this number of unchecked futures, the writer discards the completed ones to limit its memory.
    _MAX_FUTURES = 10_000

    def __init__(self, topic: str, settings: Mapping[str, Any], on_ack: Callable[[int], None] | None = None) -> None:
        self._producer = Producer(settings)
        self._topic = topic
        self._on_ack = on_ack
        self._futures: deque[Any] = deque()

    def __enter__(self) -> RayqueueWriter:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._producer.__exit__(kind, error, traceback)

    def send(self, value: bytes, key: bytes | None = None, due_ns: int | None = None) -> None:
        started_ns = due_ns or time.monotonic_ns()
        self._track(self._producer.produce(self._topic, value, key), started_ns)

    def send_values(self, values: Sequence[bytes]) -> None:
        produce = self._producer.produce
        topic = self._topic
        for value in values[:-1]:
            produce(topic, value)
        self.send(values[-1])

    def send_table(self, table: pa.Table) -> None:
        started_ns = time.monotonic_ns()
        self._track(self._producer.produce_batch(self._topic, table), started_ns)

    def flush(self) -> None:
        self._producer.flush()
        while self._futures:
            self._futures.popleft().result()

    def _track(self, future: Any, started_ns: int) -> None:
        on_ack = self._on_ack
        if on_ack is not None:
            future.add_done_callback(lambda _: on_ack(time.monotonic_ns() - started_ns))
        self._futures.append(future)
        while len(self._futures) > self._MAX_FUTURES and self._futures[0].done():
            self._futures.popleft().result()


class RayqueueReader:
    """A `PerfConsumer` for rayqueue that starts at the current end of the topic. Use it as a context manager.

    Args:
        topic: The topic to read. It must not be a typed topic.
        settings: Consumer settings.
    """

    def __init__(self, topic: str, settings: Mapping[str, Any]) -> None:
        self._consumer = Consumer(topic, dict(settings), auto_offset_reset="latest")

    def __enter__(self) -> RayqueueReader:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._consumer.__exit__(kind, error, traceback)

    def read(self, timeout: float) -> bytes | None:
        message = self._consumer.poll(timeout)
        return None if message is None else message.value or b""

    def read_values(self, limit: int, timeout: float) -> list[bytes]:
        return [message.value or b"" for message in self._consumer.consume(limit, timeout)]

    def read_table(self, timeout: float) -> pa.Table | None:
        table = self._consumer.consume_arrow(timeout=timeout)
        return table if table.num_rows else None

    def rewind(self) -> None:
        self._consumer.seek_to_beginning()
