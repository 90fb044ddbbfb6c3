"""The arguments and the results that both implementations of the codec share."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from typing import Any, Protocol

import msgspec
import numpy as np
import pyarrow as pa

from rayqueue.common.format.batch_header import LOG_APPEND_TIME, IndexEntry
from rayqueue.common.format.ipc import Bytes, IpcMessage
from rayqueue.common.format.schema.column_types import Int64Array
from rayqueue.common.format.schema.schemas import MAX_TIMESTAMP_MS

type HeaderPairs = Sequence[tuple[str, bytes | None]]
# The numbers of the rows that go to one partition, in the order of their offsets.
type Rows = range | list[int] | Int64Array
# Rows in their stored form. A message is much cheaper to create, keep and copy than the objects of a record batch.
type Table = pa.RecordBatch | pa.Buffer

# The limit for the records and the headers of one Kafka batch together. Each of them can become a few Python objects.
MAX_ITEMS_PER_BATCH = 1_000_000
MAX_OFFSET_DELTA = 2**31 - 1
# The compression codecs, by their numbers in the attributes of a Kafka batch.
KAFKA_CODECS = ("none", "gzip", "snappy", "lz4", "zstd")

# A small batch has at most this size, and at most `codec.SMALL_BATCH_RECORDS` records.
SMALL_BATCH_BYTES = 256 << 10

# The bytes that each record adds to its data, for `buffer.memory`, `batch.size` and `max.message.bytes`.
RECORD_OVERHEAD = 32
# Each header adds the offsets of its name and its content.
HEADER_OVERHEAD = 8
# The timestamps that are valid, and that are too large to be seconds which a caller has mistaken for milliseconds.
USUAL_TIMESTAMPS = range(10**10, MAX_TIMESTAMP_MS + 1)


def row_array(rows: Rows) -> Int64Array:
    """Returns row numbers as an array."""
    if isinstance(rows, range):
        return np.arange(rows.start, rows.stop, rows.step, dtype=np.int64)
    return np.asarray(rows, dtype=np.int64)


def read_table(table: Table, schema: pa.Schema) -> pa.RecordBatch:
    """Returns a table as a record batch, which shares the memory of a message."""
    return table if isinstance(table, pa.RecordBatch) else pa.ipc.read_record_batch(table, schema)


class RecordRun(msgspec.Struct, gc=False):
    """The records of consecutive stored batches as Python values, with one list for each column.

    Attributes:
        keys: The key of each record, or the value of its key column.
        values: The value of each record, which is a dict for a typed topic.
        headers: The headers of each record, or None.
        times: The timestamp of each record, in milliseconds since the epoch.
        stop: The position of the index entry after the batches.
        next_offset: The offset after the batches.
        size: The size of the batches with records, in bytes.
    """

    keys: list[Any]
    values: list[Any]
    headers: list[HeaderPairs | None]
    times: list[int]
    stop: int
    next_offset: int
    size: int


class KafkaBatch(msgspec.Struct, gc=False):
    """The batch of a Kafka producer, whose header and CRC are valid.

    Attributes:
        payload: The records, compressed with `codec`.
    """

    codec: str
    base_timestamp: int
    producer_id: int
    producer_epoch: int
    base_sequence: int
    record_count: int
    is_transactional: bool
    payload: memoryview


class ArrowBatch(msgspec.Struct, gc=False):
    """The records of a Kafka batch as an uncompressed Arrow message.

    Attributes:
        crc: The message's `codec.wire_crc`.
        optional_columns: The bits of the optional columns that a message of a typed topic has.
        item_count: The number of records and headers.
        rescued_count: The number of records that do not fit the schema of a lenient topic.
    """

    message: Bytes
    crc: int
    optional_columns: int
    min_timestamp: int
    max_timestamp: int
    item_count: int
    rescued_count: int = 0


class KafkaRun(msgspec.Struct, gc=False):
    """Consecutive records in Kafka's encoding, with everything that the header of their Kafka batch needs.

    Attributes:
        payload: The uncompressed records. It is empty if compaction has removed all of them.
        base_offset: The offset of the first record, or -1 if there is none.
        next_offset: The offset at which a consumer continues.
        base_timestamp: The timestamp of the first record, or -1 if there is none.
        log_append_time: Whether all records have one timestamp, which the leader has set.
    """

    payload: bytes
    count: int
    base_offset: int
    next_offset: int
    base_timestamp: int
    max_timestamp: int
    leader_epoch: int
    log_append_time: bool


def run_key(entry: IndexEntry) -> tuple[int, int | None]:
    """Returns a stored batch's leader epoch and append time. A Kafka batch, and so a `KafkaRun`, has one of each."""
    return entry.leader_epoch, entry.max_timestamp if entry.attributes & LOG_APPEND_TIME else None


