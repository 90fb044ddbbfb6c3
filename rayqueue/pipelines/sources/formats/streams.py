"""The bytes of a file, in blocks of a bounded size: as they are stored, decompressed, and converted to UTF-8."""

from __future__ import annotations

import io
import lzma
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import BinaryIO

import numpy as np
import pyarrow as pa

from rayqueue.common.util.text_files import to_utf8

MAX_ROW_BYTES = 64 << 20
# The size of one request to the file, and the limit for a chunk of raw rows.
BLOCK_BYTES = 4 << 20
# This is enough for the highest preset of xz. A file could otherwise demand 1.5 GB.
_MAX_XZ_MEMORY = 128 << 20
# The start of a text from which a reader chooses its form.
HEAD_BYTES = 1 << 20
_GZIP_MARK = b"\x1f\x8b\x08"


class UnreadableFile(Exception):
    """The rest of a file cannot be read."""


class TruncatedFile(UnreadableFile):
    """A file seems to end too early, so its writer may not have finished it."""


class AmbiguousFile(UnreadableFile):
    """A file can be read in several ways, so none of its rows is read until a reader option decides."""


def row_too_large(advice: str) -> UnreadableFile:
    """Returns the error for a row above `MAX_ROW_BYTES`."""
    return UnreadableFile(f"The file has a row of more than {MAX_ROW_BYTES >> 20} MiB, which is the limit. {advice}")


class InputFile:
    """A file for pyarrow, which serves small reads from one large request and remembers the errors of requests.

    Attributes:
        size: The size of the file in bytes.
        read_ahead: The smallest size of a request.
    """

    closed = False

    def __init__(self, file: BinaryIO, size: int) -> None:
        self.size = size
        self.read_ahead = BLOCK_BYTES
        self._file = file
        self._position = 0
        self._block = b""
        self._block_start = 0
        self._error: BaseException | None = None

    def close(self) -> None:
        """Does nothing. pyarrow closes the files that it reads, but this one belongs to the caller."""

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self.size)[whence]
        return self._position

    def read(self, size: int = -1) -> bytes:
        remaining = self.size - self._position
        size = remaining if size < 0 else min(size, remaining)
        if size <= 0:
            return b""
        self.load(self._position, size)
        start = self._position - self._block_start
        self._position += size
        return self._block[start : start + size]

    def load(self, start: int, size: int) -> None:
        """Requests a range of the file, unless the last request has covered it."""
        if self._block_start <= start and start + size <= self._block_start + len(self._block):
            return
        missing = min(max(size, self.read_ahead), self.size - start)
        parts = []
        try:
            self._file.seek(start)
            while missing > 0:
                parts.append(self._file.read(missing))
                if not parts[-1]:
                    raise UnreadableFile(f"The file has fewer than the expected {self.size} bytes. Write it again.")
                missing -= len(parts[-1])
        except BaseException as error:
            self._error = error
            raise
        self._block = b"".join(parts)
        self._block_start = start

    @contextmanager
    def decoding(self, format_name: str) -> Iterator[None]:
        """Turns the errors of a decoder into `UnreadableFile`, unless a request has failed. pyarrow can wrap those."""
        try:
            yield
        except (pa.ArrowException, OSError, EOFError, ValueError, lzma.LZMAError) as error:
            if self._error is not None:
                raise self._error from self._error.__cause__
            if isinstance(error, MemoryError):  # The worker is at fault, not the file.
                raise
            raise TruncatedFile(
                f"The file is truncated or is not valid {format_name} ({str(error).strip():.300}). Write it again, or "
                "check the format and the compression."
            ) from error

    def blocks(self, compression: str | None) -> Iterator[bytes]:
        """Yields the decompressed content. It yields the bytes before any damage, and then raises `UnreadableFile`."""
        self.seek(0)
        if compression in (None, "none") or not self.size:
            while block := self.read(BLOCK_BYTES):
                yield block
            return
        yield from self._decompressed_blocks(str(compression))

    def text_blocks(
        self, compression: str | None, encoding: str, is_enough: Callable[[bytes], bool]
    ) -> Iterator[bytes]:
        """Works like `blocks`, and converts the text to UTF-8 without a byte order mark.

        Args:
            compression: The codec, or None to look for the mark of gzip.
            encoding: The encoding of a text without a byte order mark.
            is_enough: Whether the reader can start with a text. The first block of a pipe grows until it can.
        """
        # Services such as Firehose compress their files without adding a suffix.
        if compression is None and self._starts_with(_GZIP_MARK):
            compression = "gzip"
        try:
            yield from to_utf8(self.blocks(compression), encoding)
        except UnicodeError as error:
            raise UnreadableFile(
                f"The file is not text in {encoding} ({error}). Set the reader option encoding, for example to "
                "'utf-16-le'."
            ) from error

    def read_all(self, compression: str | None) -> bytes | None:
        """Returns the decompressed content, or None if it is larger than `MAX_ROW_BYTES`."""
        blocks = []
        size = 0
        for block in self.blocks(compression):
            blocks.append(block)
            size += len(block)
            if size > MAX_ROW_BYTES:
                return None
        return b"".join(blocks)

    def _starts_with(self, mark: bytes) -> bool:
        self.seek(0)
        return self.read(len(mark)) == mark

    def _decompressed_blocks(self, compression: str) -> Iterator[bytes]:
        with self.decoding(compression):
            yield from self._xz_blocks() if compression == "xz" else self._arrow_blocks(compression)

    def _arrow_blocks(self, compression: str) -> Iterator[bytes]:
        stream = pa.CompressedInputStream(pa.PythonFile(self, "r"), compression)
        while True:
            block = np.zeros(BLOCK_BYTES, np.uint8)
            try:
                size = stream.readinto(block)
            except OSError, pa.ArrowInvalid:
                # Arrow has filled the start of the block, but does not report how much of it.
                if self._error is None:
                    yield block.tobytes().rstrip(b"\0")
                raise
            yield block[:size].tobytes()
            if size < BLOCK_BYTES:
                return

    def _xz_blocks(self) -> Iterator[bytes]:
        data = self.read(BLOCK_BYTES)
        while data:  # A file can consist of several streams.
            decompressor = lzma.LZMADecompressor(memlimit=_MAX_XZ_MEMORY)
            yield decompressor.decompress(data, BLOCK_BYTES)
            while not decompressor.eof:
                needs_input = decompressor.needs_input
                data = self.read(BLOCK_BYTES) if needs_input else b""
                if needs_input and not data:
                    raise EOFError("the stream has no end marker")
                yield decompressor.decompress(data, BLOCK_BYTES)
            data = decompressor.unused_data or self.read(BLOCK_BYTES)


