"""Random payloads, and checksums that read every byte of a payload."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

_WORD_BYTES = 4


def random_values(count: int, size: int) -> list[bytes]:
    """Returns `count` incompressible values of `size` bytes each. Equal arguments give equal values."""
    data = np.random.default_rng(0).bytes(count * size)
    return [data[index * size : (index + 1) * size] for index in range(count)]


def random_table(count: int, size: int) -> pa.Table:
    """Returns `random_values(count, size)` as a table with one binary column named `value`."""
    return pa.table({"value": pa.array(random_values(count, size), pa.binary())})


def checksum_values(values: Sequence[bytes]) -> tuple[int, int]:
    """Reads every byte of the values and returns their total size in bytes and their checksum.

    The checksum is the sum of all 4-byte words. If every value's size is a multiple of four, the checksums of several
    batches therefore add up to the same total however the values are split into batches.
    """
    data = pa.py_buffer(b"".join(values))
    return data.size, _sum_words(data)


def checksum_column(column: pa.ChunkedArray) -> tuple[int, int]:
    """Returns the same as `checksum_values` for a binary Arrow column, without copying it."""
    buffers = list(_value_buffers(column))
    return sum(data.size for data in buffers), sum(map(_sum_words, buffers))


def _value_buffers(column: pa.ChunkedArray) -> Iterator[pa.Buffer]:
    for chunk in column.chunks:
        _, offset_buffer, data = chunk.buffers()
        if data is not None and len(chunk):
            offsets = np.frombuffer(offset_buffer, dtype=np.int32)
            start = int(offsets[chunk.offset])
            end = int(offsets[chunk.offset + len(chunk)])
            yield data.slice(start, end - start)


def _sum_words(data: pa.Buffer) -> int:
    count = data.size // _WORD_BYTES
    # Arrow's sum is faster than NumPy's, which widens the words first.
    total: int = pc.sum(pa.Array.from_buffers(pa.uint32(), count, [None, data]), min_count=0).as_py()
    return total + sum(data.slice(count * _WORD_BYTES).to_pybytes())
