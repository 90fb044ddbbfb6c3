"""Every route that slices a table or selects some of its rows returns the values of those rows.

The tables have slices, nested fixed-size lists and nulls at every depth. `common/format/schema/fixed_lists.py`
describes the fault of Arrow that makes this hard.
"""

from __future__ import annotations

import io
import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest

import rayqueue
from rayqueue.client.conversion import large_inputs
from rayqueue.client.conversion.batch_formats import BATCH_CONVERTERS
from rayqueue.client.conversion.decoding import column_to_storage, to_declared
from rayqueue.common.format.codec import plain
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.common.format.schema.fixed_lists import copy_unsafe_slices
from rayqueue.common.format.tiered import parquet_columns
from rayqueue.pipelines.datasets.reader import RangeReader
from rayqueue.pipelines.sources.formats import RowChecksum
from rayqueue.testing import InProcessCluster, apply_stage, wait_until
from tests.console.support import Api
from tests.server.kafka.support import KafkaEnv, parse_records
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT
from tests.support.generated_values import MATRICES, assert_same_values, describe, generate_table, table_of_matrices
from tests.support.queue_support import share_group
from tests.support.seeds import seeded_random
from tests.support.tiering_support import SETTINGS, TIERED, wait_until_only_remote

ROWS = 24

needs_recent_arrow = pytest.mark.skipif(
    int(pa.__version__.partition(".")[0]) < 27,
    reason="Older versions cannot measure string views, nor export a null list that hides items to Parquet.",
)


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KafkaEnv]:
    config = SETTINGS | {"remote.storage.uri": tmp_path_factory.mktemp("store"), "offsets.topic.num.partitions": 1}
    with (
        InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config, console=True) as cluster,
        closing(KafkaEnv(cluster)) as env,
    ):
        yield env


@pytest.fixture(scope="module", params=[0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 9))])
def table(request: pytest.FixtureRequest) -> pa.Table:
    """A table with every kind of matrix, and with columns of random types."""
    random = seeded_random(request.param)
    table = table_of_matrices(random, ROWS)
    others = generate_table(random, 6, ROWS).drop_columns("id")
    return pa.table([*table.columns, *others.columns], schema=pa.schema([*table.schema, *others.schema]))


@pytest.fixture(scope="module")
def topic(env: KafkaEnv, table: pa.Table) -> str:
    """A topic that has the table in one batch."""
    name = env.topic(schema=table.schema)
    env.write_table(name, table)
    return name


@pytest.fixture(scope="module")
def json_rows(env: KafkaEnv, table: pa.Table, topic: str) -> list[Any]:
    """The JSON form of each row, from a fetch of the whole batch."""
    records = parse_records(env.connect_to_leader(topic).fetch(topic, 0)["records"])
    rows = [json.loads(record.value) for record in records]
    for name in MATRICES.keys() - {"in_map"}:  # A map is an object in JSON, and a list of pairs in Python.
        assert [row[name] for row in rows] == table[name].to_pylist()
    return rows


def copy_of(table: pa.Table, rows: Iterable[int]) -> pa.Table:
    """Returns some rows without the functions that are under test. The copy has no trace of the other rows."""
    selected = pa.concat_tables(table.slice(row, 1) for row in rows)
    columns = []
    for column, kind in zip(selected.columns, map(ColumnType, table.schema), strict=True):
        stored = pa.concat_arrays(column_to_storage(column, kind).chunks)
        columns.append(to_declared(pa.chunked_array([stored]), kind))
    return pa.table(columns, schema=table.schema)


def read(env: KafkaEnv, topic: str, **settings: Any) -> pa.Table:
    with env.consumer(topic, stop_at="latest", **settings) as consumer:
        return pa.concat_tables(consumer.iter_batches(), promote_options="default")


def assert_can_be_filtered(parts: Sequence[pa.Table], table: pa.Table, rows: Iterable[int] = range(ROWS)) -> None:
    """Checks the rows that a reader has returned, and that Arrow selects the right matrices from each of its tables."""
    assert_same_values(pa.concat_tables(parts, promote_options="default"), copy_of(table, rows))
    for part in parts:
        part = part.select(["id", *MATRICES])
        values = part.to_pylist()
        assert part.take([len(part) - 1]).to_pylist() == values[-1:]
        assert part.filter(pa.array(np.arange(len(part)) > 0)).to_pylist() == values[1:]


# Writers


