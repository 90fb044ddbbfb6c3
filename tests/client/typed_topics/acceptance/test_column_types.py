"""Every Arrow type is either read back as it was written, or rejected when the topic is created."""

from __future__ import annotations

import json
import uuid

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from ray.data.extensions import (
    ArrowPythonObjectType,
    ArrowTensorArray,
    ArrowTensorTypeV2,
    ArrowVariableShapedTensorType,
)

import rayqueue
from rayqueue import errors
from rayqueue.testing import wait_until
from tests.support.cli_support import Cli
from tests.support.column_samples import EXTENSIONS, IMAGES, SUPPORTED, TENSORS, UNSUPPORTED, Box, Length, nested
from tests.support.env import TIMEOUT, Env


def read_table(env: Env, topic: str, columns: list[str], **settings) -> pa.Table:
    with env.consumer(topic, stop_at="latest", **settings) as consumer:
        table = pa.concat_tables(consumer.iter_batches(columns=columns))
    table.validate(full=True)
    return table


def write_rows(env: Env, topic: str, rows: list[dict]) -> None:
    futures = [env.default_producer.produce(topic, row) for row in rows]
    for future in futures:
        future.result(TIMEOUT)


def assert_same(actual: pa.Table, expected: pa.Table) -> None:
    """Compares the types and the values. Two dictionaries can encode the same values differently."""
    assert actual.schema == expected.schema
    for left, right in zip(actual.columns, expected.columns, strict=True):
        assert left.to_pylist() == right.to_pylist() if "dictionary" in str(right.type) else left.equals(right)


def test_the_samples_include_every_arrow_type():
    kinds = [*(column.type for column in SUPPORTED.values()), *UNSUPPORTED]
    # pyarrow cannot create the two older interval types.
    all_ids = {value for name, value in vars(pa.lib).items() if name.startswith("Type_") and "INTERVAL" not in name}
    assert all_ids <= {kind.id for kind in kinds}


@pytest.mark.slow
@pytest.mark.parametrize("kind", UNSUPPORTED, ids=str)
def test_unsupported_type_is_rejected_at_creation(env: Env, kind):
    with pytest.raises(errors.SchemaMismatch):
        env.topic(schema=pa.schema({"x": kind}))


@pytest.mark.slow
@pytest.mark.parametrize("name", SUPPORTED)
def test_type_round_trips_as_tables_rows_and_json(env: Env, name):
    table = pa.table(nested(SUPPORTED[name]))
    topic = env.topic(schema=table.schema)
    assert env.admin.describe_topic(topic).schema == table.schema
    env.write_table(topic, table)
    env.write_table(topic, table.slice(1))
    expected = pa.concat_tables([table, table.slice(1)])
    assert_same(read_table(env, topic, table.column_names, allow_pickle=True), expected)

    rows = [message.value for message in env.read(topic, allow_pickle=True)]
    write_rows(env, topic, rows)
    env.write_table(topic, rows)
    cli = Cli(env.servers)
    cli("topic", "produce", topic, input=cli("topic", "consume", topic, "-n", len(rows)).stdout)
    copies = 4
    actual = read_table(env, topic, table.column_names, allow_pickle=True)
    if name == "Python object":  # Equal objects can have different pickles.
        assert actual.to_pylist() == expected.to_pylist() * copies
    else:
        assert_same(actual, pa.concat_tables([expected] * copies))


@pytest.mark.slow
@pytest.mark.parametrize("name", SUPPORTED)
def test_type_survives_a_training_iterator(env: Env, name):
    table, connection = pa.table(nested(SUPPORTED[name])), {"bootstrap_servers": env.servers}
    source = env.topic(schema=table.schema)
    env.write_table(source, table)
    (batch,) = rayqueue.train_iterator(source, columns=table.column_names, allow_pickle=True, **connection)
    assert_same(batch, table)
    assert len(next(env.consumer(source).iter_batches("pandas"))) == 3


@pytest.mark.slow
def test_all_types_survive_compaction(start_cluster):
    env = start_cluster(config={"log.retention.check.interval.ms": 50})
    table = pa.table({"id": [0, 1, 2], **SUPPORTED})
    config = {"cleanup.policy": "compact", "segment.bytes": 32_768, "min.cleanable.dirty.ratio": 0}
    topic = env.topic(schema=table.schema, key_column="id", config=config)
    env.write_table(topic, table)
    for _ in range(20):
        env.write_table(topic, table.slice(0, 1))
    wait_until(lambda: env.read(topic)[0].offset == 1, TIMEOUT, "the compaction of the first batch")
    env.restart_replica(0)
    assert_same(read_table(env, topic, table.column_names, allow_pickle=True).slice(0, 2), table.slice(1))
    cli = Cli(env.servers)
    dumped = cli.lines("log", "dump", env.cluster.segment_files(0, topic, 0)[0], "--json")
    assert json.loads(dumped[1])["value"] == json.loads(cli.lines("topic", "consume", topic, "-n", 2)[1])


