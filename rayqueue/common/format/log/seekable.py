"""zstd's seekable format, in which a file consists of independent frames and a table of their sizes.

::

    | frame 0 | frame 1 | ... | skippable frame: (stored size, plain size) of each frame, number of frames, magic |

Every frame except the last one has `FRAME_BYTES` of plain data. `zstd -d` and `pyarrow.input_stream` skip the table,
so they read the file as an ordinary zstd stream. The frames have no checksums, because batches and index entries do.

The source is the specification in zstd's repository, `contrib/seekable_format`, and RFC 8878 for the frames.
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Iterable, Iterator

import numpy as np
import pyarrow as pa

from rayqueue.common.util.files import ReadFile

FRAME_BYTES = 256 << 10
# A small file can claim to contain terabytes, so one read returns at most this many bytes.
MAX_READ_BYTES = 64 << 20

_MAX_STORED_FRAME_BYTES = 2 * FRAME_BYTES
_MAX_FRAMES = 16_384  # This allows twice the largest `segment.bytes`.
_CACHED_FRAMES = 32
_MIN_LONG_READ_BYTES = 3 * FRAME_BYTES  # A shorter read gains more from the cache of frames.
_FRAME_MAGIC = b"\x28\xb5\x2f\xfd"
_SKIPPABLE_MAGIC = 0x184D2A5E
_SEEKABLE_MAGIC = 0x8F92EAB1
_PAIR = struct.Struct("<II")  # The header of the table, and each of its entries.
_FOOTER = struct.Struct("<IBI")
# The width of the plain size in a frame's header, by the header's descriptor. These are the ones that zstd writes here.
_SIZE_WIDTHS = {b"\x20": 1, b"\x60": 2, b"\xa0": 4}
_RUN_LENGTH_BLOCK = 1

_codec = pa.Codec("zstd", 1)

# The stored and the plain size of a frame, in bytes.
_FrameSizes = tuple[int, int]


def compress(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yields a frame for each chunk, and then the seek table. All chunks except the last must have `FRAME_BYTES`."""
    frames: list[_FrameSizes] = []
    for chunk in chunks:
        frame = _codec.compress(chunk, asbytes=True)
        frames.append((len(frame), len(chunk)))
        yield frame
    yield _encode_table(frames)


def _encode_table(frames: list[_FrameSizes]) -> bytes:
    content = b"".join(_PAIR.pack(*sizes) for sizes in frames) + _FOOTER.pack(len(frames), 0, _SEEKABLE_MAGIC)
    return _PAIR.pack(_SKIPPABLE_MAGIC, len(content)) + content


