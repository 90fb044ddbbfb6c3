"""Files of ten times the disks pass through two stages and a slow sink on Ray. The cluster runs in this process."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import rayqueue
from rayqueue.common.ray import private
from rayqueue.testing import wait_until
from tests.server.backlog.support import limit_disks
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, Env, unique_name

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3000), pytest.mark.usefixtures("ray_connection", "quick_holds")]

DISK_BYTES = 16 << 20
ROW_BYTES = 32 << 10
ROWS_PER_FILE = 8
BUFFER = {"retention.bytes": 1 << 20}


class Pipeline:
    """A source, two stages and a sink. The second stage also writes each id to `results`, which keeps them all."""

    def __init__(self, env: Env, directory: Path, size: int, config: dict[str, int]) -> None:
        self.env = env
        self.rows = size // ROW_BYTES
        self.topics = [env.topic(schema={"n": int, "data": bytes}, config=config) for _ in range(3)]
        self.results = env.topic(schema={"n": int}, config=BUFFER)
        self.names = [unique_name(role) for role in ("source", "first", "second", "sink")]
        self._other_topic = env.topic()
        self._other_producer = env.producer(retries=0, enable_idempotence=False)
        self._landing = directory / "landing"
        self._sunk = directory / "sunk"
        self._landing.mkdir()
        self._sunk.touch()
        for first in range(0, self.rows, ROWS_PER_FILE):
            numbers = range(first, first + ROWS_PER_FILE)
            table = pa.table({"n": numbers, "data": [os.urandom(ROW_BYTES) for _ in numbers]})
            pq.write_table(table, self._landing / f"{first}.parquet")

    @contextmanager
    def running(self) -> Iterator[list[rayqueue.Stage]]:
        first, second, third = self.topics
        results = self.results
        sunk = self._sunk

        def sink(batch: pa.Table) -> None:
            time.sleep(0.003 * batch.num_rows)
            with sunk.open("a") as file:
                file.write("".join(f"{number}\n" for number in batch["n"].to_pylist()))

        steps = [
            (sink, third, None),
            (lambda batch: {third: batch, results: batch.select(["n"])}, second, [third, results]),
            (lambda batch: batch, first, second),
        ]
        options = {"bootstrap_servers": self.env.servers, "num_cpus": 0}
        with ExitStack() as stack:
            stages = []
            for step, name in zip(steps, reversed(self.names[1:]), strict=True):
                stages.append(stack.enter_context(rayqueue.map_topic(*step, name=name, batch_size=16, **options)))
            source = stack.enter_context(rayqueue.ingest_files(self._landing, first, name=self.names[0], **options))
            yield [source, *reversed(stages)]

    def sunk(self) -> set[int]:
        return set(map(int, self._sunk.read_text().split()))

    def wait_for(self, condition: Callable[[], object]) -> None:
        """Waits while a producer without retries keeps writing to another topic."""

        def poll() -> object:
            self._other_producer.produce(self._other_topic, b"value").result(TIMEOUT)
            time.sleep(0.2)  # The producer must not fill the small disks itself.
            return condition()

        wait_until(poll, 900)

    def finish(self, stages: list[rayqueue.Stage]) -> None:
        self.wait_for(lambda: len(self.sunk()) == self.rows)
        assert [stage.wait(TIMEOUT, until_caught_up=True).records_in for stage in stages] == [self.rows] * 4
        assert sorted(message.value["n"] for message in self.env.read(self.results)) == list(range(self.rows))


@pytest.mark.soak
@pytest.mark.parametrize("brokers", [1, 3])
def test_each_row_has_one_result_through_kills(start_cluster, monkeypatch, tmp_path: Path, brokers: int) -> None:
    limit_disks(monkeypatch, DISK_BYTES)
    env = start_cluster(brokers=brokers, config={"broker.session.timeout.ms": "10s"})
    pipeline = Pipeline(env, tmp_path, 10 * brokers * DISK_BYTES, BUFFER)
    with pipeline.running() as stages:
        pipeline.wait_for(lambda: stages[2].status().waiting_for == pipeline.names[3])
        pipeline.wait_for(lambda: stages[0].status().catch_up_seconds)
        for share, victims in [(0.3, pipeline.names[::2]), (0.6, pipeline.names[1::2])]:
            pipeline.wait_for(lambda share=share: len(pipeline.sunk()) > share * pipeline.rows)
            for name in victims:
                (worker,) = env.admin.describe_group(name).members
                (actor,) = [actor for actor in private.actor_table() if actor.actor_id == worker.ray_actor_id]
                os.kill(actor.pid, signal.SIGKILL)
            env.cluster.stop_group_coordinator(0)
            env.cluster.start_group_coordinator(0)
        pipeline.finish(stages)
        assert all(stage.status().restarts for stage in stages)


def test_load_without_limits_pauses_until_the_advice_is_followed(start_cluster, monkeypatch, tmp_path: Path) -> None:
    limit_disks(monkeypatch, DISK_BYTES)
    env = start_cluster(config={"broker.session.timeout.ms": "10s"})
    pipeline = Pipeline(env, tmp_path, DISK_BYTES, {})
    with pipeline.running() as stages:
        pipeline.wait_for(lambda: (status := stages[0].status()).wait_reason and not status.waiting_for)
        (finding,) = [finding for finding in env.admin.describe_health().findings if finding.subject == "stages"]
        assert "retention.bytes" in finding.advice and all(topic in finding.advice for topic in pipeline.topics)
        for topic in pipeline.topics:
            Cli(env.servers).follow(finding, "alter-config", TOPIC=topic, SIZE=BUFFER["retention.bytes"])
        pipeline.finish(stages)
        wait_until(lambda: env.admin.describe_health().healthy, TIMEOUT)
