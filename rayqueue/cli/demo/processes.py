"""Runs the demo's services in Ray actors, and kills processes."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Literal

import ray

import rayqueue
from rayqueue.cli.demo.services import Settings
from rayqueue.cluster import Cluster, PartitionStatus
from rayqueue.errors import RayQueueError

TIMEOUT_S = 120.0


class Service:
    """The Ray actor that runs one function of `services` in its own process."""

    def __init__(self) -> None:
        self._stop = threading.Event()

    def pid(self) -> int:
        return os.getpid()

    def run(self, function: Callable[..., None], *arguments: Any) -> None:
        function(*arguments, self._stop)

    def stop(self) -> None:
        self._stop.set()


class Services:
    """The running services, by name."""

    def __init__(self, client: Settings) -> None:
        self._client = client
        self._actor_class: Any = ray.remote(Service).options(num_cpus=0, max_concurrency=2)
        self._actors: dict[str, Any] = {}
        self._results: dict[str, Any] = {}  # The ObjectRef of each call of `Service.run`.

    def prepare(self, names: Iterable[str]) -> None:
        """Starts the processes of services in advance."""
        for name in names:
            if name not in self._actors:
                self._actors[name] = self._actor_class.remote()

    def start(self, name: str, function: Callable[..., None], *arguments: Any) -> None:
        """Calls `function(client, *arguments, stop)` in the service's process."""
        self.prepare([name])
        self._results[name] = self._actors[name].run.remote(function, self._client, *arguments)

    def pid(self, name: str) -> int:
        """Returns the process id of a service."""
        return ray.get(self._actors[name].pid.remote(), timeout=TIMEOUT_S)

    def kill(self, name: str) -> int:
        """Kills a service with SIGKILL, and returns its process id."""
        pid = self.pid(name)
        os.kill(pid, signal.SIGKILL)
        self.wait_for_death(name)
        return pid

    def wait_for_death(self, name: str) -> None:
        """Waits until the process of a service has died, and forgets the service."""
        with suppress(ray.exceptions.RayActorError):
            ray.get(self._results.pop(name), timeout=TIMEOUT_S)
        del self._actors[name]

    def watch(self, seconds: float) -> None:
        """Waits for some time. Raises the exception of any service that fails."""
        finished, _ = ray.wait(list(self._results.values()), timeout=seconds)
        ray.get(finished)

    def stop(self) -> None:
        """Lets all services finish their work, and waits for them."""
        for actor in self._actors.values():
            actor.stop.remote()
        ray.get(list(self._results.values()), timeout=TIMEOUT_S)


def kill_leader(cluster: Cluster, partition: int) -> tuple[int, list[PartitionStatus]]:
    """Kills the leader of a partition of `flights`. Returns its process id, and the partitions that it has led."""
    status = cluster.status()
    (partitions,) = [topic.partitions for topic in status.topics if topic.name == "flights"]
    broker_id = partitions[partition % len(partitions)].leader
    (pid,) = [p.pid for p in status.processes if (p.role, p.broker_id) == ("replica", broker_id)]
    os.kill(pid, signal.SIGKILL)
    return pid, [p for p in partitions if p.leader == broker_id]


def describe_leader(partitions: list[PartitionStatus]) -> str:
    """Returns a text such as "the leader of flights-0, flights-3"."""
    return "the leader of " + ", ".join(f"flights-{p.partition}" for p in partitions)


def kill_stage_worker(client: Settings, result: Literal["earliest", "latest"]) -> int:
    """Kills the worker that has written the stage's first result or writes its next one. Returns its process id."""
    with rayqueue.Consumer("enriched", auto_offset_reset=result, **client) as consumer:
        message = consumer.poll(TIMEOUT_S)
    if message is None:
        raise RayQueueError(f"The demo's stage wrote no result within {TIMEOUT_S:.0f} s.")
    pid: int = message.value["worker_pid"]
    os.kill(pid, signal.SIGKILL)
    return pid
