"""The forms in which JSON arrives."""

from __future__ import annotations

import gzip
import itertools
import json
import tracemalloc
from typing import Any

import pytest
from hypothesis import given, strategies as st

from rayqueue.pipelines.sources.formats import UnreadableFile
from rayqueue.pipelines.sources.formats.json_documents import DocumentSplitter
from rayqueue.pipelines.sources.formats.streams import TruncatedFile
from tests.pipelines.sources.unit.readers import raw_records, reader_for

ROWS = [{"n": 1, "text": '}{ ]\\"'}, {"n": 2, "items": [{"n": 9}, {}]}, {"n": 3}]
TEXTS = st.text('ab"\\{}[],: \né', max_size=6)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=6,
)
FORMS = {
    "array": json.dumps(ROWS),
    "indented array": json.dumps(ROWS, indent=2),
    "indented objects": "\r\n".join(json.dumps(row, indent=0) for row in ROWS),
    "concatenated": "".join(map(json.dumps, ROWS)),
    "wrapped lines": "\n".join(json.dumps(row, separators=(",\n ", ":")) for row in ROWS),
    "lines": "\n".join(map(json.dumps, ROWS)),
}


def rows_of(path: str, data: bytes, **options: Any) -> list[Any]:
    return [json.loads(row) for row in raw_records(reader_for(path, data, **options))]


@pytest.mark.parametrize("path", ["a.json", "a.jsonl"])
@pytest.mark.parametrize("form", FORMS)
def test_form_and_gzip_are_detected(path: str, form: str) -> None:
    assert rows_of(path, FORMS[form].encode()) == ROWS
    assert rows_of(path, gzip.compress(FORMS[form].encode("utf-8-sig"))) == ROWS


def test_binary_file_is_not_decompressed() -> None:
    data = gzip.compress(b"a")
    assert raw_records(reader_for("a", data, "binary")) == [data]


@given(st.lists(VALUES, max_size=4), VALUES, st.sampled_from([None, 1]), st.integers(1, 9))
def test_rows_equal_those_of_python_wherever_the_blocks_end(rows: Any, other: Any, indent: Any, size: int) -> None:
    text = 2 * json.dumps({"before": {"é": other}, "é": rows, "after": other}, indent=indent).encode()
    blocks = (text[start : start + size] for start in range(0, len(text), size))
    assert [json.loads(row) for row in DocumentSplitter(blocks, "é").rows()] == 2 * rows


@pytest.mark.parametrize("line", [b"junk", b'{"n": ', b'{"n": "a', b'{"n": 0} junk', b'{"n": [1,'])
def test_damaged_line_is_one_row(line: bytes) -> None:
    for lines in itertools.permutations([line, b'{"n": 1}', b' {"n": 2}']):
        assert raw_records(reader_for("a.json", b"\n".join(lines))) == list(lines)


def test_every_truncation_fails_after_the_complete_rows() -> None:
    text = FORMS["indented array"].encode()
    for size in range(1, len(text)):
        rows = []
        with pytest.raises(TruncatedFile):
            for chunk in reader_for("a.json", text[:size]).chunks():
                rows += map(json.loads, chunk.column(0).to_pylist())
        assert rows == ROWS[: text[:size].count(b"\n  }")]


@pytest.mark.parametrize("data", [b'{"other": []}', b"[{}]", b'{"Records": 5}', b'{"Records": [{} {}]}', b"{1: []}"])
def test_file_without_the_named_array_fails(data: bytes) -> None:
    with pytest.raises(UnreadableFile):
        rows_of("a.json", data, field="Records")


def test_memory_does_not_grow_with_the_array() -> None:
    block = b'{"text": "%b"},' % (b"a" * 100_000)
    blocks = itertools.chain([b'{"Records": ['], itertools.repeat(block, 200), [b"{}]}"])
    tracemalloc.start()
    try:
        assert sum(1 for _ in DocumentSplitter(blocks, "Records").rows()) == 201
        assert tracemalloc.get_traced_memory()[1] < 50 * len(block)
    finally:
        tracemalloc.stop()