class InputStream(InputFile):
    """A pipe with text, which is read once. Its `read` may return fewer bytes than requested.

    An empty block follows each block that is not compressed, because the next one may arrive much later. A reader then
    yields the rows that are complete.
    """

    def __init__(self, file: BinaryIO) -> None:
        super().__init__(file, size=0)
        self._has_ended = False  # A terminal would wait for more input after Ctrl-D.

    def read(self, size: int = -1) -> bytes:
        if self._position == len(self._block):
            self._block, self._position = self._read_block(), 0
        data = self._block[self._position : None if size < 0 else self._position + size]
        self._position += len(data)
        return data

    def blocks(self, compression: str | None) -> Iterator[bytes]:
        if compression in (None, "none") or not self._starts_with(b""):
            while block := self.read(BLOCK_BYTES):
                yield block
                yield b""
        else:
            yield from self._decompressed_blocks(str(compression))

    def text_blocks(
        self, compression: str | None, encoding: str, is_enough: Callable[[bytes], bool]
    ) -> Iterator[bytes]:
        blocks = super().text_blocks(compression, encoding, is_enough)
        head = b""
        for block in filter(None, blocks):
            head += block
            if len(head) >= HEAD_BYTES or is_enough(head):
                break
        yield head
        del head
        yield from blocks

    def _starts_with(self, mark: bytes) -> bool:
        """Waits only for the bytes that decide. It returns False for an empty stream."""
        while not self._block or (len(self._block) < len(mark) and mark.startswith(self._block)):
            if not (block := self._read_block()):
                return False
            self._block += block
        return self._block.startswith(mark)

    def _read_block(self) -> bytes:
        if self._has_ended:
            return b""
        try:
            block = self._file.read(BLOCK_BYTES)
        except BaseException as error:
            self._error = error
            raise
        self._has_ended = not block
        return block
