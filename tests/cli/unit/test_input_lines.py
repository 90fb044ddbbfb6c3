"""JSON input is divided into the same objects, however its bytes arrive."""

import io
import json

import pytest
from hypothesis import given, strategies as st

from rayqueue.cli import json_input
from rayqueue.cli.input_lines import read_json_lines
from rayqueue.errors import SerializationError

TEXTS = st.text('[]{}",\\\né😀', max_size=4)
VALUES = st.recursive(TEXTS | st.integers(), lambda one: st.lists(one) | st.dictionaries(TEXTS, one), max_leaves=4)


class Pipe(io.BytesIO):
    """Returns only a few bytes at a time."""

    def __init__(self, content: bytes, step: int = 1) -> None:
        super().__init__(content)
        self._step = step

    def read1(self, size: int | None = -1) -> bytes:
        return super().read1(self._step)

    def seekable(self) -> bool:
        return False


def objects_of(stream: Pipe) -> list[object]:
    lines = [line for chunk in read_json_lines(stream) for line in chunk.data.split(b"\n")]
    return [json.loads(line) for line in lines if line.strip()]


@pytest.mark.slow
@given(
    rows=st.lists(st.dictionaries(TEXTS, VALUES, min_size=1, max_size=2), max_size=3),
    is_array=st.booleans(),
    indent=st.sampled_from([None, 1]),
    encoding=st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]),
    step=st.sampled_from([1, 7, 1000]),
)
def test_objects_are_found_in_every_layout(rows, is_array, indent, encoding, step):
    text = "\r\n".join(json.dumps(one, indent=indent, ensure_ascii=False) for one in ([rows] if is_array else rows))
    assert objects_of(Pipe(text.encode(encoding), step)) == rows


@pytest.mark.parametrize(
    "content",
    [b"[", b"[{}", b"[{},]", b"[,{}]", b"[{} {}]", b"[1]", b"[[]]", b"[{}, 1, {}]", b"[{}] x", b'{\n"a', b"\xff\xfe{"],
)
def test_malformed_document_is_rejected(content):
    with pytest.raises(SerializationError):
        objects_of(Pipe(content))


def test_only_the_start_of_a_pipe_is_sampled(monkeypatch):
    monkeypatch.setattr(json_input, "MAX_SAMPLES", 2)
    content = b"{}\n\n{}\n{}\n"
    assert [number for number, _ in json_input.read_samples(Pipe(content))] == [1, 3]
    assert [number for number, _ in json_input.read_samples(io.BytesIO(content))] == [1, 3, 4]
