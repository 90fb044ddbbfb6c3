"""An item of a queue or a pickled value can contain any public class, as an earlier release has pickled it."""

from __future__ import annotations

import json
import sys
import zipfile
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pyarrow as pa
import pytest
from ray import cloudpickle
from ray.data.extensions import ArrowPythonObjectType

import rayqueue
from rayqueue.client.queue.pickling import unpickle
from tests.formats.write_items import field_names

ARCHIVES = sorted(Path(__file__).with_name("archives").glob("*-items.zip"))
every_archive = pytest.mark.parametrize("archive", [*map(zipfile.Path, ARCHIVES)], ids=lambda one: one.stem)
pytestmark = pytest.mark.slow


@every_archive
def test_every_class_and_function_is_found(archive: zipfile.Path):
    files = list(archive.glob("names/*.pickle"))
    assert len(files) > 150
    for file in files:
        assert unpickle(file.read_bytes()).__name__ == file.stem.rpartition(".")[2]


@every_archive
def test_every_value_has_its_fields(archive: zipfile.Path):
    files = list(archive.glob("values/*.pickle"))
    assert len(files) > 100
    for file in files:
        value = unpickle(file.read_bytes())
        assert type(value).__name__ == file.stem.rpartition(".")[2]
        stored = json.loads((file.parent / f"{file.stem}.json").read_text())
        fields = {name: str(getattr(value, name)) for name in field_names(type(value))}
        assert {name: fields.get(name) for name in stored} == stored, file.stem


def test_column_of_python_objects_has_a_class_by_its_stored_path(env):
    stored = zipfile.Path(ARCHIVES[0], "values/rayqueue.data.topic_range.TopicRange.pickle").read_bytes()
    table = pa.table({"range": ArrowPythonObjectType().wrap_array(pa.array([stored], pa.large_binary()))})
    topic = env.topic(schema=table.schema)
    env.default_producer.produce_batch(topic, table).result()
    (message,) = env.consumer(topic, stop_at="latest", allow_pickle=True)
    assert message.value["range"] == rayqueue.TopicRange("clicks", {0: [(1, 2)]})


@pytest.mark.parametrize("attribute", ["config", "net"])
def test_function_that_seems_to_use_a_former_module_is_loaded(monkeypatch, attribute):
    function = eval(f"lambda job: (rayqueue.Queue, job.{attribute})", {"rayqueue": rayqueue, "__name__": "__main__"})
    with monkeypatch.context() as former_release:
        former_release.setitem(sys.modules, f"rayqueue.{attribute}", ModuleType(f"rayqueue.{attribute}"))
        stored = cloudpickle.dumps(function)
    assert f"rayqueue.{attribute}".encode() in stored
    assert unpickle(stored)(SimpleNamespace(**{attribute: 1})) == (rayqueue.Queue, 1)