class ProduceOutcome(msgspec.Struct, gc=False):
    """The entry of one partition in the response to a `ProduceRequest`. The fields are those of Kafka's protocol."""

    base_offset: int
    log_append_time: int
    log_start_offset: int
    error_code: int = 0
    error_message: str | None = None


class ProduceRequest(Protocol):
    """Kafka's Produce request in its common form.

    The extension declines a request that is malformed, or has a transactional id, `acks=0`, a tagged field, an empty
    array or trailing bytes. It also declines one with a batch that has an attribute other than its compression, or
    that `records.read_batch` would reject.

    Attributes:
        batches: For each batch, the name or the id of its topic, the index of its partition, and the batch. The
            payloads refer to the frame, which the caller can release by clearing the list.
    """

    acks: int
    timeout_ms: int
    batches: list[tuple[str | bytes, int, KafkaBatch]]

    def write_response(self, outcomes: list[ProduceOutcome], throttle_ms: int) -> bytes:
        """Returns the frame of the response, in the version of the request. `outcomes` has an entry for each batch."""


class FieldKind(enum.IntEnum):
    """The kinds of value that the extension distinguishes. It can only copy the bytes of an `OPAQUE` value."""

    NULL = 0
    BOOLEAN = 1
    INTEGER = 2
    FLOAT = 3
    DECIMAL = 4
    STRING = 5
    BINARY = 6
    UUID = 7
    JSON = 8
    DATE = 9
    TIME = 10
    TIMESTAMP = 11
    DURATION = 12
    OPAQUE = 13
    STRUCT = 14
    LIST = 15
    MAP = 16


class FieldLayout(msgspec.Struct, frozen=True, kw_only=True):
    """The kind of a field, and the place of its values in an Arrow message.

    Attributes:
        node: The position of the field's node in the message. It is -1 for the row, and for a field that the message
            lacks, whose kind is `NULL`.
        buffer: The position of the field's first buffer in the message.
        value_width: The size of a stored value in bytes, or 0 if it has no fixed size in bytes.
        offset_width: The size of a stored offset in bytes, or 0 if the type has no offsets.
        is_signed: Whether a stored integer has a sign.
        is_widened: Whether a stored float32 is written as a float64.
        scale: The number of digits after the decimal point of a decimal, or of the seconds of a time.
        precision: The number of digits of a decimal.
        zone: The time zone of a timestamp, or "".
        shape: The shape of the NumPy arrays that are the Python values of a tensor, or None for another list.
        dtype: The dtype of those arrays. For a `RowWriter`, every list of numbers has one.
        converters: The field's `python_values.Converters`, which a `RowWriter` calls for a value of an unusual class.
        as_numpy: `foreign_tensors.as_numpy`, which a `RowWriter` calls for such a value of a list.
        list_size: The number of items that each list must have, or -1 if it can have any number.
        null_size: The bytes that a null counts towards the limit for nulls in JSON, or towards the size of a row.
        children: The fields of a struct, the item of a list, or the entries of a map.
        former_names: For a struct, each former name with the current one, or with None if the field was dropped.
    """

    kind: FieldKind
    name: str = ""
    nullable: bool = True
    node: int = -1
    buffer: int = -1
    value_width: int = 0
    offset_width: int = 0
    is_signed: bool = True
    is_widened: bool = False
    scale: int = 0
    precision: int = 0
    zone: str = ""
    shape: tuple[int, ...] | None = None
    dtype: object = None
    converters: object = None
    as_numpy: object = None
    list_size: int = -1
    null_size: int = 0
    children: tuple[FieldLayout, ...] = ()
    former_names: dict[str, str | None] = {}


class RowLayout(msgspec.Struct, frozen=True):
    """The columns of the messages that one schema version has stored.

    Attributes:
        row: The struct whose fields are the columns that the extension reads or writes.
        node_count: The number of field nodes in a message. For JSON, it excludes the system columns at the end.
        buffer_count: The number of their buffers.
        key_column: The position of the key column among the fields of `row`, or -1.
        max_value_bytes: The limit for the JSON of one record in both directions, or for the size of an `EncodedRow`.
    """

    row: FieldLayout
    node_count: int
    buffer_count: int
    key_column: int = -1
    max_value_bytes: int = 0


