"""Runs a Kafka Streams application with a repartition topic and a state store."""

from __future__ import annotations

import random
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from rayqueue.testing import wait_until
from tests.compat import install
from tests.compat.harness import PROGRAMS_DIR, TIMEOUT_S, Cluster, kill_leader, running, unique_name, write_properties

pytestmark = pytest.mark.compat


def produce_lines(cluster: Cluster, topic: str, generator: random.Random, count: int = 500) -> Counter[str]:
    """Produces lines of random words, and returns the count of each word."""
    counts: Counter[str] = Counter()
    with cluster.producer() as producer:
        for number in range(count):
            words = [f"word{generator.randrange(50)}" for _ in range(8)]
            counts.update(words)
            producer.produce(topic, " ".join(words), partition=number % 3)
    return counts


def test_word_count_restores_its_state(cluster: Cluster, tmp_path: Path) -> None:
    """The second instance has an empty state directory, so it must restore the counts from the changelog topic."""
    lines_topic, counts_topic, application = cluster.create_topic(), cluster.create_topic(), unique_name("word-count")
    generator = random.Random(0)
    expected: Counter[str] = Counter()

    def counts() -> dict[str, int]:
        return {record.key.decode(): int(record.value) for record in cluster.read(counts_topic)}

    for instance in ("first", "second"):
        expected.update(produce_lines(cluster, lines_topic, generator))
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


def test_word_count_is_exact_after_kills(cluster: Cluster, tmp_path: Path) -> None:
    """The first two instances are killed while they are writing. The last one loses a leader."""
    lines_topic, counts_topic = cluster.create_topic(), cluster.create_topic()
    settings = {
        "bootstrap.servers": cluster.bootstrap_servers,
        "application.id": unique_name("word-count"),
        "processing.guarantee": "exactly_once_v2",
        "state.dir": tmp_path / "state",
        "statestore.cache.max.bytes": 0,  # Every word then causes one record with its new count.
        "commit.interval.ms": 500,
        "session.timeout.ms": 6000,
    }
    properties = write_properties(tmp_path / "streams.properties", settings)
    generator = random.Random(0)
    expected: Counter[str] = Counter()

    def wait_for_output(count: int) -> None:
        """Keeps the application busy until it has committed more than `count` records, and has written further ones."""

        def is_in_transaction() -> bool:
            expected.update(produce_lines(cluster, lines_topic, generator, 10))
            written = sum(cluster.end_offsets(counts_topic).values())
            committed = cluster.read_committed(counts_topic)
            read = {record.partition: record.offset + 2 for record in committed}  # A marker follows each last record.
            return len(committed) > count and written > sum(read.values())

        wait_until(is_in_transaction, TIMEOUT_S, "a transaction after a committed one")

    for is_last in (False, False, True):
        with running([*install.java(), PROGRAMS_DIR / "WordCount.java", properties, lines_topic, counts_topic]) as app:
            wait_for_output(len(cluster.read_committed(counts_topic)))
            if is_last:
                kill_leader(cluster, counts_topic)
                expected.update(produce_lines(cluster, lines_topic, generator))
                wait_until(
                    lambda: len(cluster.read_committed(counts_topic)) >= expected.total(), TIMEOUT_S, "all counts"
                )
                app.stop()

    sequences = defaultdict(list)
    for record in cluster.read_committed(counts_topic):
        sequences[record.key.decode()].append(int(record.value))
    assert sequences == {word: list(range(1, count + 1)) for word, count in expected.items()}


def is_purged(cluster: Cluster, topic: str) -> bool:
    return all(one.start_offset == one.end_offset for one in cluster.admin.describe_topic(topic).partitions)
