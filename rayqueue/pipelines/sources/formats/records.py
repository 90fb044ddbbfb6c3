"""The division of UTF-8 text into records, without parsing them. A record excludes the line break that ends it.

A line break is LF, CRLF or CR. The rules for quotes and escapes are those of `pyarrow.csv`.
"""

# Decision: Our code divides text into records, and pyarrow divides the records of CSV into fields. JSON Lines use the
#   conversion that Kafka clients use. `os.scandir` lists a directory, and obstore only a bucket.
# Reason: A dead letter needs the number and the text of its row, which pyarrow's readers do not provide. Their casts
#   can also change a value, for example a hexadecimal number. obstore enters hidden directories, and fails on a name
#   that is not valid UTF-8.
# Cost: JSON Lines are several times slower than CSV.

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.pipelines.sources.formats.streams import MAX_ROW_BYTES, TruncatedFile, UnreadableFile, row_too_large

# The text that is divided at a time. The positions of very short records take 30 times as much memory.
_WINDOW_BYTES = 1 << 20
# Each column of a chunk has a fixed cost, so the window grows for records of CSV that have more than this mean size.
_WIDE_RECORD_BYTES = 200
_LF = ord("\n")
_CR = ord("\r")
_LINE_BREAK = re.compile(rb"\r\n?|\n")

# The start and the end of each record, in turn.
Bounds = npt.NDArray[np.integer[Any]]


class LineSplitter:
    """Finds lines, including the empty ones.

    Attributes:
        record: Matches one complete record as its first group, and the line break after it.
    """

    # A CR at the end of the text can be the first half of a CRLF.
    record = re.compile(rb"([^\r\n]*+)(?:\r?\n|\r(?=[^\n]))")

    def split(self, text: bytes) -> tuple[Bounds, int]:
        """Returns the bounds of the complete records at the start of a text, and the number of bytes that they use."""
        codes = np.frombuffer(text, np.uint8)
        if b"\r" in text:
            is_lf = codes == _LF
            is_cr = codes == _CR
            is_end = is_lf.copy()
            is_end[:-1] |= is_cr[:-1] & ~is_lf[1:]
            breaks = np.flatnonzero(is_end)
            ends = breaks - (is_lf[breaks] & is_cr[breaks - 1] & (breaks > 0))
        else:  # The text ends within a record.
            breaks = np.flatnonzero(codes == _LF)
            ends = breaks
        bounds = np.zeros(2 * len(breaks) + 1, np.int32)
        bounds[1::2] = ends
        bounds[2::2] = breaks + 1
        return bounds[:-1], int(bounds[-1])


class CsvSplitter(LineSplitter):
    """Finds the records of CSV, including empty lines. `quote` and `escape` are empty if the dialect has none.

    Attributes:
        regular_record: Matches a record without its line break if no text follows a closing quote within a field.
            It is a pattern for Arrow.
        padded_field: Matches a field and its delimiter as the first group, and the spaces after them. It is a pattern
            for Arrow.
    """

    def __init__(
        self, delimiter: bytes, quote: bytes, escape: bytes, double_quote: bool, has_padding: bool = False
    ) -> None:
        self._quote = quote
        self._escape = escape
        # A quote has a meaning only at the start of a field, or as the second half of a doubled quote.
        self._can_adjoin_quote = np.zeros(256, np.bool_)
        self._can_adjoin_quote[list(b"\r\n" + delimiter + (quote if double_quote else b""))] = True

        escaped = b"|%b." % re.escape(escape) if escape else b""
        unquoted = rb"(?>[^\r\n%b]++%b)*+" % (re.escape(delimiter + escape), escaped)
        field = any_field = unquoted
        regular_field = b".*"
        if quote:
            mark = re.escape(quote)
            doubled = b"|" + mark * 2 if double_quote else b""
            quoted = b"%b(?>[^%b]++%b%b)*+%b" % (mark, re.escape(quote + escape), escaped, doubled, mark)
            field = b"(?:%b|(?!%b))%b" % (quoted, mark, unquoted)
            first = b"(?:[^%b]%b)" % (re.escape(delimiter + quote + escape), escaped)
            regular_field = b"(?:%b|%b%b|)" % (quoted, first, unquoted)
            any_field = b"(?:%b)?%b" % (quoted, unquoted)
        separator = re.escape(delimiter)
        self.regular_record = _for_arrow(b"^%b(?:%b%b)*$" % (regular_field, separator, regular_field))
        self.padded_field = _for_arrow(b"(%b(?:%b|$)) *" % (any_field, separator))
        if has_padding:
            separator += b" *+"
        self.record = re.compile(rb"(%b(?>%b%b)*+)(?:\r?\n|\r(?=[^\n]))" % (field, separator, field), re.DOTALL)

    def split(self, text: bytes) -> tuple[Bounds, int]:
        if self._escape and self._escape in text:
            return self._split_slowly(text)
        lines, used = super().split(text)
        if not self._quote or self._quote not in text:
            return lines, used
        # If every other quote opens a field, a line break is in quotes exactly if an odd number of them precede it.
        codes = np.frombuffer(text, np.uint8)
        quotes = np.flatnonzero(codes == ord(self._quote))
        opening = quotes[::2]
        if not self._can_adjoin_quote.take(codes.take(opening[opening > 0] - 1)).all():
            return self._split_slowly(text)
        breaks = np.append(lines, np.int64(used))[1:].reshape(-1, 2)  # Each line break's start and end.
        bounds = np.append(0, breaks.compress(np.searchsorted(quotes, breaks[:, 0]) % 2 == 0, axis=0))
        return bounds[:-1].astype(np.int32), int(bounds[-1])

    def has_only_enclosing_quotes(self, lines: pa.Buffer) -> bool:
        """Returns whether all quotes enclose whole fields or are doubled. Each record must be between line breaks.

        Such records match `regular_record`, which takes several times as long to test.
        """
        codes = np.frombuffer(lines, np.uint8)
        if self._escape and ord(self._escape) in codes:
            return False
        # These become the positions before each opening quote and after each closing one.
        neighbours = np.flatnonzero(codes == ord(self._quote))
        neighbours[::2] -= 1
        neighbours[1::2] += 1
        return bool(self._can_adjoin_quote.take(codes.take(neighbours)).all())

    def _split_slowly(self, text: bytes) -> tuple[Bounds, int]:
        bounds: list[int] = []
        used = 0
        while match := self.record.match(text, used):
            bounds += match.span(1)
            used = match.end()
        return np.array(bounds, np.int32), used


