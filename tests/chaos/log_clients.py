"""A producer or a consumer, which runs in its own process: `python -m tests.chaos.log_clients producer|consumer`.

The client writes its history until its standard input closes, which also happens when its parent exits. A producer then
flushes, and a consumer reads to the current end of the topic.
"""

from __future__ import annotations

import argparse
import os
import random
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pyarrow as pa

import rayqueue
from rayqueue.errors import DeliveryTimeout, RayQueueError
from tests.chaos.features import connection
from tests.chaos.history import Recorder
from tests.chaos.kafka_clients import KafkaClientError, KafkaConsumer, KafkaProducer

MAX_IN_FLIGHT = 400
DELIVERY_TIMEOUT_MS = 60_000
FLUSH_TIMEOUT_S = 90.0
POLL_TIMEOUT_S = 0.3
MAX_POLL_RECORDS = 500
CALLBACK_INTERVAL_S = 0.02
# A consumer rewinds at this average interval, by at most this number of records.
MEAN_REWIND_INTERVAL_S = 4.0
MAX_REWIND_RECORDS = 1_000
MAX_TABLE_ROWS = 8
# Values have filler of random length, so that segments roll and batches differ.
MAX_FILLER_BYTES = 400
# One in this many values exceeds the topic's `max.message.bytes`, so that some sends definitely fail.
OVERSIZED_INTERVAL = 100
MAX_MESSAGE_BYTES = 4096
ERROR_BACKOFF_S = 0.5


def _native_producer(args: argparse.Namespace) -> rayqueue.Producer:
    return rayqueue.Producer(connection(args), acks=args.acks, delivery_timeout_ms=DELIVERY_TIMEOUT_MS, linger_ms=2)


def _kafka_producer(args: argparse.Namespace) -> KafkaProducer:
    """Returns a producer whose batches never fail.

    After a failed batch, librdkafka starts a new epoch and sends its other batches again under new sequence numbers. No
    broker can detect those duplicates. The producer therefore has no delivery timeout, and checks the sizes itself.
    """
    settings = {
        **connection(args, kafka=True),
        "acks": args.acks,
        "enable.idempotence": args.acks == "all",
        "linger.ms": 2,
        "compression.type": random.Random(args.name + str(args.seed)).choice(["none", "gzip", "snappy", "lz4", "zstd"]),
        "delivery.timeout.ms": 0,
        "message.max.bytes": MAX_MESSAGE_BYTES,
    }
    return KafkaProducer(settings)


class Producer:
    """Sends unique values at a fixed rate, with several of them in flight."""

    def __init__(self, args: argparse.Namespace, history: Recorder) -> None:
        self._topic = args.topic
        self._name = args.name
        self._partitions = args.partitions
        self._rate = args.rate
        self._sends_tables = args.tables
        self._history = history
        self._random = random.Random(args.seed)
        self._producer = _kafka_producer(args) if args.kafka else _native_producer(args)
        self._in_flight = threading.BoundedSemaphore(MAX_IN_FLIGHT)
        self._value_count = 0

    def run(self, stop: threading.Event) -> int:
        """Sends until `stop` is set, and then flushes. Returns the exit status."""
        with self._producer:
            started = time.monotonic()
            sent = 0
            while not stop.is_set():
                sent += self._send_table(stop) if self._sends_tables else self._send_row(stop)
                # The producer does not catch up after a pause, because every fault would then cause a burst of load.
                started = max(started, time.monotonic() - (sent + self._rate) / self._rate)
                stop.wait(max(0.0, started + sent / self._rate - time.monotonic()))
            undelivered = self._producer.flush(FLUSH_TIMEOUT_S)
            return 1 if undelivered else 0

    def _next_value(self, partition: int | None) -> tuple[str, bytes]:
        """Records a new value as sent, and returns it together with its payload."""
        self._value_count += 1
        value = f"{self._name}-{self._value_count}"
        self._history.add("send", value=value, partition=partition)
        oversized = self._value_count % OVERSIZED_INTERVAL == 0
        filler_bytes = 2 * MAX_MESSAGE_BYTES if oversized else self._random.randrange(MAX_FILLER_BYTES)
        return value, f"{value} ".encode() + b"." * filler_bytes

    def _acquire_slot(self, stop: threading.Event) -> bool:
        """Waits until another send may be in flight. Returns False if `stop` is set first."""
        while not stop.is_set():
            self._producer.poll(0)  # confluent-kafka runs the delivery callbacks here.
            if self._in_flight.acquire(timeout=CALLBACK_INTERVAL_S):
                return True
        return False

    def _send_row(self, stop: threading.Event) -> int:
        """Sends one record. Returns the number of values sent."""
        if not self._acquire_slot(stop):
            return 0
        partition = self._random.choice([None, *range(self._partitions)])
        value, payload = self._next_value(partition)

        def on_delivery(error: RayQueueError | None, metadata: Any) -> None:
            self._in_flight.release()
            if error is None:
                self._history.add("ack", value=value, partition=metadata.partition, offset=metadata.offset)
            else:
                self._record_error(record_error_event(error), [value], error)

        try:
            self._producer.produce(self._topic, payload, partition=partition, on_delivery=on_delivery)
        except RayQueueError as error:
            self._record_rejection([value], error)
        return 1

    def _send_table(self, stop: threading.Event) -> int:
        """Sends a table of a few rows. Returns the number of values sent."""
        if not self._acquire_slot(stop):
            return 0
        pairs = [self._next_value(None) for _ in range(self._random.randint(1, MAX_TABLE_ROWS))]
        values = [value for value, _ in pairs]

        def on_done(future: Any) -> None:
            self._in_flight.release()
            error = future.exception()
            if error is not None:
                self._record_error(table_error_event(error), values, error)
                return
            positions = [
                (partition, offset)
                for partition, base_offset, count in future.result()
                for offset in range(base_offset, base_offset + count)
            ]
            for value, (partition, offset) in zip(values, positions, strict=True):
                self._history.add("ack", value=value, partition=partition, offset=offset)

        try:
            table = pa.table({"value": pa.array([payload for _, payload in pairs], pa.binary())})
            self._producer.produce_batch(self._topic, table).add_done_callback(on_done)
        except RayQueueError as error:
            self._record_rejection(values, error)
        return len(values)

    def _record_rejection(self, values: list[str], error: RayQueueError) -> None:
        """Records the values as definitely failed, because a `produce` call that raises sends nothing."""
        self._in_flight.release()
        self._record_error("fail", values, error)

    def _record_error(self, event: str, values: list[str], error: RayQueueError) -> None:
        for value in values:
            self._history.add(event, value=value, error=describe_error(error))


