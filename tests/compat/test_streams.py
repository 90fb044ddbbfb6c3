"""Runs a Kafka Streams application with a repartition topic and a state store."""

from __future__ import annotations

import random
from collections import Counter
from pathlib import Path

import pytest

from rayqueue.testing import wait_until
from tests.compat import install
from tests.compat.harness import PROGRAMS_DIR, TIMEOUT_S, Cluster, running, unique_name, write_properties

pytestmark = pytest.mark.compat


def test_word_count_restores_its_state(cluster: Cluster, tmp_path: Path) -> None:
    """The second instance has an empty state directory, so it must restore the counts from the changelog topic."""
    lines_topic, counts_topic, application = cluster.create_topic(), cluster.create_topic(), unique_name("word-count")
    generator = random.Random(0)
    expected: Counter[str] = Counter()

    def counts() -> dict[str, int]:
        return {record.key.decode(): int(record.value) for record in cluster.read(counts_topic)}

    for instance in ("first", "second"):
        with cluster.producer() as producer:
            for number in range(500):
                words = [f"word{generator.randrange(50)}" for _ in range(8)]
                expected.update(words)
                producer.produce(lines_topic, " ".join(words), partition=number % 3)
        settings = {
            "bootstrap.servers": cluster.bootstrap_servers,
            "application.id": application,
            "state.dir": tmp_path / instance,
            "commit.interval.ms": 200,
            "repartition.purge.interval.ms": 200,
            # Streams does not leave its group when it closes, so the second instance waits for this timeout.
            "session.timeout.ms": 6000,
        }
        properties = write_properties(tmp_path / "streams.properties", settings)
        with running([*install.java(), PROGRAMS_DIR / "WordCount.java", properties, lines_topic, counts_topic]) as app:
            wait_until(lambda: counts() == expected, TIMEOUT_S, f"the counts of the {instance} instance")
            changelog, repartition = [name for name in cluster.admin.list_topics() if name.startswith(application)]
            wait_until(lambda name=repartition: is_purged(cluster, name), TIMEOUT_S, "Streams to delete records")
            app.stop()

    assert counts() == expected
    assert cluster.admin.describe_topic(changelog).configs["cleanup.policy"] == "compact"


def is_purged(cluster: Cluster, topic: str) -> bool:
    return all(one.start_offset == one.end_offset for one in cluster.admin.describe_topic(topic).partitions)
