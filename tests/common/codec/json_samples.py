"""The usual JSON forms of each type that the extension converts. They are also the seeds of the fuzzer."""

from __future__ import annotations

import random

import pyarrow as pa

SAMPLES: list[tuple[pa.DataType, list[bytes]]] = [
    (pa.null(), [b"null"]),
    (pa.bool_(), [b"true", b"false"]),
    (pa.int8(), [b"-128", b"127", b'"12"', b"5.00", b"-0"]),
    (pa.uint32(), [b"4294967295", b"0"]),
    (pa.int64(), [b"-9223372036854775808", b'"9223372036854775807"']),
    (pa.uint64(), [b"18446744073709551615"]),
    (pa.float32(), [b"0.1", b"3.4e38", b"16777217", b'"NaN"', b"1e-46"]),
    (pa.float64(), [b"-0.0", b"-0", b"1.5E+300", b"9007199254740992", b'"-Infinity"', b"0.30000000000000004"]),
    (pa.decimal128(6, 2), [b"1234.5", b'"-0.05"', b"7", b"1.2500"]),
    (pa.decimal128(38, 0), [b"9" * 38]),
    (pa.decimal64(4, 4), [b"0.9999"]),
    (pa.string(), [b'""', '"é\\n\\"\\\\\\/\\u0000\\ud83d\\ude00 and a long tail 😀"'.encode()]),
    (pa.large_string(), [b'"a:b"']),
    (pa.binary(), [b'"text"', b'{"base64": "/w=="}', b'{"base64":"//8="}', b'{"base64":"////"}']),
    (pa.binary(2), [b'"ab"', b'{"base64":"//8="}']),
    (pa.uuid(), [b'"00112233-4455-6677-8899-AAbbccddeeff"']),
    (pa.json_(), [b'{"a": [1, 2.50, -0.0, "\\u00e9", null, {}], "b": true}', b'"text"', b"0.000001", b"[]"]),
    (pa.date32(), [b'"2024-02-29"', b'"0001-01-01"', b'"9999-12-31"', b"-719163"]),
    (pa.date64(), [b'"1969-12-31"', b"86400000"]),
    (pa.time32("s"), [b'"23:59:59"', b'"00:00:00.000"', b"5"]),
    (pa.time64("ns"), [b'"12:00:00.000000001"']),
    (pa.timestamp("s"), [b'"2026-12-26 10:00:00"', b'"1900-03-01T00:00:00"', b"-1"]),
    (
        pa.timestamp("ms", "UTC"),
        [b'"2026-12-26T10:00:00.123Z"', b'"2000-01-01T00:30:00.5-01:30"', b'"2026-01-01T00:00:00"'],
    ),
    (pa.timestamp("ns", "Asia/Tokyo"), [b'"1677-09-22T00:00:00.000000001+09:00"', b"-9223372036854775808"]),
    (pa.duration("ms"), [b'"PT1.5S"', b'"-PT0.001S"', b'"PT90S"', b"12"]),
    (pa.list_(pa.float32(), 2), [b"[1, 2.5]", b"[null,0]"]),
    (pa.large_list(pa.list_(pa.string())), [b'[["a"],[],null]']),
    (pa.fixed_shape_tensor(pa.int8(), [3]), [b"[1,2,3]"]),
    (pa.map_(pa.string(), pa.int8()), [b'{"a":1,"":null,"b":2}', b"{}"]),
    (pa.struct([pa.field("a", pa.int8(), nullable=False), ("b\n", pa.bool_())]), [b'{"b\\n":true,"a":1}', b'{"a":2}']),
    (pa.dictionary(pa.int32(), pa.string()), [b'"category"']),
]

_TOKENS = [*(bytes([byte]) for byte in b'0019-+.eE"\\,:[]{} TZu='), b"", b"null", b'"a":1,', b"\xff", b"\xc3", b"\x1f"]


def mutate_text(text: bytes, rng: random.Random) -> bytes:
    """Replaces, inserts or deletes a few tokens."""
    for _ in range(rng.randint(1, 2)):
        at = rng.randint(0, len(text))
        text = text[:at] + rng.choice(_TOKENS) + text[at + rng.randint(0, 1) :]
    return text