def record_error_event(error: RayQueueError) -> str:
    """Returns the event for the delivery error of a record: `fail` if it is definite, and otherwise `unknown`.

    The native producer reports every unknown outcome as a `DeliveryTimeout`. No delivery error of confluent-kafka
    counts as definite, because librdkafka may report the last error after an earlier attempt has written the record.
    """
    return "unknown" if isinstance(error, DeliveryTimeout | KafkaClientError) else "fail"


def table_error_event(error: RayQueueError) -> str:
    """Returns the event for all rows of a table whose delivery failed.

    A table is not written atomically, and the error's message gives only the number of rows that were written. Unless
    that number is zero, the outcome of each row is unknown.
    """
    nothing_written = "(0 of the " in str(error)
    return record_error_event(error) if nothing_written else "unknown"


class Consumer:
    """Reads all partitions from the beginning without a group, and occasionally rewinds."""

    def __init__(self, args: argparse.Namespace, history: Recorder) -> None:
        self._topic = args.topic
        self._history = history
        self._random = random.Random(args.seed)
        self._mapped = args.mapped
        self._final = args.final
        self._timeout_s = args.end_timeout
        self._positions = dict.fromkeys(range(args.partitions), 0)
        if args.kafka:
            # confluent-kafka requires a group id, but this consumer neither joins the group nor commits.
            settings = {"group.id": "unused", "enable.auto.commit": False, "auto.offset.reset": "error"}
            self._consumer = KafkaConsumer(connection(args, kafka=True) | settings)
        else:
            self._consumer = rayqueue.Consumer(connection(args), auto_offset_reset="none", mapped_reads=args.mapped)

    def run(self, stop: threading.Event) -> int:
        """Reads until `stop` is set, and then to the current end of the topic. Returns the exit status."""
        with self._consumer:
            self._assign(self._positions)
            rewind_at = self._next_rewind_time()
            while not stop.is_set() and not self._final:
                self._poll()
                if time.monotonic() > rewind_at:
                    rewind_at = self._next_rewind_time()
                    self._rewind()
            return 0 if self._read_to_end() else 1

    def _next_rewind_time(self) -> float:
        return time.monotonic() + self._random.expovariate(1 / MEAN_REWIND_INTERVAL_S)

    def _rewind(self) -> None:
        """Moves the position of each partition back by a random number of records."""
        offsets = {
            partition: max(0, offset - self._random.randint(0, MAX_REWIND_RECORDS))
            for partition, offset in self._positions.items()
        }
        self._assign(offsets)

    def _assign(self, offsets: dict[int, int]) -> None:
        """Continues from the given offsets, and records them in the history."""
        partitions = [rayqueue.TopicPartition(self._topic, partition, offset) for partition, offset in offsets.items()]
        deadline = time.monotonic() + self._timeout_s
        while True:
            try:
                self._consumer.assign(partitions)
                break
            except RayQueueError as error:
                # A new consumer needs metadata, and all brokers may be down for longer than its request timeout.
                if not error.retriable or time.monotonic() > deadline:
                    raise
        self._positions = dict(offsets)
        self._history.add("assign", offsets={str(partition): offset for partition, offset in offsets.items()})

    def _poll(self) -> None:
        """Reads the next records. After an error, records the error and resumes from the current position."""
        try:
            self._read()
        except RayQueueError as error:
            self._history.add("error", error=describe_error(error))
            time.sleep(ERROR_BACKOFF_S)
            self._assign(self._positions)

    def _read(self) -> None:
        if self._mapped:
            table = self._consumer.consume_arrow(timeout=POLL_TIMEOUT_S, columns=["partition", "offset", "value"])
            rows = zip(*(table.column(name).to_pylist() for name in table.column_names), strict=True)
            records = [(partition, offset, value_of(payload)) for partition, offset, payload in rows]
        else:
            messages = self._consumer.consume(MAX_POLL_RECORDS, timeout=POLL_TIMEOUT_S)
            records = [(m.partition, m.offset, value_of(m.value)) for m in messages]
        if records:
            self._history.add("read", records=records)
            for partition, offset, _ in records:
                self._positions[partition] = offset + 1

    def _read_to_end(self) -> bool:
        """Reads up to the current end offsets. Returns False if that takes longer than the timeout."""
        deadline = time.monotonic() + self._timeout_s
        ends: dict[int, int] | None = None
        while time.monotonic() < deadline:
            if ends is None:
                ends = self._end_offsets()
            elif all(self._positions[partition] >= end for partition, end in ends.items()):
                self._history.add("done")
                return True
            self._poll()
        message = f"After {self._timeout_s:g} s, the positions are {self._positions} and the end offsets are {ends}."
        self._history.add("error", error=message)
        return False

    def _end_offsets(self) -> dict[int, int] | None:
        """Returns the end offsets of all partitions, or None if one of them is not available."""
        try:
            return {
                partition: self._consumer.get_watermark_offsets(rayqueue.TopicPartition(self._topic, partition)).high
                for partition in self._positions
            }
        except RayQueueError as error:
            print(f"The end offsets are not available yet: {describe_error(error)}", file=sys.stderr, flush=True)
            return None