def with_wider_items(kind: pa.DataType) -> pa.DataType:
    if isinstance(kind, pa.BaseExtensionType) or not kind.num_fields:
        return {pa.int32(): pa.int64(), pa.float16(): pa.float32()}.get(kind, kind)
    if pa.types.is_struct(kind):
        return pa.struct([field.with_type(with_wider_items(field.type)) for field in kind])
    if pa.types.is_map(kind):
        return pa.map_(kind.key_type, with_wider_items(kind.item_type))
    return pa.list_(with_wider_items(kind.value_type), getattr(kind, "list_size", -1))


def test_slices_are_cast_to_the_types_of_the_topic(env: KafkaEnv, table: pa.Table) -> None:
    matrices = table.select(["id", *MATRICES])
    name = env.topic(schema={field.name: with_wider_items(field.type) for field in matrices.schema})
    env.write_table(name, matrices.slice(0, 5))
    env.write_table(name, pa.concat_tables([matrices.slice(5, 9), matrices.slice(14)]))
    assert read(env, name).select(matrices.column_names).to_pylist() == matrices.to_pylist()


def test_large_table_is_divided_and_distributed_by_key(
    env: KafkaEnv, table: pa.Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_inputs, "MAX_PART_BYTES", large_inputs.estimate_size(table)[1] / 20)
    name = env.topic(3, schema=table.schema, key_column="id")
    env.write_table(name, table)
    assert_same_values(read(env, name), table)


def test_plain_codec_distributes_a_slice(table: pa.Table) -> None:
    """Stages and `write_topic` pass slices of a table that exceeds `buffer.memory`."""
    (batch,) = table.select(list(MATRICES)).slice(3).to_batches()
    copies = plain.table_copier(batch.schema).distribute(batch, [(0, range(4)), (1, range(4, len(batch)))])
    first, second = (pa.ipc.read_record_batch(copies[number], batch.schema) for number in (0, 1))
    assert first.to_pylist() + second.to_pylist() == batch.to_pylist()


def test_slices_under_a_former_and_a_current_name_are_compared_by_their_values(env: KafkaEnv, table: pa.Table) -> None:
    name = env.topic(schema={"old": MATRICES["dense"]})
    env.admin.alter_topic_schema(name, rename={"old": "new"})
    sliced = table["dense"].slice(3)
    with env.producer() as producer:
        producer.produce_batch(name, pa.table({"old": sliced, "new": pa.concat_arrays(sliced.chunks)})).result(TIMEOUT)
    assert read(env, name)["new"].to_pylist() == sliced.to_pylist()


def test_checksum_of_a_file_does_not_depend_on_its_chunks(table: pa.Table) -> None:
    whole, sliced = RowChecksum(), RowChecksum()
    table = table.select(list(MATRICES))
    whole.update(copy_of(table, range(ROWS)))
    for start in range(0, ROWS, 7):
        sliced.update(table.slice(start, 7))
    assert sliced.value == whole.value


# Readers of tables


def test_consumer_returns_parts_of_a_batch(env: KafkaEnv, table: pa.Table, topic: str) -> None:
    with env.consumer(stop_at="latest", isolation_level="read_committed") as consumer:
        consumer.assign([(topic, 0, 3)])
        assert_can_be_filtered(list(consumer.iter_batches(max_records=5)), table, range(3, ROWS))


def test_share_consumer_and_dead_letters_have_parts_of_a_batch(
    env: KafkaEnv, table: pa.Table, topic: str, json_rows: list[Any]
) -> None:
    letters = env.topic(config={"errors.deadletterqueue.group.enable": True})
    group = share_group(env, letters)
    env.admin.alter_group_config(group, {"errors.deadletterqueue.copy.record.enable": True})
    parts: list[pa.Table] = []
    with rayqueue.ShareConsumer(topic, group_id=group, bootstrap_servers=env.servers) as consumer:
        while sum(map(len, parts)) < ROWS:
            parts.append(consumer.consume_arrow(9, TIMEOUT))
            consumer.acknowledge(parts[-1].slice(0, 1))
            consumer.acknowledge(parts[-1].slice(1), "reject")
    assert_can_be_filtered(parts, table)
    rejected = [json_rows[row] for part in parts for row in part["id"].to_pylist()[1:]]
    wait_until(lambda: len(env.read(letters)) == len(rejected), TIMEOUT)
    assert sorted((json.loads(one.value) for one in env.read(letters)), key=lambda row: row["id"]) == rejected


def test_training_batches(env: KafkaEnv, table: pa.Table, topic: str) -> None:
    with rayqueue.train_iterator(topic, 6, batch_format="pyarrow", bootstrap_servers=env.servers) as batches:
        assert_can_be_filtered(list(batches), table)


