"""A stage on several Ray nodes with logical GPUs. The head has a GPU too, so it is not a stable node."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import psutil
import pyarrow as pa
import pytest
import ray
from ray.cluster_utils import Cluster

from rayqueue import errors
from rayqueue.testing import wait_until
from tests.pipelines.stages.acceptance.support import NUMBERS, TIMEOUT, numbers_topic, results, start
from tests.support.env import Env, unique_name

pytestmark = [pytest.mark.soak, pytest.mark.timeout(500)]

NODE = {"num_cpus": 1, "object_store_memory": 80 << 20}
SPOT = {"ray.io/market-type": "spot"}


@pytest.fixture
def nodes() -> Iterator[Cluster]:
    made = Cluster(initialize_head=True, head_node_args={**NODE, "num_gpus": 1, "include_dashboard": False})
    try:
        ray.init(address=made.address, log_to_driver=False, logging_level="ERROR")
        yield made
    finally:
        ray.shutdown()
        made.shutdown()


def supervisor_pids(node: Any) -> list[int]:
    children = {child.pid for child in psutil.Process(node.all_processes["raylet"][0].process.pid).children()}
    return [
        process.pid
        for process in psutil.process_iter(["cmdline"])
        if process.pid in children and "StageSupervisor" in "".join(process.info["cmdline"] or ())
    ]


def test_stage_outlasts_its_gpu_node_and_frees_idle_gpus(env: Env, nodes: Cluster) -> None:
    stable = nodes.add_node(**NODE)
    spot = nodes.add_node(**NODE, num_gpus=2, labels=SPOT)
    source, target = numbers_topic(env, 4, 1000), env.topic(schema=NUMBERS)

    def model(batch: pa.Table) -> pa.Table:
        assert ray.get_gpu_ids()
        time.sleep(0.04 * batch.num_rows)
        return batch

    class Broken:
        def __init__(self) -> None:
            raise FileNotFoundError

    name = unique_name("stage")
    options = {"name": name, "group_id": name, "num_gpus": 1, "label_selector": SPOT, "batch_size": 20}
    options |= {"concurrency": (0, 2), "downscale_delay": 2}
    with start(env, model, source, target, **options) as stage:
        (supervisor,) = supervisor_pids(stable)
        wait_until(lambda: stage.status().workers == 2, TIMEOUT, "the second worker")
        nodes.remove_node(spot, allow_graceful=False)
        wait_until(lambda: stage.status().restarts, TIMEOUT, "the loss of the workers")
        nodes.add_node(**NODE, num_gpus=2, labels=SPOT)
        stage.wait(TIMEOUT, until_caught_up=True)
        wait_until(lambda: not stage.status().workers and ray.available_resources().get("GPU") == 3, TIMEOUT)
        assert supervisor_pids(stable) == [supervisor]
        assert [finding for finding in env.admin.describe_health().findings if name in str(finding)] == []
        with pytest.raises(errors.StageFailed):
            start(env, Broken, source, target, **options)

        nodes.remove_node(stable, allow_graceful=False)
        wait_until(lambda: supervisor_pids(nodes.head_node), TIMEOUT, "the supervisor on the next best node")
        env.write_table(source, pa.table({"n": [1000]}))
        wait_until(lambda: 1000 in results(env, target), TIMEOUT, "the last result")
    assert sorted(results(env, target)) == list(range(1001))
