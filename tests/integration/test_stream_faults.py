"""Streams when something is lost: the process that runs one, and the group's coordinator, for a while or for longer."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from rayqueue.testing.inprocess import InProcessCluster
from tests.integration.consumer_cluster import WAIT_S, World
from tests.integration.group_members import group_name
from tests.integration.stream_rig import Records, stream
from tests.integration.waiting import eventually

ROOT = Path(__file__).resolve().parents[2]

STREAM = """
import sys, threading
from rayqueue.data.range_consumer import RangeConsumer
from rayqueue.data.trigger import Trigger
servers, topic, group = sys.argv[1:]
settings = {"bootstrap_servers": servers, "group_id": group, "auto_offset_reset": "earliest"}
with RangeConsumer(topic, Trigger.of(0), 60, "error", settings) as consumer:
    consumer.done(consumer.next_range())
    print(consumer.next_range().digest, flush=True)
    threading.Event().wait()
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config={"group.disconnect.grace.ms": 300}) as cluster:
        made = World(cluster)
        yield made
        made.close()


def fill(world: World, topic: str, each: int) -> None:
    for partition in range(3):
        world.fill(topic, each, partition)


def times_seen(records: Records) -> Counter[tuple[int, int]]:
    return Counter((partition, offset) for partition, offset, _ in records)


def test_the_dataset_of_a_killed_process_comes_again_the_same(world: World) -> None:
    topic, group = world.topic(partitions=3), group_name()
    fill(world, topic, 30)
    process = subprocess.Popen(
        [sys.executable, "-c", STREAM, world.servers, topic, group],
        env=dict(os.environ, PYTHONPATH=str(ROOT)),
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout is not None
        cut_short = process.stdout.readline().strip()
    finally:
        process.kill()
        process.communicate()
    fill(world, topic, 30)
    running = stream(world, topic, group)
    seen, digests = [], []
    for records in running:
        assert running.range is not None
        digests.append(running.range.digest)
        seen += records
    assert digests[0] == cut_short and len(digests) == 2
    assert set(times_seen(seen).values()) == {1} and len(seen) == 180 - 60, "what was done is not among it"


@pytest.mark.parametrize("session_ms", [20_000, 500], ids=["shorter than the session", "longer than the session"])
def test_a_coordinator_that_is_away_is_waited_for(world: World, session_ms: int) -> None:
    topic, group = world.topic(partitions=3), group_name()
    fill(world, topic, 10)
    running = stream(world, topic, group, 0, session_timeout_ms=session_ms, request_timeout_ms=400)
    seen: Records = []
    begun, go_on = threading.Event(), threading.Event()

    def run() -> None:
        for records in running:
            begun.set()
            assert go_on.wait(WAIT_S)
            seen.extend(records)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    assert begun.wait(WAIT_S)
    world.cluster.stop_group_coordinator(0)
    go_on.set()
    away = time.monotonic()
    eventually(lambda: time.monotonic() - away > 1.5, WAIT_S, "an outage of some commits, and a short session")
    world.cluster.start_group_coordinator(0)
    fill(world, topic, 10)
    eventually(lambda: len(times_seen(seen)) == 60, WAIT_S, "all records")
    running.stop()
    thread.join(WAIT_S)
    assert not thread.is_alive()
    if session_ms > 10_000:
        assert set(times_seen(seen).values()) == {1}