def test_blocks_for_ray_data(table: pa.Table) -> None:
    from rayqueue.pipelines.datasets.datasource import rebatch, with_schema  # The other tests do not need Ray Data.

    assert_can_be_filtered([with_schema(part, table.schema) for part in rebatch([table], 7)], table)
    # A column with a null is copied for another reason.
    items = pa.array(range(1000))
    full = pa.table({"m": pa.FixedSizeListArray.from_arrays(pa.FixedSizeListArray.from_arrays(items, 2), 2)[:4]})
    _, second = (with_schema(part, full.schema) for part in rebatch([full], 2))
    assert second.take([0]).to_pylist() == full.to_pylist()[2:3]


@needs_recent_arrow
def test_stage_receives_and_returns_slices(table: pa.Table) -> None:
    batches = []

    def drop_first(batch: pa.Table) -> pa.Table:
        batches.append(batch)
        return batch.slice(1)

    table = table.append_column("view", pa.array(["text"] * ROWS, pa.string_view()))
    tombstone = pa.table({"tombstone": [True]})
    live = table.append_column("tombstone", [[False] * ROWS])
    rows = pa.concat_tables([live.slice(0, 9), tombstone, live.slice(9)], promote_options="default")
    rows = rows.append_column("key", [[b"key"] * len(rows)])
    options = {"source_schema": table.schema, "target_schema": table.schema, "columns": table.column_names}
    results = apply_stage(drop_first, rows, batch_size=7, **options)
    assert_can_be_filtered(batches, table)
    assert_same_values(results, copy_of(table, [row for one in batches for row in one["id"].to_pylist()[1:]]))


def test_slice_is_converted_for_parquet(table: pa.Table) -> None:
    cubes = table["cube"].chunk(0).slice(3)
    lists = pa.list_(pa.list_(pa.list_(pa.int32())))
    assert parquet_columns.convert(cubes, lists).to_pylist() == cubes.to_pylist()


def test_table_can_be_filtered_where_arrow_slices_it_first() -> None:
    """Arrow slices a column at the chunks of the other columns, and a long chunk before it applies an expression."""
    ids = np.arange(40_000)
    vectors = pa.FixedSizeListArray.from_arrays(pa.array(np.repeat(np.arange(4 * len(ids)), 2)), 1)
    matrices = pa.FixedSizeListArray.from_arrays(pa.FixedSizeListArray.from_arrays(vectors.values, 2), 2)[: len(ids)]
    table = copy_unsafe_slices(pa.table({"id": pa.chunked_array([ids[:5], ids[5:]]), "matrix": matrices}))
    assert table.filter(ids == 7)["matrix"].to_pylist() == [matrices[7].as_py()]
    assert table.filter(pc.field("id") == 39_000)["matrix"].to_pylist() == [matrices[39_000].as_py()]


def test_only_slices_of_nested_fixed_size_lists_are_copied(table: pa.Table) -> None:
    vectors = pa.table({"vector": pa.array([[1, 2], [3, 4]], pa.list_(pa.int8(), 2))}).slice(1)
    assert copy_unsafe_slices(vectors) is vectors
    for name in MATRICES:
        whole = pa.concat_arrays(table[name].chunks)
        assert copy_unsafe_slices(whole) is whole


# Readers of JSON


def test_kafka_client_starts_inside_a_batch(env: KafkaEnv, topic: str, json_rows: list[Any]) -> None:
    connection = env.connect_to_leader(topic)
    for start in (1, 10):
        records = parse_records(connection.fetch(topic, start)["records"])
        assert [json.loads(record.value) for record in records] == json_rows[start:]


@needs_recent_arrow
def test_command_line_prints_and_exports_a_part_of_a_batch(
    env: KafkaEnv, table: pa.Table, topic: str, json_rows: list[Any], tmp_path: Path
) -> None:
    cli = Cli(env.servers)
    selection = ["topic", "consume", topic, "-e", "--partition", "0", "--offset", "5"]
    assert list(map(json.loads, cli.lines(*selection))) == json_rows[5:]
    cli(*selection, "--output-file", tmp_path / "rows.parquet")
    assert_export_has_rows(env, (tmp_path / "rows.parquet").read_bytes(), table, range(5, ROWS))


def assert_export_has_rows(env: KafkaEnv, parquet: bytes, table: pa.Table, rows: range) -> None:
    copy = env.topic(schema=table.select(["id", *MATRICES]).schema)
    env.write_table(copy, pq.read_table(io.BytesIO(parquet), columns=["id", *MATRICES]))
    assert_same_values(read(env, copy), copy_of(table.select(["id", *MATRICES]), rows))