def test_unregistered_type_stays_in_the_field_metadata(env: Env):
    field = pa.field("x", pa.int8(), metadata={"ARROW:extension:name": "geo.zone", "ARROW:extension:metadata": b"\xff"})
    schema = pa.schema([field, ("nested", pa.struct([field]))])
    topic = env.topic(schema=schema)
    env.write_table(topic, pa.table([[1], [{"x": 2}]], schema=schema))
    assert env.admin.describe_topic(topic).schema.equals(schema, check_metadata=True)
    assert read_table(env, topic, schema.names).schema.equals(schema, check_metadata=True)
    assert env.read(topic)[0].value == {"x": 1, "nested": {"x": 2}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("storage", "name", "metadata"),
    [(pa.int8(), "tests.length", b"m"), (pa.float64(), "tests.length", b"\xff"), (pa.int8(), "arrow.json", b"")],
)
def test_type_that_its_deserializer_rejects_is_read_as_storage(env: Env, storage, name, metadata):
    keys = {"ARROW:extension:name": name, "ARROW:extension:metadata": metadata}
    topic = env.topic(schema=pa.schema([pa.field("x", storage, metadata=keys)]))
    write_rows(env, topic, [{"x": 1}])
    assert read_table(env, topic, ["x"])["x"].equals(pa.chunked_array([[1]], storage))


def test_parameters_of_an_extension_type_must_match(env: Env):
    topic = env.topic(schema=pa.schema({"x": Length("m")}))
    with pytest.raises(errors.SchemaMismatch):
        env.write_table(topic, pa.table({"x": EXTENSIONS["user-defined"]}))
    env.admin.create_topic(topic, schema=pa.schema({"x": Length("m")}), exist_ok=True)
    with pytest.raises(errors.TopicAlreadyExists):
        env.admin.create_topic(topic, schema=pa.schema({"x": Length("km")}), exist_ok=True)


@pytest.mark.slow
def test_dictionary_can_outgrow_its_indices(env: Env):
    kind = pa.dictionary(pa.int8(), pa.string())
    topic, words = env.topic(schema=pa.schema({"x": kind})), [f"word {number}" for number in range(300)]
    env.write_table(topic, pa.table({"x": words}))
    column = read_table(env, topic, ["x"])["x"]
    assert column.type == kind and column.to_pylist() == words
    assert next(env.consumer(topic).iter_batches("pandas"))["x"].tolist() == words


@pytest.mark.slow
def test_uuid_is_a_key(env: Env):
    topic, key = env.topic(partitions=4, schema=pa.schema({"id": pa.uuid()}), key_column="id"), uuid.uuid4()
    env.default_producer.produce(topic, {"id": key}, key=key).result(TIMEOUT)
    env.write_table(topic, [{"id": key}])
    first, second = env.read(topic)
    assert first.key == second.key == key and first.partition == second.partition


# Tensors

PIXELS = pa.uint8()
ARRAY_TYPES = {
    "Ray tensor": ArrowTensorTypeV2((4, 2, 3), PIXELS),
    "Ray ragged tensor": ArrowVariableShapedTensorType(PIXELS, 3),
    "Arrow tensor": pa.fixed_shape_tensor(PIXELS, [4, 2, 3]),
    "Arrow permuted tensor": pa.fixed_shape_tensor(PIXELS, [3, 4, 2], permutation=[1, 2, 0]),
    "fixed-size lists": pa.list_(pa.list_(pa.list_(PIXELS, 3), 2), 4),
    "lists": pa.large_list(pa.list_(pa.list_(PIXELS))),
}


@pytest.mark.slow
@pytest.mark.parametrize("target", ARRAY_TYPES)
def test_arrays_convert_between_all_layouts(env: Env, target):
    topic = env.topic(schema=pa.schema({"x": ARRAY_TYPES[target]}))
    rows = [{"x": IMAGES[0]}, {"x": None}, {"x": IMAGES[1]}]
    for kind in ARRAY_TYPES.values():
        source = env.topic(schema=pa.schema({"x": kind}))
        write_rows(env, source, rows)
        env.write_table(topic, read_table(env, source, ["x"]))
    env.write_table(topic, pd.DataFrame(rows))
    write_rows(env, topic, [{"x": IMAGES[0].tolist()}, {}, {"x": np.asfortranarray(IMAGES[1], ">f8")}])
    env.write_table(topic, {"x": IMAGES.astype(np.int64)})
    values = [message.value["x"] for message in env.read(topic)]
    first, second = IMAGES.tolist()
    assert [np.array(value).tolist() for value in values] == [first, None, second] * 8 + [first, second]
    if "tensor" in target:
        assert values[0].dtype == np.uint8 and values[0].flags.writeable


