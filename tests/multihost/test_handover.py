"""Two Ray clusters connect to the same brokers by address and overlap, as in an upgrade of a RayService."""

from __future__ import annotations

import json
import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import rayqueue
from rayqueue.testing import InProcessCluster, inprocess, wait_until
from tests.multihost.blocking_head import BlockingHead
from tests.multihost.hosts import DISK, HostError, Interpreter, Network
from tests.multihost.stage_results import WAIT_S, committed_results

pytestmark = [pytest.mark.multihost, pytest.mark.timeout(900)]

ROWS = 10  # In each file.


@pytest.fixture
def client(network: Network) -> Interpreter:
    """A process without Ray. It and all later processes find the brokers through the environment."""
    host = network.add_host()
    token = secrets.token_hex(16)

    def start_brokers(address: str) -> str:
        inprocess.HOST = address
        config = {"token": token, "offsets.topic.num.partitions": 4}
        cluster = InProcessCluster(DISK / "data", config=config)
        cluster.start()
        return cluster.bootstrap_servers

    network.environment["RAYQUEUE_BOOTSTRAP"] = host.start_python().call(start_brokers, host.address)
    network.environment["RAYQUEUE_TOKEN"] = token
    return host.start_python()


class Pipeline:
    """The source "rows" and the stage "results". The stage logs its calls in a directory that all hosts share."""

    def __init__(self, directory: Path) -> None:
        self.gate = directory / "gate"  # A call does not return while this file exists.
        self._calls = directory / "calls"
        self._calls.touch()
        self._files = directory / "files"
        self._files.mkdir()
        self._rows = 0

    def add_file(self) -> None:
        draft = self._files.parent / "draft"
        draft.write_text("".join(json.dumps({"number": self._rows + row}) + "\n" for row in range(ROWS)))
        draft.rename(self._files / f"{self._rows}.jsonl")
        self._rows += ROWS

    def called_numbers(self) -> list[int]:
        return sorted(map(int, self._calls.read_text().split()))

    # The other methods run on the hosts.

    def deploy_source(self) -> None:
        rayqueue.ingest_files(self._files, "rows", name="rows", poll_interval=0.5, num_cpus=0)

    def deploy_stage(self, version: str) -> None:
        gate = self.gate
        calls = self._calls

        class Model:
            def __init__(self) -> None:
                if version == "broken":
                    raise ValueError("The model is broken.")

            def __call__(self, batch: Any) -> dict[str, list[str]]:
                numbers = batch["number"].to_pylist()
                with calls.open("a") as file:
                    print(*numbers, file=file)
                while gate.exists():
                    time.sleep(0.05)
                return {"value": [f"{number} {version}" for number in numbers]}

        rayqueue.map_topic(Model, "rows", "results", name="results", num_cpus=0)

    def last_version(self) -> str:
        """Checks that each row has one result, and returns the version that has processed the last row."""
        results = []
        for value in committed_results("results", self._rows):
            number, version = value.decode().split()
            results.append((int(number), version))
        results.sort()
        assert [number for number, _ in results] == list(range(self._rows))
        return results[-1][1]


def describe(name: str) -> rayqueue.StageStatus:
    with rayqueue.AdminClient() as admin:
        return admin.describe_stage(name)


def wait_until_no_supervisor_remains() -> None:
    from rayqueue.pipelines.stages.control.supervisor_handle import actor_names

    wait_until(lambda: not actor_names(), WAIT_S, "the supervisors to end")


def start_pipeline(client: Interpreter, driver: Interpreter, directory: Path) -> Pipeline:
    def create_target() -> None:
        with rayqueue.AdminClient() as admin:
            admin.create_topic("results")

    pipeline = Pipeline(directory)
    pipeline.add_file()
    client.call(create_target)
    driver.call(pipeline.deploy_source)
    driver.call(pipeline.deploy_stage, "old")
    assert client.call(pipeline.last_version) == "old"
    return pipeline


def test_new_cluster_takes_over_a_source_and_a_stage(network: Network, client: Interpreter, tmp_path: Path) -> None:
    old_head = BlockingHead(network.add_host())
    old = old_head.start_driver()
    pipeline = start_pipeline(client, old, tmp_path)
    new_head = BlockingHead(network.add_host())
    new = new_head.start_driver()
    deployed_ms = client.call(describe, "results").deployed_ms

    with pytest.raises(HostError, match="StageFailed"):
        new.call(pipeline.deploy_stage, "broken")
    pipeline.add_file()
    new.call(pipeline.deploy_source)
    assert client.call(pipeline.last_version) == "old"

    def is_replaced() -> bool:
        stage = client.call(describe, "results")
        # The new worker either waits for the old one, or has fenced it and joined the group.
        return stage.deployed_ms != deployed_ms and (bool(stage.reason) or stage.workers == 2)

    # The old worker is in a call during the handover.
    pipeline.gate.touch()
    pipeline.add_file()
    wait_until(lambda: len(pipeline.called_numbers()) > 2 * ROWS, WAIT_S)
    with ThreadPoolExecutor() as executor:
        deploying = executor.submit(new.call, pipeline.deploy_stage, "new")
        wait_until(is_replaced, WAIT_S)
        pipeline.gate.unlink()
        deploying.result()
    old.call(wait_until_no_supervisor_remains)
    old_head.terminate()
    pipeline.add_file()
    assert client.call(pipeline.last_version) == "new"
    assert pipeline.called_numbers() == list(range(4 * ROWS))

    for name in ("rows", "results"):
        assert client.call(describe, name).state == "running"
        network.add_host().run("rayqueue", "stage", "stop", name)
        assert client.call(describe, name).state == "stopped"
    new.call(wait_until_no_supervisor_remains)


