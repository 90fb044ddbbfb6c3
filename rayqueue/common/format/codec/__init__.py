"""The loops over the bytes of each record: Arrow messages of records, Kafka's records, JSON, and key hashing.

The optional extension `_compiled` is fast and releases the GIL for large inputs. `plain` is simple, needs no C
compiler, and documents the functions. Processes with and without the extension work together.

* The functions for untyped records, checksums and hashes, `RecordBuffer` and `KeyIndex` have a twin in `plain`. Both
  return the same bytes and raise the same errors.
* The two implementations of `TableCopier` return the same values for a valid table, but not the same bytes.
* The other classes exist only in the extension, and handle only the usual input. General code defines their results:
  `json_columns` for `JsonConverter`, `runs` for `BatchJoiner`, `decoding.to_python` for `RowReader`, both of those for
  `RunReader`, `RowValidator` for `RowWriter`, `LogValidator` for `BatchChecker`, and the server's general path for
  `ProduceRequest`.

The environment variable `RAYQUEUE_CODEC` selects an implementation. It is `plain`, or `compiled` to fail without the
extension. By default, a process uses the extension if it can load it.

The extension treats all input as hostile, including a caller's table, and compares each offset with the real size of
its buffer. Its includes share one namespace. The header of each `.pxi` file lists the names that it uses from the
earlier includes, and `tests/common/codec/test_sources.py` prints the right list if a header is outdated.
"""

# Decision: One optional Cython extension has the loops over the bytes of each record.
# Reason: Kafka's records have variable lengths, so a reader must visit them one by one. A conversion with NumPy has a
#   fixed cost of almost a millisecond, which small batches cannot repay. The Python code keeps a compiler optional, and
#   the tests and the fuzzer compare the extension with it.
# Cost: A change must be made on both sides, and wheels depend on the platform. A mistake in the extension can corrupt
#   memory. A server without the extension serves Kafka clients slowly.

from __future__ import annotations

import importlib
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Literal

import google_crc32c
import pyarrow as pa

from rayqueue.common.format import ipc
from rayqueue.common.format.codec import plain, types
from rayqueue.errors import ConfigError

CODEC_VARIABLE = "RAYQUEUE_CODEC"


def _load_implementation() -> Any:
    choice = os.environ.get(CODEC_VARIABLE, "")
    if choice not in ("", "plain", "compiled"):
        raise ConfigError(f"{CODEC_VARIABLE} must be 'plain' or 'compiled', not {choice!r}.")
    if choice == "plain":
        return plain
    try:
        return importlib.import_module(f"{__name__}._compiled")
    except ImportError as error:  # The extension was not built, or was built for another platform.
        if choice == "compiled":
            raise ConfigError(
                f"{CODEC_VARIABLE} is 'compiled', but the extension cannot be loaded ({error}). Install a C++ "
                "compiler and install rayqueue again, or unset the variable."
            ) from error
        return plain


_implementation = _load_implementation()


def _selected[Function: Callable[..., Any]](function: Function) -> Function:
    """Returns the selected implementation of a plain function, with the type of the plain one."""
    selected: Function = getattr(_implementation, function.__name__)
    return selected


NAME: Literal["compiled", "plain"] = "plain" if _implementation is plain else "compiled"
SMALL_BATCH_RECORDS: int = _implementation.SMALL_BATCH_RECORDS
SMALL_BATCH_BYTES = types.SMALL_BATCH_BYTES

if TYPE_CHECKING:
    KeyIndex = plain.KeyIndex
    RecordBuffer = plain.RecordBuffer
else:
    KeyIndex = _implementation.KeyIndex
    RecordBuffer = _implementation.RecordBuffer
write_message = _selected(plain.write_message)
write_buffers = _selected(plain.write_buffers)
batch_checker = _selected(plain.batch_checker)
row_writer = _selected(plain.row_writer)
count_intact_batches = _selected(plain.count_intact_batches)
batch_joiner = _selected(plain.batch_joiner)
table_copier = _selected(plain.table_copier)
row_reader = _selected(plain.row_reader)
run_reader = _selected(plain.run_reader)
from_kafka = _selected(plain.from_kafka)
to_kafka = _selected(plain.to_kafka)
json_converter = _selected(plain.json_converter)
read_produce_request = _selected(plain.read_produce_request)
crc_of = _selected(plain.crc_of)
murmur2 = _selected(plain.murmur2)
murmur2_column = _selected(plain.murmur2_column)


def wire_crc(message: pa.Buffer) -> int:
    """Returns the CRC32C that a producer sends with a message. It covers the body and then the producer's metadata."""
    body_start = ipc.PREFIX_SIZE + int.from_bytes(message[4:8], "little")
    return google_crc32c.extend(crc_of(message.slice(body_start)), message.slice(0, body_start).to_pybytes())


def partition_of(key: bytes, partitions: int) -> int:
    """Returns the partition of a key in a topic with the given number of partitions, as Kafka's Java producer does."""
    return (murmur2(key) & 0x7FFFFFFF) % partitions
