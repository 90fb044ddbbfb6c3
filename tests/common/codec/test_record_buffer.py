"""The buffer of a producer's open batch, compared with the other implementation and with a list of its records."""

from __future__ import annotations

import gc
import itertools
import subprocess
import sys
import time
import weakref

import pytest
from hypothesis import given, strategies as st

from rayqueue.common.format.codec import plain
from rayqueue.common.format.codec.types import RECORD_OVERHEAD, USUAL_TIMESTAMPS
from tests.common.codec.twins import NO_LIMIT, check_record_buffer, compiled, read_records

NOW = USUAL_TIMESTAMPS.start


def must_not_run(*_):
    raise AssertionError("The buffer has called a method of an argument.")


def hostile(base, *arguments):
    methods = dict.fromkeys(("__buffer__", "__bytes__", "__index__", "__iter__", "__len__", "encode"), must_not_run)
    return type("Hostile", (base,), {**methods, "__repr__": lambda _: f"hostile({base.__name__})"})(*arguments)


UNUSUAL_FIELDS = [5, "\ud800", bytearray(b"a"), memoryview(b"a"), hostile(bytes, b"a"), hostile(str, "a")]
UNUSUAL = [
    *({name: field} for name in ("value", "key") for field in UNUSUAL_FIELDS),
    *({"headers": [("first", b"1"), ("second", field)]} for field in UNUSUAL_FIELDS),
    *({"headers": {"first": b"1", name: b"2"}} for name in (None, b"a", "\udfff", hostile(str, "a"))),
    *({"headers": (("first", b"1"), pair)} for pair in ("ab", ["a", b"1"], ("a",), ("a", b"1", b"2"), hostile(tuple))),
    *({"headers": headers} for headers in ("", 0, hostile(list), hostile(dict), hostile(object))),
    *({"timestamp": timestamp} for timestamp in (NOW - 1, USUAL_TIMESTAMPS.stop, 2**64 + NOW, 1e12, hostile(int, NOW))),
    {"on_delivery": 5},
]


def arguments(value=b"v", key=None, partition=None, headers=None, timestamp=NOW, on_delivery=None, max_size=NO_LIMIT):
    return value, key, partition, headers, timestamp, on_delivery, max_size


fields = st.none() | st.binary(max_size=12) | st.text(max_size=4)
pairs = st.lists(st.tuples(st.text(max_size=3), fields), max_size=3)
usual = st.fixed_dictionaries(
    {"value": fields},
    optional={
        "key": fields,
        "partition": st.integers(0, 3),
        "headers": pairs | pairs.map(tuple) | pairs.map(dict),
        "timestamp": st.integers(NOW, USUAL_TIMESTAMPS.stop - 1),
        "on_delivery": st.sampled_from([print, repr]),
        "max_size": st.integers(RECORD_OVERHEAD, RECORD_OVERHEAD + 30),
    },
)
changes = st.just({}) | st.just({}) | st.sampled_from(UNUSUAL)


@pytest.mark.slow
@given(st.lists(st.tuples(usual, changes), max_size=20), st.integers(0, 1000))
def test_twins_accept_and_decline_the_same_records(records, room):
    check_record_buffer([arguments(**{**record, **change}) for record, change in records], room)


def test_declined_record_leaves_the_buffer_unchanged():
    unusual = [arguments(**{"partition": 1, "on_delivery": print, **change}) for change in UNUSUAL]
    oversized = [arguments(max_size=RECORD_OVERHEAD), arguments(bytes(1000))]
    records = [arguments(b"first"), *unusual, *oversized, arguments(b"last")]
    assert check_record_buffer(records, 1000) == [records[0], records[-1]]


def test_large_buffer_has_all_records():
    records = [arguments(bytes([row % 256]) * row, headers={"row": str(row)}) for row in range(800)]
    assert check_record_buffer(records, NO_LIMIT) == records


def test_large_values_keep_their_places_among_small_ones():
    sizes = [3, 8191, 8192, 0, 100_000, 8192, 5]
    values = [bytes([number]) * size for number, size in enumerate(sizes)] + [None, "ü" * 9000]
    check_record_buffer([(value, value, None, None, 1 << 40, None, NO_LIMIT) for value in values], NO_LIMIT)


def test_large_value_is_not_copied_into_the_buffer(codec):
    value = bytes(100_000)
    references = sys.getrefcount(value)
    records = codec.RecordBuffer(NO_LIMIT)
    records.append(value, None, None, None, None, None, NO_LIMIT)
    assert sys.getrefcount(value) == references + 1
    del records
    assert sys.getrefcount(value) == references


def test_default_timestamp_is_the_current_time(codec):
    buffer, before = codec.RecordBuffer(NO_LIMIT), time.time_ns() // 1_000_000
    buffer.append(*arguments(timestamp=None))
    buffer.seal()
    assert before <= buffer.times()[0] <= time.time_ns() // 1_000_000


