"""Applies random schema changes and writes to a compacted topic, and compares every kind of reader with a model.

The model keeps each value under the id of its field. It shares no code with the product.
"""

from __future__ import annotations

import copy
import itertools
import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any

import confluent_kafka
import pyarrow as pa
import pytest

import rayqueue
from rayqueue.testing import InProcessCluster, wait_until
from tests.simulation.framework import soak_but
from tests.support.env import TIMEOUT, Env, take
from tests.support.seeds import seeded_random

NAMES = "abcde"  # With few names, many are used again.
INTEGERS = [pa.int8(), pa.int16(), pa.int32(), pa.int64()]
KEYS = [b"key-%d" % number for number in range(12)]
STEPS = 25


@dataclass
class Field:
    """An integer, a struct, or a list of structs.

    Attributes:
        owners: For each name that a struct has ever had, the id of the field that had it last.
    """

    id: int
    kind: str
    width: int = 0
    children: dict[str, Field] = field(default_factory=dict)
    owners: dict[str, int] = field(default_factory=dict)

    def arrow_type(self) -> pa.DataType:
        if self.kind == "integer":
            return INTEGERS[self.width]
        struct = pa.struct({name: child.arrow_type() for name, child in self.children.items()})
        return struct if self.kind == "struct" else pa.list_(struct)

    def structs(self, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Field]]:
        if self.kind != "integer":
            yield path, self
            for name, child in self.children.items():
                yield from child.structs((*path, name))

    def put(self, name: str, child: Field) -> None:
        self.children[name], self.owners[name] = child, child.id

    def show(self, stored: Any) -> Any:
        """Returns what a reader of this version receives for a stored value."""
        if stored is None or self.kind == "integer":
            return stored
        items = [
            {name: child.show(item.get(child.id)) for name, child in self.children.items()}
            for item in (stored if self.kind == "list" else [stored])
        ]
        return items if self.kind == "list" else items[0]


class Model:
    """The versions of the schema, and the records by offset."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self._ids = itertools.count(1)
        self.versions = [self.new_field(depth=0, kind="struct")]
        self.records: list[tuple[bytes, Any, list]] = []

    def new_field(self, depth: int, kind: str = "") -> Field:
        kind = kind or self.random.choice(["integer", "integer", "struct", "list"] if depth < 3 else ["integer"])
        created = Field(next(self._ids), kind)
        for name in self.random.sample(NAMES, 2) if kind != "integer" else ():
            created.put(name, self.new_field(depth + 1))
        return created

    def change(self) -> dict[str, Any]:
        """Adds a version, and returns the arguments of `alter_topic_schema` for it."""
        random, root = self.random, copy.deepcopy(self.versions[-1])
        while True:
            path, struct = random.choice(list(root.structs()))
            name, new_name = random.choice(list(struct.children)), random.choice(NAMES)
            child, action = struct.children[name], random.choice(["add", "rename", "drop", "widen"])
            if action == "add" and new_name not in struct.children:
                struct.put(new_name, self.new_field(len(path) + 1))
                argument: Any = {(*path, new_name): struct.children[new_name].arrow_type()}
            elif action == "rename" and new_name not in struct.children:
                struct.children = {new_name if one == name else one: old for one, old in struct.children.items()}
                struct.owners[new_name], argument = child.id, {(*path, name): new_name}
            elif action == "drop" and len(struct.children) > 1:
                del struct.children[name]
                argument = [(*path, name)]
            elif action == "widen" and child.kind == "integer" and child.width < len(INTEGERS) - 1:
                child.width += 1
                argument = {(*path, name): child.arrow_type()}
            else:
                continue
            self.versions.append(root)
            return {action: argument}

    def value(self, of: Field) -> tuple[Any, Any]:
        """Returns a random value as a producer of the field's version sends it, and as the model stores it."""
        if of.kind == "integer":
            limit = 1 << INTEGERS[of.width].bit_width - 1
            return (self.random.choice([None, -limit, limit - 1, self.random.randrange(100)]),) * 2
        sent, stored = [], []
        for _ in range(self.random.randrange(3) if of.kind == "list" else 1):
            # A producer leaves out a name that now belongs to another field, because its meaning depends on timing.
            values = {name: self.value(child) for name, child in of.children.items() if self._still_owns(of, name)}
            sent.append({name: value for name, (value, _) in values.items()})
            stored.append({of.children[name].id: value for name, (_, value) in values.items()})
        return (sent, stored) if of.kind == "list" else (sent[0], stored[0])

    def _still_owns(self, struct: Field, name: str) -> bool:
        latest = next((one for _, one in self.versions[-1].structs() if one.id == struct.id), struct)
        return latest.owners[name] == struct.children[name].id

    def expected(self, version: Field, offsets: list[int]) -> list[tuple]:
        return [(key, version.show(value), headers) for key, value, headers in map(self.records.__getitem__, offsets)]


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    config = {"log.retention.check.interval.ms": 20}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config) as cluster:
        yield cluster


