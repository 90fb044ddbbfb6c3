"""Continuous load on a topic, from an idempotent `acks=all` producer and a consumer group with two members.

The clients run in a process of their own, which executes this module. It answers each line on its standard input when
more records have been acknowledged and consumed. When its input ends, it stops the load and checks the records. It
exits with an error if a client raised one, or if a record was lost, duplicated or reordered.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import rayqueue
from rayqueue.testing import wait_until
from tests.multihost.hosts import TIMEOUT_S, Host

GROUP = "traffic"
MEMBERS = 2
SEND_INTERVAL_S = 0.005
PROGRESS_RECORDS = 200


@contextlib.contextmanager
def continuous_traffic(host: Host, topic: str) -> Iterator[Callable[[], None]]:
    """Runs the load on a host during the block, and checks the records afterwards.

    It yields a function that waits until the clients have made progress, and fails if one of them has seen an error.
    """
    log_file = host.directory / "traffic.log"
    with log_file.open("w") as log:
        command = ["python", "-u", "-m", __name__, topic]
        root = Path(__file__).parents[2]
        process = host.spawn(*command, directory=root, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)
    assert process.stdin is not None and process.stdout is not None
    requests, responses = process.stdin, process.stdout

    def wait_for_progress() -> None:
        print(file=requests, flush=True)
        assert responses.readline(), f"The clients failed:\n{log_file.read_text()[-5000:]}"

    with requests:
        wait_for_progress()
        yield wait_for_progress
        wait_for_progress()
    with responses:
        assert process.wait(TIMEOUT_S) == 0, f"The clients failed:\n{log_file.read_text()[-5000:]}"


class _Clients:
    """The producer and the group members, each on its own thread. Each record holds the next integer.

    Attributes:
        acknowledged: For each partition, the offset and the number of each record in the order of sending.
        consumed: For each partition, the offset and the number of each record in the order of consumption.
    """

    def __init__(self, topic: str) -> None:
        with rayqueue.AdminClient() as admin:
            partitions = range(len(admin.describe_topic(topic).partitions))
        self.acknowledged: list[list[tuple[int, int]]] = [[] for _ in partitions]
        self.consumed: list[list[tuple[int, int]]] = [[] for _ in partitions]
        self._topic = topic
        self._stop_producing = threading.Event()
        self._stop_consuming = threading.Event()
        self._executor = ThreadPoolExecutor(1 + MEMBERS)
        self._producer = self._executor.submit(self._produce)
        self._members = [self._executor.submit(self._consume) for _ in range(MEMBERS)]

    def wait_for_progress(self) -> None:
        targets = [len(records) + PROGRESS_RECORDS // len(self.acknowledged) for records in self.acknowledged]
        self._wait_until_consumed(targets)

    def finish(self) -> None:
        """Stops the producer, and then stops the members when they have consumed everything."""
        self._stop_producing.set()
        self._producer.result()
        self._wait_until_consumed([len(records) for records in self.acknowledged])
        self.close()
        for member in self._members:
            member.result()

    def close(self) -> None:
        self._stop_producing.set()
        self._stop_consuming.set()
        self._executor.shutdown()

    def _wait_until_consumed(self, counts: list[int]) -> None:
        def is_done() -> bool:
            for task in (self._producer, *self._members):
                if task.done():
                    task.result()  # Raises the client's error.
            return all(len(records) >= count for records, count in zip(self.consumed, counts, strict=True))

        wait_until(is_done, TIMEOUT_S, "the consumers to receive the records of every partition")

    def _produce(self) -> None:
        pending: deque[tuple[int, Future[rayqueue.RecordMetadata]]] = deque()

        def record_next_result() -> None:
            number, future = pending.popleft()
            metadata = future.result(TIMEOUT_S)
            self.acknowledged[metadata.partition].append((metadata.offset, number))

        with rayqueue.Producer(acks="all", enable_idempotence=True) as producer:
            for number in itertools.count():
                if self._stop_producing.wait(SEND_INTERVAL_S):
                    break
                partition = number % len(self.acknowledged)
                pending.append((number, producer.produce(self._topic, str(number), partition=partition)))
                while pending and pending[0][1].done():
                    record_next_result()
            while pending:
                record_next_result()

    def _consume(self) -> None:
        with rayqueue.Consumer(self._topic, group_id=GROUP, auto_offset_reset="earliest") as consumer:
            while not self._stop_consuming.is_set():
                for message in consumer.consume(timeout=0.1):
                    self.consumed[message.partition].append((message.offset, int(message.value)))


def _main(topic: str) -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    # Ray prints its own messages on the standard output, which is reserved for the answers.
    answers, sys.stdout = sys.stdout, sys.stderr
    with contextlib.closing(_Clients(topic)) as clients:
        for _ in sys.stdin:
            clients.wait_for_progress()
            print(file=answers, flush=True)
        clients.finish()

    with rayqueue.Consumer(group_id=GROUP) as consumer:
        for partition, acknowledged in enumerate(clients.acknowledged):
            count = len(acknowledged)
            assert [offset for offset, _ in acknowledged] == list(range(count)), (
                f"Partition {partition} has bad offsets."
            )
            assert clients.consumed[partition] == acknowledged, f"The group read other records from {partition}."
            assert consumer.get_watermark_offsets((topic, partition)).high == count
            assert consumer.committed((topic, partition)) == count

    # The replicas that remain must also hold the records that the group consumed before they moved.
    stored: list[list[tuple[int, int]]] = [[] for _ in clients.acknowledged]
    total = sum(map(len, clients.acknowledged))
    with rayqueue.Consumer(auto_offset_reset="earliest") as consumer:
        consumer.assign([(topic, partition) for partition in range(len(stored))])
        while sum(map(len, stored)) < total:
            for message in consumer.consume(timeout=1.0):
                stored[message.partition].append((message.offset, int(message.value)))
    assert stored == clients.acknowledged, "The topic holds other records than the producer wrote."
    logging.info("Verified %d records", total)


if __name__ == "__main__":
    _main(sys.argv[1])
