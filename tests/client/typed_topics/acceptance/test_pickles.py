"""Only a consumer with `allow.pickle` unpickles the data or the schema of a topic.

The servers run in this process, in which Ray's extension types and one that unpickles its metadata are registered.
"""

from __future__ import annotations

import io
import pickle
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from ray.data.extensions import ArrowPythonObjectType

import rayqueue
from rayqueue import errors
from rayqueue.testing import wait_until
from tests.support.cli_support import Cli
from tests.support.column_samples import Box, nested
from tests.support.env import TIMEOUT, Env
from tests.support.pickles import PickledParameters, malicious_pickle

OBJECTS = pa.schema({"x": ArrowPythonObjectType()})


@pytest.fixture
def marker(tmp_path: Path) -> Path:
    """The file that a malicious pickle creates."""
    return tmp_path / "executed"


def extension_field(name: str, extension: str, metadata: bytes, storage: pa.DataType) -> pa.Field:
    return pa.field(name, storage, metadata={"ARROW:extension:name": extension, "ARROW:extension:metadata": metadata})


def hostile_table(marker: Path, part: str) -> pa.Table:
    """Returns three rows that have malicious pickles as their values or as the metadata of their types."""
    if part == "values":
        pickles = pa.array([malicious_pickle(marker)] * 3, pa.large_binary())
        return pa.table({"id": [0, 1, 2], **nested(ArrowPythonObjectType().wrap_array(pickles))})
    old, new = (
        extension_field(f"v{protocol}", PickledParameters.NAME, malicious_pickle(marker, protocol), pa.int8())
        for protocol in (0, 5)
    )
    schema = pa.schema([("id", pa.int64()), old, new, ("nested", pa.list_(new))])
    return pa.table([[0, 1, 2], [1] * 3, [1] * 3, [[1]] * 3], schema=schema)


def read_in_every_way(env: Env, topic: str, **settings) -> None:
    for message in env.read(topic, **settings):
        assert pickle.loads(pickle.dumps(message)).value == message.value
    for table in env.consumer(topic, **settings).iter_batches(stop_at="latest"):
        # Arrow looks extension types up again when a table is passed to another process.
        assert pa.ipc.read_schema(table.schema.serialize()) == table.schema
        assert len(table.to_pylist()) == len(pickle.loads(pickle.dumps(table)).to_pylist())
    assert sum(map(len, env.consumer(topic, **settings).iter_batches("pandas", stop_at="latest")))


@pytest.mark.parametrize("part", ["values", "metadata"])
def test_nothing_unpickles_without_the_setting(start_cluster, marker: Path, tmp_path: Path, part):
    env, table = start_cluster(config={"log.retention.check.interval.ms": 50}), hostile_table(marker, part)
    config = {"cleanup.policy": "compact", "segment.bytes": 8192, "min.cleanable.dirty.ratio": 0}
    config["segment.compression"] = "none"  # The test opens a segment's file at several times.
    topic = env.topic(schema=table.schema, key_column="id", config=config)
    env.write_table(topic, table)
    for _ in range(20):
        env.write_table(topic, table.slice(0, 1))
    wait_until(lambda: env.read(topic)[0].offset == 1, TIMEOUT, "the compaction of the first batch")
    env.restart_replica(0)
    read_in_every_way(env, topic)
    repr(env.admin.describe_topic(topic))

    cli, export = Cli(env.servers), tmp_path / "export.parquet"
    segment = env.cluster.segment_files(0, topic, 0)[0]
    cli("topic", "describe", topic)
    cli("topic", "list", "--json")
    cli("log", "dump", segment)
    cli("log", "verify", segment)
    cli("topic", "consume", topic, "-e", "--output-file", export)
    cli("topic", "create", "copy", "--schema-file", export)
    cli("topic", "produce", "copy", input=cli("topic", "consume", topic, "-e").stdout)
    read_in_every_way(env, "copy")
    for batch_format in ("pyarrow", "pandas", "numpy"):
        columns = [name for name in table.column_names if name != "in_fixed_list"]  # NumPy cannot hold its null.
        assert list(
            rayqueue.train_iterator(topic, columns=columns, batch_format=batch_format, bootstrap_servers=env.servers)
        )
    # The files that rayqueue writes are also safe for other readers.
    readable = pq.read_schema(export).names
    if pa.cpp_version_info.major < 27:  # Old versions cannot read a null fixed-size list from Parquet.
        readable = [name for name in readable if name != "in_fixed_list"]
    pq.read_table(export, columns=readable).to_pylist()
    pa.ipc.open_stream(segment.read_bytes()).read_all().to_pylist()
    assert not marker.exists()

    read_in_every_way(env, "copy", allow_pickle=True)
    assert marker.exists()