def _for_arrow(pattern: bytes) -> bytes:
    """Removes the possessive quantifiers and the atomic groups, which Arrow lacks and does not need."""
    return b"(?s)" + pattern.replace(b"]++", b"]").replace(b"*+", b"*").replace(b"(?>", b"(?:")


def split_records(blocks: Iterator[bytes], splitter: LineSplitter) -> Iterator[pa.Array]:
    """Yields the records as binary arrays, which can be empty.

    An empty block means that the next one may arrive much later. The complete records are then yielded first.

    Raises:
        UnreadableFile: The text is damaged after the records that were yielded.
    """
    pending = bytearray()
    window = usual_window = _WINDOW_BYTES
    has_more = True
    damage = None
    is_paused = False
    scanned = 0  # The length of the start of `pending` that is known to have no complete record.
    while has_more or pending:
        while has_more and not is_paused and len(pending) < window:
            try:
                block = next(blocks)
            except StopIteration:
                has_more = False
                if pending and pending[-1] != _LF:  # The last record needs no line break.
                    pending.append(_LF)
            except UnreadableFile as error:
                has_more = False
                damage = error
                if pending.endswith(b"\r"):  # The damage follows a complete record.
                    pending.append(_LF)
            else:
                pending += block
                # A long value in quotes can have a line break in each block, and would be scanned again each time.
                if not block and (window == usual_window or not isinstance(splitter, CsvSplitter)):
                    is_paused = _LINE_BREAK.search(pending, max(scanned - 1, 0)) is not None
                    scanned = len(pending)
                del block

        if window == usual_window:
            text = bytes(memoryview(pending)[:window])
            bounds, used = splitter.split(text)
        else:  # The first record is long, so the next array contains only that record.
            match = splitter.record.match(pending, 0, window)
            text = match[1] if match else b""
            bounds = np.array([0, len(text)], np.int32)
            used = match.end() if match else 0

        if len(text) > MAX_ROW_BYTES or (not used and window > MAX_ROW_BYTES and len(pending) >= window):
            raise row_too_large("Check the file for a missing line break or a missing closing quote.")
        if used:
            del pending[:used]
            scanned = 0
            is_wide = isinstance(splitter, CsvSplitter) and used > _WIDE_RECORD_BYTES * len(bounds) // 2
            window = usual_window = _WINDOW_BYTES * (4 if is_wide else 1)
            yield _binary_array(text, bounds)
        elif has_more and len(pending) < window:  # The rest of the record has not arrived yet.
            is_paused = False
            scanned = len(pending)
        elif has_more or len(pending) > window:  # The record continues after the window.
            window = min(2 * window, MAX_ROW_BYTES + len(b"\r\n"))
        else:  # The text ends within a record.
            break
    if damage is not None:
        raise damage
    if pending:
        raise TruncatedFile(
            f"The file ends inside quotes or after an escape character, in the row that starts with "
            f"{bytes(pending[:60])!r}. Repair the row, or check the reader options quote_char and escape_char."
        )


def _binary_array(text: bytes, bounds: Bounds) -> pa.Array:
    if not len(bounds):
        return pa.nulls(0, pa.binary())
    # Every other value of this array is a record. The values between them are line breaks.
    pieces = pa.Array.from_buffers(pa.binary(), len(bounds) - 1, [None, pa.py_buffer(bounds), pa.py_buffer(text)])
    if len(pieces) == 1:
        return pieces
    positions = np.arange(0, len(pieces), 2, dtype=np.int32)
    return pieces.take(pa.Array.from_buffers(pa.int32(), len(positions), [None, pa.py_buffer(positions)]))


def skip_lines(blocks: Iterator[bytes], count: int) -> Iterator[bytes]:
    """Omits the first lines of a text. As in `pyarrow.csv`, empty lines count, and quotes have no meaning."""
    follows_cr = False
    for block in blocks:
        if block and (count or follows_cr):
            start = 1 if follows_cr and block[0] == _LF else 0
            while count and (match := _LINE_BREAK.search(block, start)):
                start = match.end()
                count -= 1
            follows_cr = block[-1] == _CR and start == len(block)
            block = b"" if count else block[start:]
        yield block