class SeekableReader:
    """Reads the plain bytes of a compressed file by position, and trusts none of its bytes. Any thread may use it.

    Args:
        read: Returns stored bytes by position and length.
        stored_size: The size of the compressed file, in bytes.

    Attributes:
        size: The size of the plain data, in bytes.
        has_valid_table: Whether the seek table is intact. Otherwise the frames were found by their headers, and the
            data ends before the first frame whose header is damaged or incomplete.
    """

    __slots__ = ("_read_stored", "_starts", "has_valid_table", "size", "stored_size")

    def __init__(self, read: ReadFile, stored_size: int) -> None:
        table = _read_table(read, stored_size)
        frames = _find_frames(read) if table is None else table
        self.stored_size = stored_size
        self.size = sum(plain for _, plain in frames)
        self.has_valid_table = table is not None
        self._read_stored = read
        self._starts = np.cumsum([0, *(stored for stored, _ in frames)])  # The last item is the end of the frames.

    def frame_start(self, position: int) -> int:
        """Returns the position in the file of the frame that contains a plain position."""
        return int(self._starts[position // FRAME_BYTES])

    def read(self, position: int, length: int, fills_damage: bool = False) -> bytes:
        """Returns `length` plain bytes from a position, or fewer at the end, and at most `MAX_READ_BYTES`.

        Args:
            position: The position in the plain data.
            length: The number of bytes.
            fills_damage: Whether a frame that cannot be decompressed counts as zeros, which match no CRC. Otherwise
                the result ends before that frame.
        """
        end = min(position + min(length, MAX_READ_BYTES), self.size)
        if position >= end:
            return b""
        first = position // FRAME_BYTES
        starts = self._starts[first : (end - 1) // FRAME_BYTES + 2].tolist()
        stored = self._read_stored(starts[0], starts[-1] - starts[0])
        pieces = []
        for index, frame_at in enumerate(range(first * FRAME_BYTES, end, FRAME_BYTES)):
            frame = stored[starts[index] - starts[0] : starts[index + 1] - starts[0]]
            size = min(FRAME_BYTES, self.size - frame_at)
            is_read_in_part = frame_at < position or end < frame_at + size  # Another read will need the rest.
            plain = _decompress_cached(frame, size) if is_read_in_part else _decompress(frame, size)
            if plain is None and not fills_damage:
                break
            pieces.append(memoryview(plain or bytes(size))[max(0, position - frame_at) : end - frame_at])
        return b"".join(pieces)

    def read_buffer(self, position: int, length: int) -> pa.Buffer:
        """Works like `read`, but decompresses a long range in one call and does not copy the result.

        That halves the cost of decompressing the batches of a table.
        """
        end = min(position + length, self.size)
        if _MIN_LONG_READ_BYTES <= end - position <= MAX_READ_BYTES:
            first, stop = position // FRAME_BYTES, (end - 1) // FRAME_BYTES + 1
            frames = self._read_stored(int(self._starts[first]), int(self._starts[stop] - self._starts[first]))
            plain = _decompress(frames, min(stop * FRAME_BYTES, self.size) - first * FRAME_BYTES)
            if plain is not None:
                return plain.slice(position - first * FRAME_BYTES, end - position)
        return pa.py_buffer(self.read(position, length))


def _decompress(frame: bytes, size: int) -> pa.Buffer | None:
    """Returns the `size` plain bytes of one or more frames, or None after damage. zstd writes no more than that."""
    try:
        return _codec.decompress(frame, size)
    except OSError:
        return None


# The key is the stored frame, so the cache never hides a change of the file.
_decompress_cached = functools.lru_cache(_CACHED_FRAMES)(_decompress)


def _read_table(read: ReadFile, stored_size: int) -> list[_FrameSizes] | None:
    """Returns the entries of the seek table, or None if they do not describe the file."""
    footer = read(max(0, stored_size - _FOOTER.size), _FOOTER.size)
    count = int.from_bytes(footer[:4], "little")
    table_size = _PAIR.size * (count + 1) + _FOOTER.size
    if count > _MAX_FRAMES or table_size > stored_size:
        return None
    table = read(stored_size - table_size, table_size)
    if len(table) < table_size:
        return None
    frames: list[_FrameSizes] = list(_PAIR.iter_unpack(table[_PAIR.size : -_FOOTER.size]))
    conditions = (
        table == _encode_table(frames),
        sum(stored for stored, _ in frames) + table_size == stored_size,
        all(stored <= _MAX_STORED_FRAME_BYTES and plain <= FRAME_BYTES for stored, plain in frames),
        all(plain == FRAME_BYTES for _, plain in frames[:-1]),
    )
    if not all(conditions):
        return None
    # Only the header of the last frame can confirm its plain size.
    last_size = frames[-1][0] if frames else 0
    measured = _measure_frame(read(stored_size - table_size - last_size, last_size))
    return frames if measured is None or measured == frames[-1] else None


def _find_frames(read: ReadFile) -> list[_FrameSizes]:
    """Returns the sizes of the frames at the start of a file whose seek table is damaged or missing."""
    frames: list[_FrameSizes] = []
    position = 0
    while len(frames) < _MAX_FRAMES and (sizes := _measure_frame(read(position, _MAX_STORED_FRAME_BYTES))):
        frames.append(sizes)
        position += sizes[0]
        if sizes[1] < FRAME_BYTES:
            break
    return frames


def _measure_frame(data: bytes) -> _FrameSizes | None:
    """Returns the sizes of the frame at the start of `data`, or None if there is no complete frame.

    For example, these bytes are a frame with the sizes (11, 2)::

        28 b5 2f fd   20           02           11 00 00                            68 69
        magic         descriptor   plain size   last block, raw, with two bytes     "hi"
    """
    width = _SIZE_WIDTHS.get(data[4:5])
    if not data.startswith(_FRAME_MAGIC) or width is None:
        return None
    position = 5 + width
    size = int.from_bytes(data[5:position], "little") + (256 if width == 2 else 0)
    while position < len(data) and size <= FRAME_BYTES:
        block = int.from_bytes(data[position : position + 3], "little")
        is_last, kind, length = block & 1, block >> 1 & 3, block >> 3
        position += 3 + (1 if kind == _RUN_LENGTH_BLOCK else length)
        if is_last and position <= len(data):
            return position, size
    return None