@pytest.mark.slow
def test_tensor_type_with_pickled_metadata_is_rejected(env: Env, marker: Path, tmp_path: Path, monkeypatch):
    field = extension_field("x", "ray.data.arrow_tensor_v2", malicious_pickle(marker), pa.large_list(pa.int8()))
    with pytest.raises(errors.SchemaMismatch):
        env.topic(schema=pa.schema([field]))
    path = tmp_path / "hostile.parquet"
    pq.write_table(pa.table([[[1]]], schema=pa.schema([field])), path)
    monkeypatch.setenv("RAY_DATA_AUTOLOAD_CLOUDPICKLE_TENSOR_METADATA", "1")
    with Cli(env.servers).process("topic", "create", "hostile", "--schema-file", path) as process:
        assert process.wait(TIMEOUT) == 1
    assert not marker.exists()


def test_log_dump_does_not_deserialize_the_types_in_a_file(env: Env, marker: Path, tmp_path: Path):
    topic = env.topic()
    env.fill(topic, 1)
    path = tmp_path / env.cluster.segment_files(0, topic, 0)[0].name
    path.write_bytes(hostile_table(marker, "metadata").schema.serialize())
    Cli(env.servers)("log", "dump", path)
    assert not marker.exists()


def test_numpy_deserializer_does_not_unpickle(env: Env, marker: Path):
    file = io.BytesIO()
    np.lib.format.write_array_header_1_0(file, {"descr": "|O", "fortran_order": False, "shape": (1,)})
    topic = env.topic()
    env.default_producer.produce(topic, file.getvalue() + malicious_pickle(marker)).result(TIMEOUT)
    with pytest.raises(errors.SerializationError):
        _ = env.read(topic, value_deserializer="numpy")[0].value
    assert not marker.exists()


def test_any_value_is_pickled_once(env: Env):
    topic, values = env.topic(schema=OBJECTS), [Box([1]), b"bytes", True, None, {"a": (1, 2)}]
    for value in values:
        env.default_producer.produce(topic, {"x": value}).result(TIMEOUT)
    env.write_table(topic, [{"x": value} for value in values])
    env.write_table(topic, pd.DataFrame({"x": values}))
    env.write_table(topic, pa.table({"x": pa.array([b"bytes"], pa.large_binary())}))
    env.write_table(topic, {"x": np.array([7])})
    expected = [*values * 3, b"bytes", 7]
    assert [message.value["x"] for message in env.read(topic, allow_pickle=True)] == expected
    frames = env.consumer(topic, allow_pickle=True).iter_batches("pandas", stop_at="latest")
    assert pd.concat(frames)["x"].tolist() == expected
    assert pickle.loads(env.read(topic)[0].value["x"]) == Box([1])


def test_corrupt_pickle_affects_only_its_record(env: Env):
    topic = env.topic(schema=OBJECTS)
    pickles = pa.array([b"not a pickle", pickle.dumps(1)], pa.large_binary())
    env.write_table(topic, pa.table({"x": ArrowPythonObjectType().wrap_array(pickles)}))
    corrupt, valid = env.read(topic, allow_pickle=True)
    assert valid.value == {"x": 1}
    with pytest.raises(errors.SerializationError):
        _ = corrupt.value


def test_objects_are_rejected_by_other_columns(env: Env, marker: Path):
    topic = env.topic(schema=pa.schema({"alone": pa.large_binary()}))
    with pytest.raises(errors.SchemaMismatch):
        env.default_producer.produce_batch(topic, hostile_table(marker, "values").select(["alone"]))
    with pytest.raises(errors.RayQueueError):
        env.topic(schema=OBJECTS, key_column="x")
    assert not marker.exists()
