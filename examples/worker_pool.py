"""Scales a consumer group of Ray actors from one worker to eight and back while records keep arriving.

    python examples/worker_pool.py

Each record goes to one worker. A new worker receives a share of the partitions, and a worker that stops returns its
share. The other workers keep processing in the meantime. The example deletes its data when it ends.

A consumer group keeps the records of a partition in order. For slow or uneven tasks, use `rayqueue.Queue` instead.
"""

from __future__ import annotations

import argparse
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import ray

import rayqueue
from rayqueue.testing import wait_until

CLUSTER = "worker-pool"
PARTITIONS = 16
TIMEOUT_S = 120


@ray.remote(num_cpus=0, max_concurrency=2)
class Worker:
    """One member of the consumer group. This is the part to copy."""

    def __init__(self) -> None:
        self._stopping = threading.Event()

    def run(self) -> list[bytes]:
        """Processes jobs until `stop` is called, and returns them."""
        processed = []
        # Leaving the `with` block commits the offsets and returns the partitions to the group.
        with rayqueue.Consumer("jobs", cluster=CLUSTER, group_id="pool") as consumer:
            while not self._stopping.is_set():
                for job in consumer.consume(100, timeout=0.2):
                    processed.append(job.value)  # Do the real work here.
        return processed

    def stop(self) -> None:
        self._stopping.set()


class Pool:
    """A set of workers that can grow and shrink."""

    def __init__(self) -> None:
        self._running = []
        self.processed = Counter()

    def resize(self, size: int) -> None:
        while len(self._running) < size:
            worker = Worker.remote()
            self._running.append((worker, worker.run.remote()))
        while len(self._running) > size:
            worker, result = self._running.pop()
            worker.stop.remote()
            self.processed.update(ray.get(result, timeout=TIMEOUT_S))


def send_jobs(rate: int, stop: threading.Event) -> int:
    """Sends `rate` jobs per second until `stop` is set, and returns how many it sent."""
    started, sent = time.monotonic(), 0
    with rayqueue.Producer(cluster=CLUSTER, linger_ms=5) as producer:
        while not stop.wait(0.01):
            while sent < (time.monotonic() - started) * rate:
                producer.produce("jobs", value=f"job {sent}")
                sent += 1
    return sent


def wait_for_rebalance(admin: rayqueue.AdminClient, size: int) -> list[int]:
    """Waits until `size` members share all partitions evenly, and returns the number of partitions of each."""
    even = sorted(len(range(index, PARTITIONS, size)) for index in range(size))

    def shares() -> list[int]:
        members = admin.describe_group("pool").members if admin.list_groups() else []
        return sorted(len(member.assignment) for member in members)

    wait_until(lambda: shares() == even, timeout=TIMEOUT_S)
    return even


def run(sizes: list[int], rate: int) -> bool:
    """Resizes the pool to each size in turn. Returns whether every job was processed exactly once."""
    pool, stop = Pool(), threading.Event()
    with rayqueue.AdminClient(cluster=CLUSTER) as admin, ThreadPoolExecutor() as executor:
        admin.create_topic("jobs", PARTITIONS)
        sender = executor.submit(send_jobs, rate, stop)
        try:
            for size in sizes:
                pool.resize(size)
                print(f"Pool size {size}, partitions per worker: {wait_for_rebalance(admin, size)}")
        finally:
            stop.set()
        sent = sender.result()
        wait_until(lambda: admin.describe_group("pool").lag == 0, timeout=TIMEOUT_S)
        pool.resize(0)
    duplicates = pool.processed.total() - len(pool.processed)
    print(f"{sent} jobs sent, {len(pool.processed)} processed, {duplicates} duplicates")
    return len(pool.processed) == sent and duplicates == 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--sizes", type=int, nargs="+", default=[1, 2, 4, 8, 4, 1], help="The pool sizes, in order.")
    parser.add_argument("--rate", type=int, default=2_000, help="The number of jobs to send per second.")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, rayqueue.start(CLUSTER, brokers=1, data_dir=directory):
        raise SystemExit(0 if run(arguments.sizes, arguments.rate) else 1)


if __name__ == "__main__":
    main()