@pytest.mark.slow
@pytest.mark.parametrize("name", TENSORS)
def test_rows_and_dataframes_contain_numpy_arrays(env: Env, name):
    table = pa.table({"x": TENSORS[name]})
    topic = env.topic(schema=table.schema)
    env.write_table(topic, table)
    messages = env.read(topic)
    assert messages == env.read(topic) and messages[0] != messages[2]
    frame = next(env.consumer(topic).iter_batches("pandas"))
    for values in ([message.value["x"] for message in messages], frame["x"].tolist()):
        assert values[1] is None
        for row in (0, 2):
            expected = IMAGES[row // 2].transpose(2, 0, 1) if "permuted" in name else table["x"][row].as_py()
            if name == "Arrow tensor":  # Its scalars are flat lists.
                expected = IMAGES[row // 2]
            np.testing.assert_array_equal(values[row], expected, strict=True)


@pytest.mark.slow
@pytest.mark.parametrize("target", ARRAY_TYPES)
@pytest.mark.parametrize(
    "value",
    [IMAGES[0] + 0.5, IMAGES[0] * np.int64(20), -IMAGES[0].astype(np.int8), IMAGES[0] + np.inf, IMAGES[0, 0], IMAGES],
    ids=["fraction", "large", "negative", "infinite", "fewer dimensions", "more dimensions"],
)
def test_array_that_would_change_is_rejected(env: Env, target, value):
    topic = env.topic(schema=pa.schema({"x": ARRAY_TYPES[target]}))
    with pytest.raises(errors.SchemaMismatch):
        env.default_producer.produce(topic, {"x": value})
    with pytest.raises(errors.SchemaMismatch):
        env.write_table(topic, {"x": value[np.newaxis]})


@pytest.mark.slow
@pytest.mark.parametrize(
    "column",
    [
        ArrowTensorArray.from_numpy(np.ones((1, 3, 2), np.int8)),
        pa.array([[1, 2, 3, 4, 5]], pa.large_list(pa.int8())),
        pa.array([[1, 2, 3, 4, 5, None]], pa.large_list(pa.int8())),
        pa.array([[[1, 2], [3, 4, 5, 6]]]),
    ],
    ids=["transposed", "too short", "null item", "irregular"],
)
def test_values_of_another_shape_are_rejected(env: Env, column):
    topic = env.topic(schema=pa.schema({"x": ArrowTensorTypeV2((2, 3), pa.int8())}))
    with pytest.raises(errors.SchemaMismatch):
        env.default_producer.produce_batch(topic, pa.table({"x": column}))
    with pytest.raises(errors.SchemaMismatch):
        env.default_producer.produce(topic, {"x": column[0].as_py()})


@pytest.mark.slow
@pytest.mark.parametrize("target", ARRAY_TYPES)
def test_array_can_be_reused_after_produce(env: Env, target):
    topic, image = env.topic(schema=pa.schema({"x": ARRAY_TYPES[target]})), IMAGES[0].copy()
    producer = env.producer(linger_ms=60_000)
    producer.produce(topic, {"x": image})
    image[:] = 0
    producer.flush(TIMEOUT)
    np.testing.assert_array_equal(env.read(topic)[0].value["x"], IMAGES[0])


ARRAY_WRAPPERS = {
    "dict": lambda array: {"x": array},
    "DataFrame": lambda array: pd.DataFrame({"x": array}, copy=False),
    "table": lambda array: pa.table({"x": array}),
    "stream": lambda array: pa.table({"x": array}).to_reader(),
    "lists": lambda array: pa.table({"x": pa.ListArray.from_arrays([0, 1, 2, 3], array)}),
    "tensors": lambda array: pa.table({"x": pa.FixedShapeTensorArray.from_numpy_ndarray(array.reshape(3, 1))}),
}


@pytest.mark.parametrize("wrapper", ARRAY_WRAPPERS)
def test_array_can_be_reused_after_produce_batch(env: Env, wrapper):
    wrap = ARRAY_WRAPPERS[wrapper]
    array = np.zeros(3, np.int64)
    topic = env.topic(schema=pa.table(wrap(array)).schema.remove_metadata())
    producer = env.producer(linger_ms=60_000)
    for start in (0, 3):
        array[:] = range(start, start + 3)
        producer.produce_batch(topic, wrap(array), partition=0)
    array[:] = -1
    producer.flush(TIMEOUT)
    assert np.ravel([message.value["x"] for message in env.read(topic)]).tolist() == list(range(6))


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["int64", "Int64", "int64[pyarrow]", "category", "object"])
def test_dataframe_can_be_modified_after_produce_batch(env: Env, dtype: str):
    topic = env.topic(schema=pa.schema({"x": pa.int64()}))
    frame = pd.DataFrame({"x": [1, 9]}, dtype=dtype)
    producer = env.producer(linger_ms=60_000)
    producer.produce_batch(topic, frame)
    frame.loc[0, "x"] = 9
    producer.flush(TIMEOUT)
    assert [message.value["x"] for message in env.read(topic)] == [1, 9]


def test_floats_are_rounded_in_rows_and_in_tables(env: Env):
    topic, vector = env.topic(schema=pa.schema({"x": ArrowTensorTypeV2((2,), pa.float32())})), np.array([0.1, np.nan])
    write_rows(env, topic, [{"x": vector}])
    np.testing.assert_array_equal(env.read(topic)[0].value["x"], vector.astype(np.float32), strict=True)
    with pytest.raises(errors.SchemaMismatch):
        write_rows(env, topic, [{"x": vector * 1e300}])
    for table in (pd.DataFrame({"x": [vector]}), {"x": vector[np.newaxis]}):
        env.write_table(topic, table)
        np.testing.assert_array_equal(env.read(topic)[-1].value["x"], vector.astype(np.float32), strict=True)


def test_arrows_variable_shape_tensor(env: Env):
    """pyarrow has no constructor for this canonical type."""
    storage = pa.struct({"data": pa.list_(PIXELS), "shape": pa.list_(pa.int32(), 3)})
    keys = {"ARROW:extension:name": "arrow.variable_shape_tensor", "ARROW:extension:metadata": "{}"}
    schema = pa.ipc.read_schema(pa.schema([pa.field("x", storage, metadata=keys)]).serialize())
    topic, rows = env.topic(schema=schema), [{"x": IMAGES[0]}, {"x": None}, {"x": IMAGES[1, :1]}]
    write_rows(env, topic, rows)
    table = read_table(env, topic, ["x"])
    assert table.schema == schema
    env.write_table(topic, table)
    np.testing.assert_equal([message.value for message in env.read(topic)], rows * 2)


@pytest.mark.slow
def test_training_batches_contain_stacked_tensors(env: Env):
    kinds = {name: kind for name, kind in ARRAY_TYPES.items() if name != "lists"}
    topic = env.topic(schema=pa.schema({**kinds, "box": ArrowPythonObjectType()}))
    for image in IMAGES:
        write_rows(env, topic, [{**dict.fromkeys(kinds, image), "box": Box(1)}])
    (batch,) = rayqueue.train_iterator(topic, batch_format="numpy", allow_pickle=True, bootstrap_servers=env.servers)
    for name in kinds:
        np.testing.assert_array_equal(np.stack(batch[name]) if "ragged" in name else batch[name], IMAGES, strict=True)
    assert batch["box"].tolist() == [Box(1), Box(1)]


def test_numpy_serializer(env: Env):
    topic = env.topic()
    arrays = [IMAGES, IMAGES.T, IMAGES[:, ::2].astype(">f4"), np.zeros((0, 3)), np.array(1), np.zeros(2, "i1, U3")]
    producer = env.producer(value_serializer="numpy")
    for array in arrays:
        producer.produce(topic, array).result(TIMEOUT)
    for message, array in zip(env.read(topic, value_deserializer="numpy"), arrays, strict=True):
        np.testing.assert_array_equal(message.value, array, strict=True)
    for invalid in (np.array([Box(1)]), np.ma.array([1], mask=[True]), [1, 2]):
        with pytest.raises(errors.SerializationError):
            producer.produce(topic, invalid)


@pytest.mark.slow
def test_command_line_shows_extension_types(env: Env, tmp_path):
    names = {"image": "Ray tensor", "ragged": "Ray ragged vector", "id": "UUID", "length": "user-defined"}
    table = pa.table({column: EXTENSIONS[name] for column, name in names.items()})
    topic, cli = env.topic(schema=table.schema), Cli(env.servers)
    env.write_table(topic, table)
    assert json.loads(cli.lines("topic", "consume", topic, "-e")[0]) == {
        "image": IMAGES[0].tolist(),
        "ragged": {"data": [1.0, 1.0], "shape": [2]},
        "id": str(uuid.UUID(int=1)),
        "length": 1.5,
    }
    assert "ray.data.arrow_tensor_v2<uint8, (4, 2, 3)>" in cli("topic", "describe", topic).stdout
    path = tmp_path / "export.parquet"
    cli("topic", "consume", topic, "-e", "--output-file", path)
    assert_same(pq.read_table(path, columns=table.column_names), table)
    cli("topic", "create", f"{topic}-copy", "--schema-file", path)
    assert env.admin.describe_topic(f"{topic}-copy").schema == table.schema
