"""Items with object references, and items that Ray workers read."""

from __future__ import annotations

import asyncio
import dataclasses
import signal
import threading

import numpy as np
import pyarrow as pa
import pytest
import ray

import rayqueue
from rayqueue import errors
from rayqueue.client.queue.item_formats import item_format
from rayqueue.testing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ray_connection")]


@pytest.fixture
def queue(shared_cluster):
    return rayqueue.Queue(bootstrap_servers=shared_cluster.bootstrap_servers)


@pytest.fixture(params=["blocking", "asyncio"])
def put(request, queue):
    if request.param == "blocking":
        return queue.put
    return lambda item, **options: asyncio.run(queue.put_async(item, **options))


@pytest.fixture(scope="module")
def actor(ray_connection):
    @ray.remote(num_cpus=0)
    class Actor:
        async def call(self, function, *arguments):
            return function(*arguments)

        async def never(self):
            await asyncio.Event().wait()

    actor = Actor.remote()
    yield actor
    ray.kill(actor)


def test_references_arrive_as_new_references_to_equal_values(queue, put, actor):
    array = ray.put(np.arange(100_000))
    (same,) = ray.get(ray.put([array]))
    returned = actor.call.remote(lambda: ray.put("inner"))
    put({"array": array, "same": same, "nested": ray.put([ray.put(None), array]), "returned": returned}, block=False)
    item = queue.get(timeout=20)
    assert item["array"] != array and np.array_equal(ray.get(item["array"]), np.arange(100_000))
    nothing, nested = ray.get(item["nested"])
    assert item["array"] == item["same"] == nested and ray.get(nothing) is None
    assert ray.get(ray.get(item["returned"])) == "inner"


def test_each_item_of_a_batch_contains_its_objects(queue):
    reference = ray.put("value")
    queue.put_nowait_batch([reference, [reference]])
    assert ray.get([queue.get(timeout=20), *queue.get(timeout=20)]) == ["value", "value"]


def test_failed_task_fails_the_put(queue, put, actor):
    def fail():
        raise TimeoutError

    with pytest.raises(errors.SerializationError) as raised:
        put([actor.call.remote(fail)], timeout=60)
    assert isinstance(raised.value.__cause__, ray.exceptions.RayTaskError) and queue.empty()


@pytest.fixture(scope="module")
def lost(ray_connection):
    """A reference whose owner has died."""

    @ray.remote(num_cpus=0)
    class Owner:
        def create(self):
            return [ray.put(np.arange(100_000))]

    def is_lost():
        try:
            ray.get(reference)
        except ray.exceptions.ObjectLostError:
            return True
        return False

    owner = Owner.remote()
    (reference,) = ray.get(owner.create.remote())
    ray.kill(owner)
    wait_until(is_lost)
    return reference


def test_lost_object_fails_the_put(queue, put, lost):
    with pytest.raises(errors.SerializationError):
        put([lost])
    assert queue.empty()


def test_timeout_limits_the_wait_for_an_object(queue, put, actor):
    with pytest.raises(errors.RequestTimeout):
        put([actor.never.remote()], timeout=0.05)
    assert queue.empty()


def test_wait_for_an_object_can_be_interrupted(queue, actor):
    pending = actor.never.remote()
    threading.Timer(0.2, signal.pthread_kill, (threading.get_ident(), signal.SIGINT)).start()
    with pytest.raises(KeyboardInterrupt):
        queue.put([pending])

    async def main():
        call = asyncio.ensure_future(queue.put_async([pending]))
        await queue.put_async("other")
        assert call.cancel()

    asyncio.run(main())
    assert queue.get(timeout=20) == "other" and queue.empty()


def test_objects_count_toward_the_limit_of_an_item(queue):
    with pytest.raises(errors.RecordTooLarge):
        queue.put([ray.put(np.zeros(65 << 20, np.uint8))])


def test_slice_of_a_table_takes_the_space_of_its_values_with_the_serializers_of_ray():
    ray.put(None)  # Ray registers its serializers when it first needs them.
    part = pa.table({"text": pa.array(["a" * 20] * 10_000, pa.string_view())}).slice(7, 3)
    data = item_format("pickle").encode(part)
    assert len(data) < 3000 and item_format("pickle").decode(data) == part


def test_worker_reads_an_item_of_an_earlier_job_with_the_class_of_its_own_driver(actor):
    earlier, present = (
        dataclasses.make_dataclass("Job", ["path"], namespace={"__module__": "__main__"}) for _ in range(2)
    )
    earlier.__module__ = present.__module__ = "__main__"
    data = item_format("pickle").encode(earlier("a.png"))
    assert ray.get(actor.call.remote(lambda: item_format("pickle").decode(data) == present("a.png")))
