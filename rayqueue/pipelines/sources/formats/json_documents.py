"""Finds the rows in JSON that does not have one object on each line. It matches brackets, and parses no row.

A parser of events would need to encode each row again, which changes the text of its numbers.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress

import pyarrow as pa

from rayqueue.common.format.json.json_columns import InvalidJson, parse_object
from rayqueue.common.format.json.json_syntax import advice_at
from rayqueue.common.format.schema.schemas import binary_array
from rayqueue.pipelines.sources.formats.streams import (
    HEAD_BYTES,
    MAX_ROW_BYTES,
    TruncatedFile,
    UnreadableFile,
    row_too_large,
)

# A chunk of a document ends at this size, like one of lines.
_CHUNK_BYTES = 1 << 20

_STRING = rb'"(?>[^"\\]++|\\.)*+"'
_SPACE = re.compile(rb"[ \t\r\n]*+")
_UP_TO_BRACKET = re.compile(rb'(?>[^"{}\[\]]++|%b)*+' % _STRING, re.DOTALL)
# A number is complete only if something follows it.
_SCALAR = re.compile(rb'%b|[^\s"{}\[\],:]++(?=.)' % _STRING, re.DOTALL)
_ONLY_PUNCTUATION = re.compile(rb"[\s,\[\]}]*+\Z")
_ARRAY_OF_OBJECTS = re.compile(rb"\s*\[\s*[{\]]")
# A search is much faster if its expression begins with a fixed character, so these two are separate.
_ADJACENT_OBJECTS = re.compile(rb"\}[ \t]*\{")
_IRREGULAR_LINE = re.compile(rb"\n(?!\{)\s*\S")


def shows_form(head: bytes) -> bool:
    """Returns whether the start of a text is enough for `is_document`. It needs a whole line and a whole object."""
    text = head.lstrip()
    if text.startswith(b"["):
        return True
    if b"\n" not in text and b"\r" not in text:
        return False
    try:
        next(DocumentSplitter(iter([text])).rows())
    except UnreadableFile as error:
        return not isinstance(error, TruncatedFile)
    return True


def is_document(head: bytes, expects_lines: bool) -> bool:
    """Returns whether a text needs a `DocumentSplitter`. Lines are preferred, because a bad line fails only one row.

    Args:
        head: The first `HEAD_BYTES` of the text.
        expects_lines: Whether the format is JSON Lines. Only the first value can then show that this is wrong.
    """
    lines = head.lstrip().splitlines() or [b""]
    first = lines[0].rstrip()
    # The splitter names a comment or a fence above a document. Each line of that document would fail as a row.
    if advice_at(first, 0) and next((line.strip() for line in lines[:50] if not advice_at(line, 0)), b"") in (
        b"[",
        b"{",
    ):
        return True
    if first in (b"[", b"{") or (_ARRAY_OF_OBJECTS.match(head) and len(lines) == 1):
        return True
    if not expects_lines and (first.startswith(b"[") or first.endswith((b"[", b"{")) or len(first) == HEAD_BYTES):
        return True
    if not first.startswith(b"{") or not (_ADJACENT_OBJECTS.search(head) or _IRREGULAR_LINE.search(head)):
        return False
    whole_lines = set(map(bytes.strip, lines))
    with suppress(UnreadableFile, InvalidJson):
        for row in DocumentSplitter(iter([head])).rows():
            if row not in whole_lines:
                parse_object(row)  # Two damaged lines can also have matching brackets.
                return b"\n" in row or head.partition(row)[2].lstrip(b" \t").startswith(b"{")
            if expects_lines:
                break
    return False


class DocumentSplitter:
    """Reads a sequence of JSON values. It holds one block and one row in memory.

    Args:
        blocks: The text in UTF-8.
        field: The field of each top-level object that has the array of rows, or None.
    """

    def __init__(self, blocks: Iterator[bytes], field: str | None = None) -> None:
        self._blocks = blocks
        self._field = field
        self._text = b""
        self._position = 0
        self._is_exhausted = False
        self._discarded = 0  # The number of bytes before `_text`.

    def rows(self) -> Iterator[bytes]:
        """Yields each top-level value, or its items if it is an array. Raises `UnreadableFile` at any damage."""
        return filter(None, self._rows_and_pauses())

    def chunks(self) -> Iterator[pa.Array]:
        """Works like `rows` for binary arrays. An array ends with its block, because the next may arrive much later."""
        chunk: list[bytes] = []
        size = 0
        try:
            for row in self._rows_and_pauses():
                if chunk and (not row or size + len(row) > _CHUNK_BYTES):
                    yield binary_array(chunk)
                    chunk = []
                    size = 0
                if row:
                    chunk.append(row)
                    size += len(row)
        except UnreadableFile:  # The target gets the rows before the damage.
            yield binary_array(chunk)
            raise
        yield binary_array(chunk)

    def _rows_and_pauses(self) -> Iterator[bytes]:
        """Yields the rows, and an empty text after the last complete row of a block."""
        while self._peek():
            if self._field is None:
                yield from self._items()
            else:
                yield from self._items_of_field(self._field)

    def _items(self) -> Iterator[bytes]:
        if self._peek() not in (b"[", b"{"):
            raise self._damage("an object or an array")
        for first in self._members(b"[", b"]") if self._peek() == b"[" else [b"{"]:
            if first not in (b"{", b"["):
                yield self._take_value()
            elif length := self._nested_length(may_read=False):
                yield self._take(length)
            else:
                yield b""
                yield self._take_value()
            if _ONLY_PUNCTUATION.match(self._text, self._position):
                yield b""

    def _items_of_field(self, field: str) -> Iterator[bytes]:
        is_found = False
        for _ in self._members(b"{", b"}"):
            try:
                is_wanted = field in parse_object(b"{%b:0}" % self._take_value())
            except InvalidJson:
                raise self._damage("the end of a valid name") from None
            self._expect(b":")
            is_found = is_found or is_wanted
            if is_wanted and self._peek() != b"n":  # Many writers store an empty list as null.
                yield from self._items()
            else:
                self._take_value()
        if not is_found:
            raise UnreadableFile(
                f"The object that ends at byte {self._discarded + self._position:,} has no field {field!r}. Correct "
                "the reader option field, or exclude the file with a pattern."
            )

    def _members(self, opening: bytes, closing: bytes) -> Iterator[bytes]:
        """Yields the first byte of each member of an array or an object. The caller must consume that member."""
        self._expect(opening)
        while (first := self._peek()) != closing:
            yield first
            if (following := self._peek()) == b",":
                self._position += 1
            elif following != closing:
                raise self._damage("','")
        self._position += 1

    def _take_value(self) -> bytes:
        return self._take(self._nested_length() if self._peek() in (b"{", b"[") else self._scalar_length())

    def _take(self, length: int) -> bytes:
        self._position += length
        return self._text[self._position - length : self._position]

    def _scalar_length(self) -> int:
        while (match := _SCALAR.match(self._text, self._position)) is None:
            if self._peek() in (b",", b":", b"]", b"}") or not self._read_block():
                raise self._damage("a complete value")
        return len(match[0])

    def _nested_length(self, may_read: bool = True) -> int:
        """Returns the length of an object or an array, or 0 if it needs another block and must not read one."""
        length = 1
        depth = 1
        while depth:
            end = _skip(_UP_TO_BRACKET, self._text, self._position + length)
            length = end - self._position
            bracket = self._text[end : end + 1]
            if bracket not in (b"", b'"'):
                depth += 1 if bracket in b"{[" else -1
                length += 1
            elif not may_read:
                return 0
            elif not self._read_block():  # The block ends within the value, possibly within a string.
                raise self._damage("a complete value")
        return length

    def _peek(self) -> bytes:
        """Skips white space, and returns the next byte. It is empty at the end of the text."""
        while True:
            if (byte := self._text[self._position : self._position + 1]) not in b" \t\r\n":
                return byte
            self._position = _skip(_SPACE, self._text, self._position)
            if self._position < len(self._text) or not self._read_block():
                return self._text[self._position : self._position + 1]

    def _expect(self, mark: bytes) -> None:
        if self._peek() != mark:
            raise self._damage(repr(mark.decode()))
        self._position += 1

    def _read_block(self) -> bool:
        """Discards the text before the position, appends the next block, and returns whether there was one."""
        if len(self._text) - self._position > MAX_ROW_BYTES:
            raise row_too_large("If the rows are an array within an object, name it with the reader option field.")
        block = next(filter(None, self._blocks), None)
        self._discarded += self._position
        self._text = self._text[self._position :] + (block or b"")
        self._position = 0
        self._is_exhausted = block is None
        return not self._is_exhausted

    def _damage(self, expected: str) -> UnreadableFile:
        found = self._text[self._position : self._position + 60]
        advice = advice_at(found, 0) or "Write it again, or check the format and the reader option field"
        return (TruncatedFile if self._is_exhausted else UnreadableFile)(
            f"The file is truncated or is not valid JSON. At byte {self._discarded + self._position:,}, it has "
            f"{found!r} instead of {expected}. {advice}."
        )


def _skip(pattern: re.Pattern[bytes], text: bytes, start: int) -> int:
    """Returns the end of the match of a pattern that also matches the empty text."""
    match = pattern.match(text, start)
    assert match is not None
    return match.end()