def write(model: Model, topic: str, producers: list[rayqueue.Producer], kafka: confluent_kafka.Producer) -> None:
    """Writes a few records in a random version, through a random kind of producer."""
    random, rows = model.random, []
    number = random.randrange(len(model.versions))
    for _ in range(random.randint(1, 4)):
        sent, stored = (None, None) if random.random() < 0.15 else model.value(model.versions[number])
        key, headers = random.choice(KEYS), [("h", b"1")] * (random.random() < 0.2)
        model.records.append((key, stored, headers))
        rows.append((key, sent, headers))
    producer, form = producers[number], random.choice(["records", "table", "kafka"])
    if form == "table":
        table = [
            {"key": key, "headers": headers, "tombstone": row is None, **(row or {})} for key, row, headers in rows
        ]
        producer.produce_batch(topic, table).result(TIMEOUT)
    elif form == "records":
        for future in [producer.produce(topic, row, key, headers=headers) for key, row, headers in rows]:
            future.result(TIMEOUT)
    else:
        for key, row, headers in rows:
            kafka.produce(topic, None if row is None else json.dumps(row), key, headers=headers)
        assert kafka.flush(TIMEOUT) == 0


def read_range(env: Env, offsets: rayqueue.TopicRange, version: Field) -> tuple[list[int], list[tuple]]:
    columns = ["offset", "key", "headers", "tombstone", *version.children]
    tables = rayqueue.train_iterator(offsets, 7, columns=columns, bootstrap_servers=env.servers)
    rows = [row for table in tables for row in table.to_pylist()]
    return [row["offset"] for row in rows], [
        (row["key"], None if row["tombstone"] else {name: row[name] for name in version.children}, row["headers"] or [])
        for row in rows
    ]


def read_with_kafka(env: Env, topic: str, count: int) -> list[tuple]:
    consumer = confluent_kafka.Consumer({"bootstrap.servers": env.servers, "group.id": "g", "fetch.wait.max.ms": 10})
    consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
    messages = consumer.consume(count, TIMEOUT)
    consumer.close()
    return [(one.key(), one.value() and json.loads(one.value()), one.headers() or []) for one in messages]


def check_readers(env: Env, topic: str, model: Model, offsets: list[int]) -> None:
    expected = model.expected(model.versions[-1], offsets)
    for mapped in (True, False):
        messages = env.read(topic, mapped_reads=mapped)
        assert [one.offset for one in messages] == offsets
        assert [(one.key, one.value, one.headers) for one in messages] == expected
    assert read_with_kafka(env, topic, len(offsets)) == expected
    whole = rayqueue.topic_range(topic, bootstrap_servers=env.servers)
    assert read_range(env, whole, model.versions[-1]) == (offsets, expected)


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first_seed", soak_but((0,), range(3)))
def test_every_reader_agrees_with_the_model(env: Env, first_seed: int, soak: int) -> None:
    for seed in range(first_seed, 3 * soak, 3):
        check_one_run(env, Model(seeded_random(seed)))


def check_one_run(env: Env, model: Model) -> None:
    config = {"cleanup.policy": "compact", "min.compaction.lag.ms": "1d", "min.cleanable.dirty.ratio": 0}
    topic = env.topic(schema=pa.schema(model.versions[0].arrow_type()), config=config)
    kafka, running = confluent_kafka.Producer({"bootstrap.servers": env.servers, "linger.ms": 0}), env.consumer(topic)
    producers, ranges = [], []
    for step in range(STEPS):
        if step and model.random.random() < 0.6:
            ranges.append((rayqueue.topic_range(topic, bootstrap_servers=env.servers), model.versions[-1]))
            result = env.admin.alter_topic_schema(topic, **model.change())
            assert result.schema == pa.schema(model.versions[-1].arrow_type())
        if len(producers) < len(model.versions):
            producers.append(env.producer(compression_type=model.random.choice(["none", "none", "zstd"])))
            producers[-1].produce_batch(topic, [])  # The producer now has this version.
        first = len(model.records)
        write(model, topic, producers, kafka)
        received = [(one.key, one.value, one.headers) for one in take(running, len(model.records) - first)]
        assert received == model.expected(model.versions[-1], list(range(first, len(model.records))))
    check_readers(env, topic, model, list(range(len(model.records))))

    remaining = sorted({key: offset for offset, (key, _, _) in enumerate(model.records)}.values())
    env.admin.alter_topic_config(topic, {"min.compaction.lag.ms": 0, "segment.ms": 1})
    wait_until(lambda: len(env.read(topic)) == len(remaining), TIMEOUT, "the compaction")
    check_readers(env, topic, model, remaining)
    for offsets, version in model.random.sample(ranges, min(4, len(ranges))):
        kept = [offset for offset in remaining if offset < offsets.offsets]
        assert read_range(env, offsets, version) == (kept, model.expected(version, kept))
    for client in (*producers, running):
        client.close()
