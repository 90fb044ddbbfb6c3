"""The application of the test with the previous release. The test runs this program once with each release.

It therefore uses only the public API that both releases have. Each line of its standard input is a JSON list with the
name and the arguments of a method of `Application`. It prints the result in a line that starts with `RESULT_PREFIX`.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import pickle
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

import pyarrow as pa
import ray

import rayqueue
from rayqueue.queue import Empty
from rayqueue.testing import wait_until

RESULT_PREFIX = "Result: "
TOPIC = "load"
# Each of the four group members gets one partition.
PARTITIONS = 4
QUEUE = "work"
GROUP = "readers"
PRODUCE_INTERVAL_S = 0.2
PUT_INTERVAL_S = 0.5
POLL_TIMEOUT_S = 1.0
CALL_TIMEOUT_S = 120.0


class Application:
    """Runs two producers, two group members, two writers of a queue and two of its workers.

    One client of each pair finds the cluster through Ray, and the other one is given its address.
    """

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._threads = ThreadPoolExecutor(max_workers=8)
        self._stopping_writers = threading.Event()
        self._stopping_readers = threading.Event()
        self._writers: list[Future[None]] = []
        self._readers: list[Future[None]] = []
        self._histories: dict[str, list[Any]] = {}
        self._slowdown = 1.0

    # The load

    def start_load(self, slowdown: float) -> None:
        """Starts the clients. The writers multiply their intervals by `slowdown`."""
        self._slowdown = slowdown
        routes = {
            "name": {"cluster": self._cluster},
            "address": {"bootstrap_servers": rayqueue.connect(self._cluster).bootstrap_servers},
        }
        for route, settings in routes.items():
            self._writers.append(self._start_client(self._produce, f"producer by {route}", settings))
            self._writers.append(self._start_client(self._put, f"writer by {route}", settings))
            self._readers.append(self._start_client(self._consume, f"member by {route}", settings))
            self._readers.append(self._start_client(self._receive, f"worker by {route}", settings))

    def _start_client(self, run: Callable[[str, dict[str, str]], None], role: str, settings: dict[str, str]) -> Future:
        name = f"{role} of {rayqueue.__version__}"
        self._histories[name] = []
        return self._threads.submit(run, name, settings)

    def _produce(self, name: str, settings: dict[str, str]) -> None:
        """Sends without waiting for the responses, so that several requests are open when a leader moves."""
        pending: deque[tuple[Any, str]] = deque()
        with rayqueue.Producer(**settings) as producer:
            for number in itertools.count():
                value = f"{name}: {number}"
                pending.append((producer.produce(TOPIC, value.encode(), partition=number % PARTITIONS), value))
                is_stopping = self._stopping_writers.wait(PRODUCE_INTERVAL_S * self._slowdown)
                while pending and (is_stopping or pending[0][0].done()):
                    future, value = pending.popleft()
                    record = future.result()
                    self._histories[name].append((record.partition, record.offset, value))
                if is_stopping:
                    return

    def _consume(self, name: str, settings: dict[str, str]) -> None:
        with rayqueue.Consumer(TOPIC, group_id=GROUP, auto_offset_reset="earliest", **settings) as consumer:
            while not self._stopping_readers.is_set():
                if message := consumer.poll(POLL_TIMEOUT_S):
                    self._histories[name].append((message.partition, message.offset, message.value.decode()))

    def _put(self, name: str, settings: dict[str, str]) -> None:
        queue = rayqueue.Queue(name=QUEUE, **settings)
        for number in itertools.count():
            item = f"{name}: {number}"
            queue.put(item)
            self._histories[name].append(item)
            if self._stopping_writers.wait(PUT_INTERVAL_S * self._slowdown):
                return

    def _receive(self, name: str, settings: dict[str, str]) -> None:
        queue = rayqueue.Queue(name=QUEUE, **settings)
        while not self._stopping_readers.is_set():
            try:
                task = queue.receive(timeout=POLL_TIMEOUT_S)
            except Empty:
                continue
            with task:
                self._histories[name].append((task.offset, task.value))

    def wait_for_progress(self) -> None:
        """Waits until every client has written or read something more. Raises the error of a client that has failed."""
        lengths = {name: len(history) for name, history in self._histories.items()}

        def has_progressed(name: str) -> bool:
            for client in self._writers + self._readers:
                if client.done():
                    client.result()
            return len(self._histories[name]) > lengths[name]

        for name in lengths:
            wait_until(partial(has_progressed, name), CALL_TIMEOUT_S, f"progress of the {name}")

    def histories(self) -> dict[str, list[Any]]:
        """Returns what each client has written or read, by its name."""
        return {name: list(history) for name, history in self._histories.items()}

    def stop_writers(self) -> None:
        self._stopping_writers.set()
        for writer in self._writers:
            writer.result(CALL_TIMEOUT_S)

    def stop_readers(self) -> None:
        self._stopping_readers.set()
        for reader in self._readers:
            reader.result(CALL_TIMEOUT_S)

    # The status and the settings

    def cluster_status(self) -> dict[str, Any]:
        status = rayqueue.status(self._cluster)
        return {"healthy": status.healthy, "releases": status.releases, "feature_level": status.feature_level}

    def change_topic(self, topic: str, config: dict[str, str]) -> list[str]:
        """Changes settings of a topic, and returns the names of its overrides."""
        with rayqueue.AdminClient(cluster=self._cluster) as admin:
            admin.alter_topic_config(topic, config)
            return admin.describe_topic(topic).overrides

    # The handles of queues

    def pickle_queues(self, name: str) -> str:
        """Returns a pickle of a blocking handle, which is open, and of an asyncio handle, which is not open yet."""
        settings = {"name": name, "cluster": self._cluster}
        return pickle.dumps((rayqueue.Queue(**settings), rayqueue.aio.Queue(**settings))).hex()

    def pass_through_queues(self, pickled: str, item: str) -> str:
        """Puts an item with one handle of `pickle_queues`, and returns what the other handle gets."""
        blocking, asynchronous = pickle.loads(bytes.fromhex(pickled))
        blocking.put(item)
        return asyncio.run(asynchronous.get(timeout=CALL_TIMEOUT_S))

    # Stages

    def start_stage(self, name: str, installation: str, num_cpus: float = 0) -> None:
        """Starts a stage that copies the load to the topic `name`. Its actors import rayqueue from `installation`."""

        def copy(batch: pa.Table) -> pa.Table:
            worker = f"{os.getpid()} {rayqueue.__version__}".encode()
            return pa.table({"key": [worker] * batch.num_rows, "value": batch["value"]})

        rayqueue.map_topic(
            copy,
            TOPIC,
            name,
            name=name,
            num_cpus=num_cpus,
            commit_interval=1.0,
            ray_remote_args={"runtime_env": {"env_vars": {"PYTHONPATH": installation}}},
            cluster=self._cluster,
        )

    def start_source(self, name: str, installation: str, directory: str) -> None:
        """Starts a source that loads the files of a directory into the topic `name`."""
        rayqueue.ingest_files(
            directory,
            name,
            name=name,
            format="jsonl",
            poll_interval=1,
            num_cpus=0,
            ray_remote_args={"runtime_env": {"env_vars": {"PYTHONPATH": installation}}},
            cluster=self._cluster,
        )

    def stage_status(self, name: str) -> dict[str, Any]:
        """Returns the status from the stage's supervisor, which can run the other release."""
        return rayqueue.get_stage(name).status().to_dict()

    def stop_stage(self, name: str) -> dict[str, Any]:
        with rayqueue.AdminClient(cluster=self._cluster) as admin:
            return admin.stop_stage(name).to_dict()


def main() -> None:
    ray.init(address=os.environ["RAY_ADDRESS"], log_to_driver=False, logging_level="ERROR")
    application = Application(sys.argv[1])
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        result = getattr(application, method)(*arguments)
        sys.stdout.write(f"\n{RESULT_PREFIX}{json.dumps(result)}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    try:
        main()
    except BaseException:
        traceback.print_exc()
        os._exit(1)  # A normal exit would wait for the threads of the clients.
