"""The conversion of the bytes of a file to text. A byte order mark decides the encoding, which is never guessed."""

from __future__ import annotations

import codecs
import json
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import IO

from rayqueue.errors import ConfigError

_MAX_MARK_BYTES = 4
# `json.detect_encoding` returns these for a byte order mark, and other names for its guesses.
_MARKED_ENCODINGS = ("utf-8-sig", "utf-16", "utf-32")
_KEEP_INVALID = "rayqueue.keep_invalid"


def to_utf8(blocks: Iterator[bytes], encoding: str = "utf-8") -> Iterator[bytes]:
    """Converts text to UTF-8 without a byte order mark. A mark overrides `encoding`.

    Bytes that are invalid in the encoding become invalid UTF-8, so that only their rows are rejected. After the start
    of the text, an empty block gives an empty block.

    Raises:
        UnicodeError: The start of the text shows that it has another encoding.
    """
    first = b""
    for block in blocks:
        first += block
        if len(first) >= _MAX_MARK_BYTES or b"\n" in first:  # The next line of a pipe may arrive much later.
            break
    marked = json.detect_encoding(first)
    encoding = marked if marked in _MARKED_ENCODINGS else codecs.lookup(encoding).name
    if encoding == "utf-8-sig":
        first, encoding = first.removeprefix(codecs.BOM_UTF8), "utf-8"
    if b"\0" in first[:2] and not encoding.startswith(("utf-16", "utf-32")):
        raise UnicodeError("it starts with a zero byte, as UTF-16 without a byte order mark does")
    blocks = chain([first], blocks)
    del first
    if encoding == "utf-8":
        yield from blocks
        return
    decoder = codecs.getincrementaldecoder(encoding)(_KEEP_INVALID)
    for block in blocks:
        yield decoder.decode(block).encode(errors="surrogatepass")
    yield decoder.decode(b"", final=True).encode(errors="surrogatepass")


def decode_text(content: bytes, name: str) -> str:
    """Returns the text of a file that a person has written, with LF for each line break.

    Raises:
        ConfigError: The content is not text. The message has `name`, and no content, which could be a secret.
    """
    with _text_errors(name):
        return b"".join(to_utf8(iter([content]))).decode().replace("\r\n", "\n").replace("\r", "\n")


def read_first_line(stream: IO[bytes], name: str) -> str:
    """Works like `decode_text` for the first line of a stream, without its line break. The stream need not end."""
    text = b""
    with _text_errors(name):
        for block in to_utf8(iter(partial(stream.read, 1), b"")):
            text += block
            if b"\n" in block:
                break
        return text.partition(b"\n")[0].rstrip(b"\r").decode()


@contextmanager
def _text_errors(name: str) -> Iterator[None]:
    try:
        yield
    except UnicodeDecodeError as error:
        line = len(error.object[: error.start + 1].splitlines())
        raise ConfigError(f"Line {line} of {name} is not valid text. Save the file as UTF-8.") from None
    except UnicodeError as error:
        raise ConfigError(f"Cannot read {name} as UTF-8, because {error}. Save the file as UTF-8.") from None


def _keep_invalid(error: UnicodeError) -> tuple[str, int]:
    """Replaces each invalid byte with a lone surrogate. Python's "surrogateescape" rejects bytes below 128."""
    assert isinstance(error, UnicodeDecodeError)
    return "".join(chr(0xDC00 + byte) for byte in error.object[error.start : error.end]), error.end


codecs.register_error(_KEEP_INVALID, _keep_invalid)