@needs_recent_arrow
def test_console_filters_a_part_of_a_batch(env: KafkaEnv, table: pa.Table, topic: str, json_rows: list[Any]) -> None:
    api = Api(env.cluster.console_url)
    condition = {"field": "column", "name": "id", "op": ">=", "value": "5"}
    query = {"partition": 0, "start_offset": 3, "filter": [condition]}
    lines = api.get(f"/api/topics/{topic}/export", format="jsonl", **query).body.splitlines()
    assert [json.loads(line)["value"] for line in lines] == json_rows[5:]
    assert_export_has_rows(env, api.get(f"/api/topics/{topic}/export", **query).body, table, range(5, ROWS))
    assert json.loads(api.get(f"/api/topics/{topic}/messages/0/7").json()["pretty"]) == json_rows[7]

    def cells(**query: Any) -> list[Any]:
        events = api.events(f"/api/topics/{topic}/messages", order="oldest", **query)
        return [record["row"] for name, records in events if name == "records" for record in records]

    assert cells(**query) == cells()[5:]


# The servers' own selections


def test_compaction_keeps_the_values_of_the_remaining_rows(env: KafkaEnv, table: pa.Table) -> None:
    config = {"cleanup.policy": "compact", "max.compaction.lag.ms": 1, "min.cleanable.dirty.ratio": 0}
    name = env.topic(schema=table.schema, key_column="id", config=config)
    env.write_table(name, table.slice(2))
    env.write_table(name, table.slice(0, 9))
    wait_until(lambda: len(read(env, name)) == ROWS, TIMEOUT)
    assert_can_be_filtered([read(env, name)], table)


def test_tiered_topic_returns_parts_of_a_file(env: KafkaEnv, table: pa.Table, json_rows: list[Any]) -> None:
    name = env.topic(schema=table.schema, config=TIERED)
    env.write_table(name, table)
    wait_until_only_remote(env, name)
    env.admin.delete_records({(name, 0): 3})
    assert_can_be_filtered([read(env, name)], table, range(3, ROWS))
    records = parse_records(env.connect_to_leader(name).fetch(name, 5)["records"])
    assert [json.loads(record.value) for record in records] == json_rows[5:]
    # These readers get the rows from the store itself.
    with closing(RangeReader({"bootstrap.servers": env.servers})) as reader:
        parts = list(reader.read(rayqueue.TopicRange(name, {0: [(3, ROWS)]}), max_records=5))
    assert_can_be_filtered(parts, table, range(3, ROWS))
    with rayqueue.train_iterator(name, 7, batch_format="pyarrow", bootstrap_servers=env.servers) as batches:
        assert_can_be_filtered(list(batches), table, range(3, ROWS))


# Batch formats


NUMBERS = pa.array([1, 2, 3, 4, 5, None])
# The last value of each column differs from the first two in a way that changes the dtype or the class of the cells.
LAST_ROW_DIFFERS = {
    "list": pa.ListArray.from_arrays([0, 2, 4, 6], NUMBERS),
    "vector": pa.FixedSizeListArray.from_arrays(NUMBERS, 2),
    "lists": pa.ListArray.from_arrays([0, 1, 2, 3], pa.FixedSizeListArray.from_arrays(NUMBERS, 2)),
    "null list": pa.array([[[1]], [[2]], [None]]),
    "flags": pa.array([[True], [False], [None]]),
    "category": pa.array(["a", "a", "b"]).dictionary_encode(),
    "float category": pa.array([1.0, 2.0, np.nan]).dictionary_encode(),
}


@pytest.mark.parametrize("batch_format", ["pandas", "numpy"])
def test_rows_outside_a_batch_do_not_change_its_cells(table: pa.Table, batch_format: str) -> None:
    convert = BATCH_CONVERTERS[batch_format]
    for whole, rows in [(pa.table(LAST_ROW_DIFFERS), range(2)), (table, range(3, 5)), (table, range(9, 10))]:
        found = describe(convert(whole.slice(rows.start, len(rows))))
        for name, expected in describe(convert(copy_of(whole, rows))).items():
            assert found[name] == expected, name


@pytest.mark.parametrize("batch_format", ["pandas", "numpy"])
def test_items_that_a_null_hides_do_not_change_the_other_cells(batch_format: str) -> None:
    vectors = pa.FixedSizeListArray.from_arrays(NUMBERS, 2, mask=pa.array([False, False, True]))
    cells = BATCH_CONVERTERS[batch_format](pa.table({"vector": vectors}))["vector"]
    assert list(map(describe, cells)) == list(map(describe, [np.array([1, 2]), np.array([3, 4]), None]))
