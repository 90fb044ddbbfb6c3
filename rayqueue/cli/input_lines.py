"""Divides the input of `topic produce` and of `--infer-schema` into lines, with a bounded amount of memory.

Both commands read JSON through `read_json_lines`, so each accepts the files that the other accepts.
"""

from __future__ import annotations

import codecs
import io
import itertools
import re
from collections.abc import Iterable, Iterator
from typing import IO, NamedTuple

from rayqueue.config.settings import size_text
from rayqueue.config.topic import MAX_RECORD_BYTES
from rayqueue.errors import RecordTooLarge, SerializationError

MAX_LINE_BYTES = MAX_RECORD_BYTES
READ_BYTES = 1 << 20

# Matches the JSON text up to and including the next bracket that is not inside a string.
_UP_TO_BRACKET = re.compile(rb'(?>[^"\[\]{}]++|"(?>[^"\\]++|\\.)*+")*+[\[\]{}]', re.DOTALL)
# For each place between two objects, the punctuation that may follow and the place to which it leads.
_NEXT_PLACE = {
    "outside of an array": {b"{": "outside of an array", b"[": "at the start of an array"},
    "at the start of an array": {b"{": "after an item", b"]": "outside of an array"},
    "after an item": {b",{": "after an item", b"]": "outside of an array"},
}


class Chunk(NamedTuple):
    """Consecutive lines of the input.

    Attributes:
        first: The number of the first line.
        data: The lines. The last one may lack its newline.
        unit: What a message calls a line. It is "Object" if the lines were made from the objects of a JSON document.
    """

    first: int
    data: bytes
    unit: str = "Line"


def split_lines(first: int, data: bytes) -> Iterator[tuple[int, bytes]]:
    """Return each line of a chunk without its newline, together with its number."""
    return enumerate(data.removesuffix(b"\n").split(b"\n"), first)


def read_lines(stream: IO[bytes] | io.BufferedIOBase) -> Iterator[Chunk]:
    """Yield the lines of any input unchanged, as soon as they are complete."""
    return _lines(_blocks(stream))


def read_text_lines(stream: IO[bytes] | io.BufferedIOBase) -> Iterator[Chunk]:
    """Work like `read_lines` for text, which can start with a byte order mark. The lines are UTF-8."""
    return _lines(_utf8_blocks(stream))


def read_json_lines(stream: IO[bytes] | io.BufferedIOBase) -> Iterator[Chunk]:
    """Work like `read_text_lines` for JSON objects, which can also be indented or be the items of an array.

    Raises:
        SerializationError: Objects that are not on their own lines are incomplete, or are mixed with other text.
    """
    blocks = _utf8_blocks(stream)
    head = bytearray()
    for block in blocks:
        head += block
        text = head.lstrip()
        if text.startswith(b"[") or b"\n" in text or len(head) > READ_BYTES:
            break
    first_line, newline, _ = bytes(head).lstrip().partition(b"\n")
    # The first line of an indented object does not close all of its brackets.
    is_indented = bool(newline) and first_line.startswith(b"{") and _open_brackets(first_line) > 0
    divide = _objects if is_indented or first_line.startswith(b"[") else _lines
    yield from divide(itertools.chain([bytes(head)], blocks))


def _blocks(stream: IO[bytes] | io.BufferedIOBase) -> Iterator[bytes]:
    while block := stream.read1(READ_BYTES):  # type: ignore[union-attr]
        yield block


def _utf8_blocks(stream: IO[bytes] | io.BufferedIOBase) -> Iterator[bytes]:
    """Yield the input without its byte order mark. Windows PowerShell writes UTF-16, which is converted."""
    rest = _blocks(stream)
    start = b""
    for block in rest:
        start += block
        if len(start) >= len(codecs.BOM_UTF8):
            break
    blocks = itertools.chain([start.removeprefix(codecs.BOM_UTF8)], rest)
    if not start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        yield from blocks
        return
    try:
        yield from map(str.encode, codecs.iterdecode(blocks, "utf-16"))
    except UnicodeDecodeError as error:
        raise SerializationError(
            f"The input starts with the byte order mark of UTF-16, but is not valid UTF-16 ({error.reason}). Save it "
            "as UTF-8."
        ) from None


def _lines(blocks: Iterable[bytes]) -> Iterator[Chunk]:
    number = 1
    buffer = bytearray()
    for block in blocks:
        end = block.rfind(b"\n") + 1
        if end:
            data = bytes(buffer) + block[:end]
            buffer = bytearray()
            yield Chunk(number, data)
            number += data.count(b"\n")
        buffer += block[end:]
        if len(buffer) > MAX_LINE_BYTES:
            raise RecordTooLarge(f"Line {number} is longer than the limit of {size_text(MAX_LINE_BYTES)}.")
    if buffer:
        yield Chunk(number, bytes(buffer))


def _open_brackets(text: bytes) -> int:
    depth = 0
    position = 0
    while match := _UP_TO_BRACKET.match(text, position):
        position = match.end()
        depth += 1 if text[position - 1] in b"[{" else -1
    return depth


def _objects(blocks: Iterable[bytes]) -> Iterator[Chunk]:
    """Make a line of each object in a JSON document. The parser of the lines checks the text inside the objects."""
    number = 1
    place = "outside of an array"
    buffer = bytearray()  # The text from the start of the current object, or from the end of the previous one.
    scanned = 0
    depth = 0  # The number of open brackets in the current object.
    for block in blocks:
        buffer += block
        lines = []
        while match := _UP_TO_BRACKET.match(buffer, scanned):
            scanned = match.end()
            if depth:
                depth += 1 if buffer[scanned - 1] in b"[{" else -1
                if depth:
                    continue
                # JSON treats a tab like a newline. It is whitespace between tokens, and is invalid in a string.
                lines.append(buffer[:scanned].replace(b"\n", b"\t"))
            else:
                punctuation = b"".join(buffer[:scanned].split())
                if punctuation not in _NEXT_PLACE[place]:
                    raise _not_an_object(number + len(lines), buffer)
                place = _NEXT_PLACE[place][punctuation]
                if punctuation.endswith(b"{"):
                    del buffer[: scanned - 1]
                    scanned = 1
                    depth = 1
                    continue
            del buffer[:scanned]
            scanned = 0
        if lines:
            yield Chunk(number, b"\n".join(lines), "Object")
            number += len(lines)
        if len(buffer) > MAX_LINE_BYTES:
            raise RecordTooLarge(f"Object {number} is longer than the limit of {size_text(MAX_LINE_BYTES)}.")
    if buffer.strip() or place != "outside of an array":
        raise _not_an_object(number, buffer)


def _not_an_object(number: int, text: bytearray) -> SerializationError:
    found = repr(text[:200].strip().decode(errors="replace")[:60]) if text.strip() else "the end of the input"
    return SerializationError(
        f"Expected a complete JSON object as object {number} of the input, but found {found}. Pass one object on each "
        "line, or an array of objects."
    )
