"""Runs `rayqueue.serve` in a real Ray Serve. acceptance/test_serve_adapter.py covers the details without it."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import rayqueue
from rayqueue.testing import InProcessCluster, wait_until

CLUSTER = "serve-test"
TIMEOUT_S = 120


@pytest.fixture
def serve_and_cluster(ray_connection: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    from ray import serve  # Importing Serve takes a second, and the default tests skip this file.

    with rayqueue.start(CLUSTER, brokers=1, data_dir=tmp_path_factory.mktemp("cluster")):
        serve.start(proxy_location="Disabled")
        yield
        serve.shutdown()


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_deployment_scales_from_zero_and_back_and_survives_the_loss_of_replicas(
    serve_and_cluster: None, tmp_path: Path
) -> None:
    from ray import serve
    from ray.serve.config import AutoscalingConfig, AutoscalingPolicy
    from ray.serve.schema import TaskProcessorConfig
    from ray.serve.task_consumer import instantiate_adapter_from_config, task_consumer, task_handler

    from rayqueue.serve import BacklogAutoscalingPolicy, QueueAdapter, QueueAdapterConfig

    options = QueueAdapterConfig(shutdown_timeout=0.5, settings={"cluster": CLUSTER})
    config = TaskProcessorConfig(queue_name="jobs", adapter=QueueAdapter, adapter_config=options, max_retries=1)
    policy = AutoscalingPolicy(
        policy_function=BacklogAutoscalingPolicy, policy_kwargs={"queue_name": "jobs", "cluster": CLUSTER}
    )
    autoscaling = AutoscalingConfig(
        min_replicas=0, max_replicas=2, target_ongoing_requests=1, upscale_delay_s=0, downscale_delay_s=1, policy=policy
    )
    gate = tmp_path / "gate"

    @serve.deployment(autoscaling_config=autoscaling, max_ongoing_requests=1, ray_actor_options={"num_cpus": 0})
    @task_consumer(task_processor_config=config)
    class Model:
        @task_handler
        def square(self, number: int) -> int:
            (tmp_path / f"attempt-{number}-{os.getpid()}").touch()
            while not gate.exists():
                time.sleep(0.05)
            return number * number

    def replicas() -> int:
        return sum(serve.status().applications["model"].deployments["Model"].replica_states.values())

    def processes_of(number: int) -> list[int]:
        return [int(path.name.rpartition("-")[2]) for path in tmp_path.glob(f"attempt-{number}-*")]

    client = instantiate_adapter_from_config(config)
    serve.run(Model.bind(), name="model", route_prefix=None)
    assert replicas() == 0
    tasks = [client.enqueue_task_sync("square", [number]).id for number in range(4)]
    wait_until(lambda: processes_of(0) and processes_of(1), timeout=TIMEOUT_S)
    assert replicas() == 2

    os.kill(processes_of(0)[0], signal.SIGKILL)
    wait_until(lambda: len(processes_of(0)) == 2, timeout=TIMEOUT_S)

    # Task 0 is in its last attempt, so it would fail if an orderly stop used an attempt.
    serve.delete("model")
    assert client.get_metrics_sync() == {"waiting": 4, "in_flight": 0}
    gate.touch()
    serve.run(Model.bind(), name="model", route_prefix=None)
    wait_until(lambda: all(client.get_task_status_sync(task).status == "SUCCESS" for task in tasks), timeout=TIMEOUT_S)
    assert [client.get_task_status_sync(task).result for task in tasks] == [0, 1, 4, 9]
    wait_until(lambda: replicas() == 0, timeout=TIMEOUT_S)


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_serve_replaces_a_replica_whose_handler_hangs(serve_and_cluster: None, tmp_path: Path) -> None:
    from ray import serve
    from ray.serve.schema import TaskProcessorConfig
    from ray.serve.task_consumer import instantiate_adapter_from_config, task_consumer, task_handler

    from rayqueue.serve import QueueAdapter, QueueAdapterConfig

    options = QueueAdapterConfig(time_limit=3, settings={"cluster": CLUSTER})
    config = TaskProcessorConfig(queue_name="jobs", adapter=QueueAdapter, adapter_config=options, max_retries=1)
    first_process = tmp_path / "first"

    @serve.deployment(max_ongoing_requests=1, health_check_period_s=0.5, ray_actor_options={"num_cpus": 0})
    @task_consumer(task_processor_config=config)
    class Model:
        @task_handler
        def hang_once(self) -> int:
            if not first_process.exists():
                first_process.write_text(str(os.getpid()))
                time.sleep(3600)
            return os.getpid()

    client = instantiate_adapter_from_config(config)
    serve.run(Model.bind(), name="model", route_prefix=None)
    task = client.wait_for_result(client.enqueue_task_sync("hang_once").id, TIMEOUT_S)
    assert task.status == "SUCCESS" and task.result != int(first_process.read_text())
    wait_until(lambda: not Path("/proc", first_process.read_text()).exists(), timeout=TIMEOUT_S)


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_backlog_loses_no_attempt_through_a_scale_up_a_redeployment_and_a_scale_down(
    ray_connection: None, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    from ray import serve
    from ray.serve.schema import TaskProcessorConfig
    from ray.serve.task_consumer import instantiate_adapter_from_config, task_consumer, task_handler

    from rayqueue.serve import QueueAdapter, QueueAdapterConfig

    stack = ExitStack()
    request.addfinalizer(stack.close)
    cluster = stack.enter_context(InProcessCluster(tmp_path / "cluster"))
    options = QueueAdapterConfig(shutdown_timeout=0.1, bootstrap_servers=cluster.bootstrap_servers)
    config = TaskProcessorConfig(queue_name="jobs", adapter=QueueAdapter, adapter_config=options, max_retries=0)
    hurry = tmp_path / "hurry"

    @serve.deployment(max_ongoing_requests=2, ray_actor_options={"num_cpus": 0})
    @task_consumer(task_processor_config=config)
    class Model:
        def __init__(self, release: int) -> None:
            self.release = release

        def reconfigure(self, user_config: dict[str, str]) -> None:
            self.model = None
            time.sleep(1)  # A replica that takes tasks during this time returns results without a model.
            self.model = user_config["model"]

        @task_handler
        def predict(self) -> str | None:
            model = self.model
            (tmp_path / f"{self.release}-{model}-{os.getpid()}").touch()
            if not hurry.exists():
                time.sleep(0.5)
            return model

    def deploy(release: int, model: str, replicas: int) -> None:
        deployment = Model.options(num_replicas=replicas, user_config={"model": model})
        serve.run(deployment.bind(release), name="model", route_prefix=None)
        wait_until(lambda: len(list(tmp_path.glob(f"{release}-{model}-*"))) >= replicas, timeout=TIMEOUT_S)
        assert client.get_metrics_sync()["waiting"]

    client = instantiate_adapter_from_config(config)
    tasks = [client.enqueue_task_sync("predict").id for _ in range(1500)]
    serve.start(proxy_location="Disabled")
    stack.callback(serve.shutdown)
    deploy(1, "small", 1)
    deploy(1, "medium", 2)
    deploy(2, "large", 2)
    deploy(2, "final", 1)
    hurry.touch()
    results = [client.wait_for_result(task, TIMEOUT_S) for task in tasks]
    assert {task.status for task in results} == {"SUCCESS"}
    assert {task.result for task in results} == {"small", "medium", "large", "final"}
