"""Pickled items: the classes of the main script, readers with other code, and slices."""

from __future__ import annotations

import asyncio
import dataclasses
import enum
import pickle
import re
import sys
import types
from collections import namedtuple

import numpy as np
import pyarrow as pa
import pytest
from ray import cloudpickle

import rayqueue.aio
from rayqueue import Queue, errors
from rayqueue.client.queue.item_formats import item_format
from rayqueue.common.format.schema.schema_changes import AddField
from rayqueue.pipelines.stages.control.supervisor_handle import SupervisorName
from tests.support.env import unique_name

PICKLE = item_format("pickle")
SCRIPT = """
import abc, dataclasses, enum, typing

class Kind(enum.Enum):
    RESIZE = 1

class Point(typing.NamedTuple):
    x: int

class Failure(Exception):
    pass

class Base(abc.ABC):
    def author(self):
        return AUTHOR

@dataclasses.dataclass
class Options:
    verbose: bool

@dataclasses.dataclass(frozen=True)
class Job(Base):
    @dataclasses.dataclass(frozen=True, slots=True)
    class Options:
        size: int

    kind: Kind
    options: Options

job = Job(Kind.RESIZE, Job.Options(3))
item = {"jobs": [job], job: {Kind.RESIZE}, "other": (Point(1), Options(True), Failure)}
"""
# The pickle of `[ray.put(1)]`, as release 0.8 stores it.
ITEM_WITH_REFERENCE = b"\x80\x05]crayqueue.client.queue.optional_ray\nnew_object_ref\nK\x01\x85Ra."


@pytest.fixture
def open_queue(shared_cluster):
    name = unique_name("queue")
    return lambda **options: Queue(name=name, bootstrap_servers=shared_cluster.bootstrap_servers, **options)


@pytest.fixture
def run_script(monkeypatch):
    """A function that runs code as a new main script, and returns its module."""

    def run(code, author="reader"):
        module = types.ModuleType("__main__")
        module.AUTHOR = author
        monkeypatch.setitem(sys.modules, "__main__", module)
        exec(compile(code, "script.py", "exec", dont_inherit=True), vars(module))
        return module

    return run


def from_another_process(data):
    """Returns a pickle whose classes have ids that this process does not know."""
    return re.sub(rb"(?<=\x8c\x20)[0-9a-f]{32}", lambda class_id: class_id[0][::-1], data)


def attributes(script):
    return [dict(vars(kind)) for kind in (script.Kind, script.Point, script.Base, script.Job, script.Job.Options)]


@pytest.mark.parametrize("writer", ["same script", "earlier cell", "another process"])
def test_classes_of_the_main_script_arrive_as_the_unchanged_classes_of_the_reader(run_script, writer):
    script = run_script(SCRIPT)
    data = PICKLE.encode((script.item, script.Failure("lost")))
    if writer != "same script":
        script = run_script(SCRIPT)
    if writer == "another process":
        data = from_another_process(data)
    script.AUTHOR = "later"
    before = attributes(script)
    item, failure = PICKLE.decode(data)
    assert item == script.item and type(item["other"][0]) is script.Point and type(failure) is script.Failure
    assert attributes(script) == before and item["jobs"][0].author() == "later"


def test_item_of_the_previous_release_arrives_with_the_classes_of_the_reader(run_script):
    code = "[Kind.RESIZE, Options(True)]"
    data = from_another_process(cloudpickle.dumps(eval(code, vars(run_script(SCRIPT)))))
    script = run_script(SCRIPT)
    assert PICKLE.decode(data) == eval(code, vars(script))


@pytest.mark.parametrize("reader", ["", "Job = 1", "from fractions import Fraction as Job"])
def test_reader_without_the_class_gets_a_copy(run_script, reader):
    data = from_another_process(PICKLE.encode(run_script(SCRIPT, "writer").job))
    run_script(reader)
    job = PICKLE.decode(data)
    assert (job.author(), job.kind.name, job.options.size) == ("writer", "RESIZE", 3)
    assert PICKLE.decode(data) == job


def test_local_class_is_not_changed_in_the_process_of_its_writer():
    @dataclasses.dataclass
    class Local:
        number: int

    data = PICKLE.encode(Local(1))
    before = dict(vars(Local))
    assert PICKLE.decode(data) == Local(1) and vars(Local) == before


@pytest.mark.parametrize(
    ("module", "present"),
    [
        ("client.share.async_queue", rayqueue.aio.Queue),
        ("stage.status", rayqueue.StageStatus),
        ("stage.supervisor_handle", SupervisorName),
        ("format.schema_changes", AddField),
    ],
)
def test_item_can_name_a_class_by_its_former_module(module, present):
    assert PICKLE.decode(f"crayqueue.{module}\n{present.__name__}\n.".encode()) is present
    assert PICKLE.decode(f"cpkgutil\nresolve_name\n(Vrayqueue.{module}:{present.__name__}\ntR.".encode()) is present


def use_module(monkeypatch, **classes):
    module = types.ModuleType("jobs_of_a_release")
    for name, kind in classes.items():
        kind.__module__, kind.__qualname__ = module.__name__, name
        setattr(module, name, kind)
    monkeypatch.setitem(sys.modules, module.__name__, module)
    return module