def test_old_cluster_continues_after_the_new_one_is_lost(network: Network, client: Interpreter, tmp_path: Path) -> None:
    old_head = BlockingHead(network.add_host())
    old = old_head.start_driver()
    pipeline = start_pipeline(client, old, tmp_path)
    new_head = BlockingHead(network.add_host())
    new = new_head.start_driver()
    new.call(pipeline.deploy_source)
    new.call(pipeline.deploy_stage, "new")
    pipeline.gate.touch()
    pipeline.add_file()
    wait_until(lambda: len(pipeline.called_numbers()) > ROWS, WAIT_S)
    new_head.kill()
    pipeline.gate.unlink()

    # The stage is deployed while the lost worker is still in its group. The source waits for the status.
    old.call(pipeline.deploy_stage, "old")
    wait_until(lambda: client.call(describe, "rows").state == "not running", WAIT_S)
    with pytest.raises(HostError, match="ingest_files"):
        old_head.host.run("rayqueue", "status")
    old.call(pipeline.deploy_source)
    pipeline.add_file()
    assert client.call(pipeline.last_version) == "old"


class Service:
    """An application of Serve that scales from zero. Its methods run on the hosts."""

    def __init__(self, directory: Path, max_retries: int) -> None:
        self._directory = directory
        self._max_retries = max_retries

    def _config(self) -> Any:
        from ray.serve.schema import TaskProcessorConfig

        from rayqueue.serve import QueueAdapter, QueueAdapterConfig

        options = QueueAdapterConfig(lock_timeout=10)
        return TaskProcessorConfig(
            queue_name="jobs", adapter=QueueAdapter, adapter_config=options, max_retries=self._max_retries
        )

    def _adapter(self) -> Any:
        from ray.serve.task_consumer import instantiate_adapter_from_config

        return instantiate_adapter_from_config(self._config())

    def deploy(self, version: str) -> None:
        """Returns when a replica is in a task. Only task 0 finishes before the file `<version>-may-finish` exists."""
        from ray import serve
        from ray.serve.config import AutoscalingConfig, AutoscalingPolicy
        from ray.serve.task_consumer import task_consumer, task_handler

        from rayqueue.serve import BacklogAutoscalingPolicy

        directory = self._directory
        policy = AutoscalingPolicy(policy_function=BacklogAutoscalingPolicy, policy_kwargs={"queue_name": "jobs"})
        autoscaling = AutoscalingConfig(min_replicas=0, max_replicas=1, upscale_delay_s=0, policy=policy)

        @serve.deployment(autoscaling_config=autoscaling, max_ongoing_requests=1, ray_actor_options={"num_cpus": 0})
        @task_consumer(task_processor_config=self._config())
        class Model:
            @task_handler
            def predict(self, number: int) -> str:
                while number and not (directory / f"{version}-may-finish").exists():
                    (directory / f"{version}-is-busy").touch()
                    time.sleep(0.05)
                with (directory / "finished").open("a") as file:
                    print(number, file=file)
                return f"{number} {version}"

        serve.start(proxy_location="Disabled")
        serve.run(Model.bind(), route_prefix=None)
        wait_until((directory / f"{version}-is-busy").exists, WAIT_S, "a replica to start a task")

    def enqueue(self, count: int) -> list[str]:
        adapter = self._adapter()
        return [adapter.enqueue_task_sync("predict", [number]).id for number in range(count)]

    def results(self, task_ids: list[str]) -> list[str]:
        adapter = self._adapter()
        return [adapter.wait_for_result(task_id, WAIT_S).result for task_id in task_ids]


# Only the sudden end of a replica may use an attempt.
@pytest.mark.parametrize(("end", "max_retries"), [(BlockingHead.terminate, 0), (BlockingHead.kill, 1)])
def test_new_cluster_takes_over_a_serve_queue(
    network: Network, client: Interpreter, tmp_path: Path, end: Any, max_retries: int
) -> None:
    service = Service(tmp_path, max_retries)
    old_head = BlockingHead(network.add_host())
    old = old_head.start_driver()
    task_ids = old.call(service.enqueue, 20)
    old.call(service.deploy, "old")
    new = BlockingHead(network.add_host()).start_driver()
    new.call(service.deploy, "new")
    end(old_head)
    (tmp_path / "new-may-finish").touch()
    assert new.call(service.results, task_ids) == ["0 old", *(f"{number} new" for number in range(1, 20))]
    assert sorted(map(int, (tmp_path / "finished").read_text().split())) == list(range(20))
