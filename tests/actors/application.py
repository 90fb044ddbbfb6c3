"""The application of `test_previous_release.py`. Both releases run it, so it uses only the public API that both have.

As a program, it runs the first round. Its arguments are those of `run_round` before `number`.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pyarrow as pa
import ray

import rayqueue
from rayqueue.testing import wait_until

EVENTS, COPIES, ROWS, QUEUE, GROUP = "events", "copies", "rows", "work", "readers"
# The stage and the source have the names of their targets.
STAGES = (COPIES, ROWS)
PER_ROUND = 6
TIMEOUT_S = 120.0


def read(cluster: str, topic: str) -> list[int]:
    """Returns the numbers in a topic, sorted."""
    with rayqueue.Consumer(topic, stop_at="latest", cluster=cluster) as consumer:
        return sorted(message.value["n"] for message in consumer)


def run_round(cluster: str, files: str, python_path: str, number: int) -> None:
    """Adds numbers to each input, and checks that each reader continues exactly where the last round has stopped.

    The group and the queue leave their last number to the next round. The stage and the source keep running.
    """
    numbers = range(number * PER_ROUND, (number + 1) * PER_ROUND)
    unread = list(range(max(0, numbers.start - 1), numbers.stop - 1))
    if number == 0:
        with rayqueue.AdminClient(cluster=cluster) as admin:
            for topic in (EVENTS, COPIES):
                admin.create_topic(topic, partitions=1, schema=pa.schema({"n": pa.int64()}))
    queue = rayqueue.Queue(name=QUEUE, cluster=cluster)
    with rayqueue.Producer(cluster=cluster) as producer:
        for n in numbers:
            producer.produce(EVENTS, {"n": n})
            queue.put(n)
    file = Path(files, f"{number}.jsonl")
    if not file.exists():
        file.write_text("".join(json.dumps({"n": n}) + "\n" for n in numbers))

    options = {"num_cpus": 0, "cluster": cluster}
    if python_path:
        options["ray_remote_args"] = {"runtime_env": {"env_vars": {"PYTHONPATH": python_path}}}
    rayqueue.map_topic(lambda batch: batch, EVENTS, COPIES, name=COPIES, commit_interval=0.2, **options)
    rayqueue.ingest_files(files, ROWS, name=ROWS, format="jsonl", poll_interval=1, **options)

    assert [queue.get(timeout=TIMEOUT_S) for _ in unread] == unread
    with rayqueue.Consumer(EVENTS, group_id=GROUP, auto_offset_reset="earliest", cluster=cluster) as consumer:
        assert [consumer.poll(TIMEOUT_S).value["n"] for _ in unread] == unread
    with rayqueue.AdminClient(cluster=cluster) as admin:
        wait_until(lambda: all(admin.describe_stage(name).records_out >= numbers.stop for name in STAGES), TIMEOUT_S)
    wait_until(lambda: all(len(read(cluster, topic)) >= numbers.stop for topic in STAGES), TIMEOUT_S, "the markers")
    for topic in (EVENTS, COPIES, ROWS):
        assert read(cluster, topic) == list(range(numbers.stop)), topic


if __name__ == "__main__":
    ray.init(address="auto", log_to_driver=False, logging_level="ERROR")
    run_round(*sys.argv[1:], number=0)