class BatchJoiner(Protocol):
    """Joins the small uncompressed batches of a run, as `runs.RunDecoder` defines it. It is thread-safe."""

    def join(
        self, data: Bytes, entries: bytes, first: int, start: int, max_bytes: int, check_crc: bool
    ) -> tuple[bytes, int, int] | None:
        """Joins batches up to the end of the run, or up to one that is large, compressed, unusual or damaged.

        It checks every length and offset, regardless of `check_crc`.

        Args:
            data: Consecutive stored messages.
            entries: Their index entries.
            first: The position of the run's first entry.
            start: The position of the first entry to join.
            max_bytes: The stored size from which it adds no further batch.
            check_crc: Whether to check the CRC of each message.

        Returns:
            A message with the selected columns, the position of the entry after its batches, and their stored size
            without that of control batches. None if the extension declines the batch at `start`.
        """


class EncodedRow(Protocol):
    """A compact copy of a valid row, which only a `RecordBuffer` can read.

    Attributes:
        schema: The `LogSchema` of its writer.
        size: The size that `RowValidator.validate` returns for the row, in bytes.
        is_tombstone: Always False.
    """

    schema: Any
    size: int
    is_tombstone: bool


class RowWriter(Protocol):
    """Validates and copies the rows of `produce`, as `RowValidator` defines them. It is thread-safe and reentrant."""

    def encode(self, row: Any) -> EncodedRow | None:
        """Returns the copy of a dict with usual and valid values. It returns None for anything else."""


class BatchChecker(Protocol):
    """Checks hostile messages with one layout, and accepts only what `LogValidator` accepts with Arrow."""

    def check(self, message: Bytes | IpcMessage) -> tuple[int, int, int, int] | None:
        """Checks an uncompressed message, except for its CRC. Bytes must have the metadata that `ipc` describes.

        Returns:
            The number of records, the number of null keys, and the smallest and the largest timestamp. None if the
            message is empty, unusual or invalid, in which case Arrow must validate it.
        """


class RowReader(Protocol):
    """Converts the rows of typed topics to Python values, as `decoding.to_python` defines them. It is thread-safe."""

    def read(self, message: Bytes | IpcMessage) -> list[dict[str, Any]] | None:
        """Returns a dict for each row of a message in one of the forms of `BatchChecker.check`.

        It returns None if the message is unusual or damaged, or has a value that the standard library cannot represent.
        """

    def open(self, message: Bytes | IpcMessage) -> OpenRows | None:
        """Checks a message once, for reads of single rows. Returns None if the message is unusual or damaged."""


class OpenRows(Protocol):
    """The rows of one message, whose memory it keeps. It is thread-safe."""

    def read(self, row: int) -> dict[str, Any] | None:
        """Returns the dict of a row, or None if it has a value that the standard library cannot represent."""


class RunReader(Protocol):
    """Converts the small uncompressed batches of a run to Python values, without Arrow. It is thread-safe."""

    def read(
        self, data: Bytes, entries: bytes, start: int, max_bytes: int, max_rows: int, check_crc: bool
    ) -> RecordRun | None:
        """Reads the run that starts at the entry `start`, with the checks and the arguments of `BatchJoiner.join`.

        It stops before a batch that would exceed `max_rows`, or that is large, compressed, sparse or damaged, or that
        a `RowReader` would decline. It returns None if that is the first batch. The result does not refer to `data`.
        """


class JsonConverter(Protocol):
    """Converts between JSON objects, alone or in Kafka's records, and the messages of a typed topic. It is thread-safe.

    It converts the usual spellings of valid values. For anything else it returns None, and the caller uses
    `json_columns`, which accepts the rarer spellings and describes errors. Whenever it returns a result, that result is
    what `json_columns` defines.
    """

    def from_texts(self, texts: Iterable[Bytes], max_null_bytes: int) -> bytes | None:
        """Returns a message with the layout's columns, and with one row for each object.

        It also returns None if the `null_size` of all nulls exceeds `max_null_bytes`.
        """

    def to_texts(self, data: Bytes) -> list[bytes] | None:
        """Returns the object for each row of an uncompressed message that starts with the layout's columns.

        Raises:
            CorruptRecord: The message is damaged.
        """

    def from_kafka(
        self,
        data: Bytes,
        count: int,
        base_timestamp: int,
        now_ms: int,
        uses_append_time: bool,
        needs_keys: bool,
        max_null_bytes: int,
    ) -> ArrowBatch | None:
        """Works like `plain.from_kafka`.

        It also returns None if `needs_keys` is true and a record has no key, or if the `null_size` of all nulls exceeds
        `max_null_bytes`.
        """

    def to_kafka(self, data: Bytes, entries: bytes, offset: int, max_bytes: int) -> KafkaRun | None:
        """Works like `plain.to_kafka`. It stops before a row that it cannot convert, or returns None for the first."""