def test_timestamp_outside_the_range_of_the_buffer_needs_a_size(codec):
    buffer = codec.RecordBuffer(NO_LIMIT)
    buffer.timestamps_start, buffer.timestamps_stop = NOW, NOW + 2
    assert [buffer.append(*arguments(timestamp=NOW + step)) for step in range(-1, 3)] == [-1, 0, 1, -1]
    assert [buffer.append(*arguments(timestamp=NOW + step), 100) for step in (-1, 2)] == [2, 3]


def test_rows_are_kept_as_objects_and_count_with_their_given_size(codec):
    buffer, rows = codec.RecordBuffer(100, True), [{"a": 1}, {"a": 2}, {"a": 3}]
    assert [buffer.append(*arguments(row, b"k", timestamp=-1), 40) for row in rows] == [0, 1, -1]
    buffer.seal()
    assert (buffer.rows(), buffer.room, buffer.times().tolist()) == (rows[:2], 20, [-1, -1])
    assert buffer.to_table().select(["key", "value"]).to_pylist() == [{"key": b"k", "value": None}] * 2


def test_later_change_of_the_headers_does_not_change_the_record(codec):
    buffer, headers = codec.RecordBuffer(NO_LIMIT), [("a", b"1")]
    buffer.append(*arguments(headers=headers))
    headers[0] = ("b", b"2")
    buffer.seal()
    assert buffer.to_table()["headers"].to_pylist() == [[("a", b"1")]]


def test_buffer_releases_its_callbacks(codec):
    buffer, callback = codec.RecordBuffer(NO_LIMIT), lambda *_: None
    reference = weakref.ref(callback)
    buffer.append(*arguments(on_delivery=callback))
    buffer.append(*arguments(5, on_delivery=callback))
    buffer.seal()
    assert buffer.callbacks() == [callback]
    del buffer, callback
    assert reference() is None


def test_finalizer_can_append_while_a_record_is_declined(codec):
    """The error for invalid Unicode is the only object in the extension's `append` that can start a collection."""
    buffer, invalid = codec.RecordBuffer(NO_LIMIT), arguments(b"declined", headers=[("a", "\ud800")])
    thresholds, rows = gc.get_threshold(), []
    gc.callbacks.append(lambda *_: rows.append(buffer.append(*arguments(bytes(100)))))
    gc.set_threshold(1, 1000, 1000)
    try:
        assert {buffer.append(*invalid) for _ in range(20)} == {-1}
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.pop()
    buffer.seal()
    assert rows == list(range(buffer.count))
    assert set(buffer.to_table()["value"].to_pylist()) == {bytes(100)}


@pytest.mark.slow
@pytest.mark.parametrize("actions", [["append"], ["seal"], ["append", "seal"], ["seal", "append"]], ids="-".join)
def test_another_thread_can_run_at_any_instruction_of_the_plain_append(actions):
    for moment in itertools.count():
        buffer, rows, counts, remaining = plain.RecordBuffer(NO_LIMIT), {}, set(), itertools.count(moment, -1)

        def trace(frame, event, _, buffer=buffer, rows=rows, counts=counts, remaining=remaining):
            frame.f_trace_opcodes = True
            if event == "opcode" and next(remaining) == 0:
                for action in actions:
                    if action == "append":
                        rows[b"other"] = buffer.append(*arguments(b"other"))
                    else:
                        buffer.seal()
                        counts.add(buffer.count)
            return trace

        record, previous = arguments(b"own"), sys.gettrace()
        sys.settrace(trace)
        try:
            rows[b"own"] = buffer.append(*record)
        finally:
            sys.settrace(previous)
        buffer.seal()
        values = [row[1] for row in read_records(plain.write_buffers([buffer])[0])] if buffer.count else []
        assert dict(enumerate(values)) == {row: value for value, row in rows.items() if row >= 0}
        assert counts <= {buffer.count}
        if next(remaining) >= 0:
            break
    assert moment > 20


@pytest.mark.slow
@pytest.mark.skipif(compiled is None or sys.platform != "linux", reason="It needs the extension and RLIMIT_AS.")
def test_memory_error_leaves_the_buffer_unchanged():
    program = """
import pyarrow, resource
from rayqueue.common.format.codec import _compiled as codec
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA
buffer, large = codec.RecordBuffer(1 << 40), bytes(1 << 28)
buffer.append(b"first", None, None, None, None, None, 1 << 40)
with open("/proc/self/statm") as file:
    used = int(file.read().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (used + (1 << 26), resource.getrlimit(resource.RLIMIT_AS)[1]))
try:
    buffer.append(b"v", b"k", 1, {"a": large}, None, print, 1 << 40)
except MemoryError:
    buffer.append(b"last", None, None, None, None, None, 1 << 40)
buffer.seal()
rows = pyarrow.ipc.read_record_batch(codec.write_buffers([buffer])[0], DEFAULT_SCHEMA)
print([column.to_pylist() for column in rows.columns[:3]], buffer.callbacks(), buffer.partitions())
"""
    output = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert output == "[[None, None], [b'first', b'last'], [None, None]] None None\n"