def value_of(payload: bytes) -> str:
    """Returns the value in a payload."""
    return payload.partition(b" ")[0].decode()


def describe_error(error: BaseException) -> str:
    """Returns the type and the message of an error."""
    return f"{type(error).__name__}: {error}"


def stop_on_stdin_close() -> threading.Event:
    """Returns an event that is set when standard input closes."""
    stop = threading.Event()

    def watch() -> None:
        while os.read(0, 4096):  # Holding the lock of sys.stdin would abort the interpreter at exit.
            pass
        stop.set()

    threading.Thread(target=watch, name="stdin-watcher", daemon=True).start()
    return stop


def client_parser(module: str, description: str | None) -> argparse.ArgumentParser:
    """Returns a parser for the options that the clients of all workloads have."""
    parser = argparse.ArgumentParser(prog=f"python -m {module}", description=description)
    parser.add_argument("--name", required=True, help="The name of the client in its history.")
    parser.add_argument("--history", required=True, type=Path, help="The file for the history.")
    parser.add_argument("--servers", required=True, help="The bootstrap servers.")
    parser.add_argument("--log-in", action="store_true", help="Log in as the user of the run.")
    parser.add_argument("--topic", required=True)
    parser.add_argument("--partitions", required=True, type=int)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--group", help="The group that the client joins or produces for.")
    parser.add_argument("--final", action="store_true", help="Read all that remains, and then exit.")
    parser.add_argument("--end-timeout", type=float, default=90.0, help="Seconds allowed to reach the end or a broker.")
    return parser


def build_parser() -> argparse.ArgumentParser:
    parser = client_parser("tests.chaos.log_clients", __doc__)
    parser.add_argument("role", choices=["producer", "consumer"])
    parser.add_argument("--rate", type=float, default=80.0, help="The number of values to produce per second.")
    parser.add_argument("--acks", default="all", help="The producer's `acks` setting.")
    parser.add_argument("--kafka", action="store_true", help="Use confluent-kafka instead of the native client.")
    parser.add_argument("--tables", action="store_true", help="Produce tables instead of single records.")
    parser.add_argument("--mapped", action="store_true", help="Consume tables from memory-mapped segments.")
    return parser


def main() -> int:
    """Returns 1 if the client did not finish its work in time."""
    args = build_parser().parse_args()
    history = Recorder(args.history, args.name, args.group)
    client = Producer(args, history) if args.role == "producer" else Consumer(args, history)
    return client.run(stop_on_stdin_close())


if __name__ == "__main__":
    sys.exit(main())
