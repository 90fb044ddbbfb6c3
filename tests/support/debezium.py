"""Change events as Debezium's PostgreSQL connector sends them, with the JSON converter and no embedded schemas."""

import json

import pyarrow as pa

CUSTOMER = pa.struct([pa.field("id", pa.int32(), nullable=False), ("email", pa.string())])
SCHEMA = pa.schema(
    [
        ("before", CUSTOMER),
        ("after", CUSTOMER),
        pa.field("source", pa.json_(), nullable=False),
        pa.field("op", pa.string(), nullable=False),
        ("ts_ms", pa.int64()),
        ("transaction", pa.json_()),
    ]
)
KEY = b'{"id": 1001}'
_SOURCE = {"connector": "postgresql", "snapshot": "false", "sequence": '[null,"24"]', "lsn": 24, "xmin": None}


def _envelope(op: str, before: dict | None, after: dict | None) -> dict:
    return {"before": before, "after": after, "source": _SOURCE, "op": op, "ts_ms": 1798329600000, "transaction": None}


# An insert, an update that clears a column, a delete, and the tombstone that follows it.
ENVELOPES = [
    _envelope("c", None, {"id": 1001, "email": "ada@example.com"}),
    _envelope("u", {"id": 1001, "email": "ada@example.com"}, {"id": 1001, "email": None}),
    _envelope("d", {"id": 1001, "email": None}, None),
    None,
]


def records() -> list[dict]:
    """Returns the arguments of `produce` in confluent-kafka for each event."""
    return [{"key": KEY, "value": envelope and json.dumps(envelope)} for envelope in ENVELOPES]