@pytest.mark.parametrize("call", ["get", "receive", "get_async"])
@pytest.mark.parametrize("lacks", ["module", "class", "member", "field"])
def test_item_that_needs_newer_code_has_failed_one_delivery(open_queue, monkeypatch, lacks, call):
    classes = {"Kind": enum.Enum("Kind", "OLD NEW"), "Point": namedtuple("Point", "x y")}
    new = use_module(monkeypatch, **classes)
    item = new.Kind.NEW, new.Point(1, 2)
    queue = open_queue()
    queue.put(item)
    old = {
        "member": classes | {"Kind": enum.Enum("Kind", "OLD")},
        "field": classes | {"Point": namedtuple("Point", "x")},
    }
    use_module(monkeypatch, **old.get(lacks, {}))
    if lacks == "module":
        monkeypatch.delitem(sys.modules, new.__name__)
    with pytest.raises(errors.SerializationError):
        result = getattr(queue, call)(timeout=20)
        asyncio.run(result)
    use_module(monkeypatch, **classes)
    with queue.receive(timeout=20) as task:
        assert (task.value, task.delivery_count) == (item, 2)


def test_item_that_no_reader_can_load_becomes_a_dead_letter_without_its_neighbours(open_queue):
    queue, raw = open_queue(max_deliveries=2), open_queue(format="bytes")
    raw.put_nowait_batch([pickle.dumps(1), b"cmissing_module\nJob\n.", pickle.dumps(2)])
    for _ in range(2):
        with pytest.raises(errors.SerializationError) as raised:
            queue.get_nowait_batch(3)
        assert isinstance(raised.value.__cause__, ModuleNotFoundError)
    with raw.dead_letters.receive(timeout=20) as letter:
        assert "missing_module" in letter.error
    tasks = [queue.receive(timeout=20) for _ in range(2)]
    assert [(task.value, task.delivery_count) for task in tasks] == [(1, 1), (2, 1)]


@pytest.mark.parametrize("data", [None, b"", b"cats\ndogs\n", pickle.dumps(list(range(9)))[:-5]])
def test_corrupt_item_is_rejected_at_its_first_delivery(open_queue, data):
    queue, raw = open_queue(), open_queue(format="bytes")
    raw.put(data)
    with pytest.raises(errors.SerializationError):
        queue.get(timeout=20)
    assert raw.dead_letters.get(timeout=20) == data


def test_reader_without_a_connection_to_ray_keeps_an_item_with_a_reference(open_queue):
    import ray

    queue, raw = open_queue(max_deliveries=1), open_queue(format="bytes")
    raw.put(ITEM_WITH_REFERENCE)
    for call in (queue.get, queue.receive):
        with pytest.raises(errors.MissingDependency):
            call(timeout=20)
    task = raw.receive(timeout=20)
    assert task.delivery_count == 1
    task.reject()
    raw.dead_letters.receive(timeout=20).give_back()
    assert queue.resend_dead_letters() == 1 and not ray.is_initialized()


ROWS = 20_000
NUMBERS = pa.array(np.arange(ROWS), mask=np.arange(ROWS) % 3 == 0)
TEXTS = pa.array([f"a text that is not inlined {number}" for number in range(ROWS)])
OFFSETS = pa.array(range(ROWS + 1), pa.int32())
COLUMNS = {
    "number": NUMBERS,
    "null": pa.nulls(ROWS),
    "text": TEXTS,
    "view": TEXTS.cast(pa.string_view()),
    "list": pa.ListArray.from_arrays(OFFSETS, TEXTS),
    "list view": pa.ListViewArray.from_arrays(OFFSETS[:-1], pa.array([1] * ROWS, pa.int32()), TEXTS),
    "map": pa.MapArray.from_arrays(OFFSETS, TEXTS, NUMBERS),
    "struct": pa.StructArray.from_arrays([NUMBERS, TEXTS], ["number", "text"]),
    "dictionary": pa.array(["a", "b"] * (ROWS // 2)).dictionary_encode(),
    "runs": pa.RunEndEncodedArray.from_arrays(OFFSETS[1:], NUMBERS),
    "union": pa.UnionArray.from_sparse(pa.array([0, 1] * (ROWS // 2), pa.int8()), [NUMBERS, TEXTS]),
    "tensor": pa.FixedShapeTensorArray.from_numpy_ndarray(np.arange(ROWS * 4).reshape(ROWS, 2, 2)),
}


@pytest.mark.parametrize("name", COLUMNS)
@pytest.mark.parametrize("length", [0, 5])
def test_slice_of_arrow_data_takes_the_space_of_its_values(name, length):
    column = COLUMNS[name]
    batch = pa.record_batch({name: column}, metadata={"origin": "test"})
    for whole in (column, pa.chunked_array([column, column]), batch, pa.table(batch)):
        part = whole.slice(1001, length)
        data = PICKLE.encode({"part": part})
        received = PICKLE.decode(data)["part"]
        assert len(data) < 3000 and type(received) is type(part) and received.equals(part)
    assert received.schema.metadata == batch.schema.metadata


@pytest.mark.slow
def test_slice_of_a_tensor_takes_the_space_of_its_values():
    torch = pytest.importorskip("torch")
    whole = torch.arange(100_000.0).reshape(1000, 100)
    labeled = whole[3]
    labeled.label = "cat"
    trained = whole.clone().requires_grad_()
    for part in (whole[5:7], whole[:20, 3], whole[1, 1], whole[:0], labeled, trained[4], torch.nn.Parameter(whole[2])):
        data = PICKLE.encode([part])
        (received,) = PICKLE.decode(data)
        assert len(data) < 3000 and torch.equal(received, part)
        assert (type(received), received.requires_grad, vars(received)) == (type(part), part.requires_grad, vars(part))
    assert torch.equal(PICKLE.decode(PICKLE.encode(whole[:2].to_sparse())).to_dense(), whole[:2])
