"""Runs VerifiableProducer and VerifiableConsumer, the clients of Kafka's own system tests.

Both print one JSON object for each event, such as an acknowledgement, a consumed record or an assignment.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from rayqueue.testing import wait_until
from tests.compat import install
from tests.compat.harness import (
    TIMEOUT_S,
    BackgroundProgram,
    Cluster,
    kill_leader,
    running,
    unique_name,
    write_properties,
)
from tests.compat.verifiable_clients import events, records, wait_for_more_acks

pytestmark = pytest.mark.compat

PARTITIONS = 6
GROUP_OPTIONS = {
    "classic-eager": ["--group-protocol=classic"],
    "classic-cooperative": [
        "--group-protocol=classic",
        "--assignment-strategy=org.apache.kafka.clients.consumer.CooperativeStickyAssignor",
    ],
    "kip-848": ["--group-protocol=consumer"],
}


def assignment(consumer: BackgroundProgram) -> set[int]:
    owned: set[int] = set()
    for event in events(consumer, "partitions_assigned", "partitions_revoked"):
        partitions = {one["partition"] for one in event["partitions"]}
        owned = owned | partitions if event["name"] == "partitions_assigned" else owned - partitions
    return owned


def wait_for_balance(consumers: list[BackgroundProgram]) -> None:
    def is_balanced() -> bool:
        owned = [assignment(consumer) for consumer in consumers]
        is_even = all(len(partitions) == PARTITIONS // len(consumers) for partitions in owned)
        return is_even and set().union(*owned) == set(range(PARTITIONS))

    wait_until(is_balanced, TIMEOUT_S, f"an even assignment to {len(consumers)} consumer(s)")


@pytest.mark.parametrize(
    ("protocol", "fault"),
    [*((protocol, "no-fault") for protocol in GROUP_OPTIONS), ("classic-eager", "kill"), ("kip-848", "kill")],
)
def test_group_reads_every_acknowledged_record(protocol: str, fault: str, cluster: Cluster, tmp_path: Path) -> None:
    """A second consumer joins and the first one leaves while the producer is running."""
    topic, group = cluster.create_topic(PARTITIONS), unique_name("group")
    target = ["--bootstrap-server", cluster.bootstrap_servers, "--topic", topic]
    # VerifiableProducer disables retries by default, and with them idempotence.
    settings = write_properties(tmp_path / "producer.properties", {"enable.idempotence": "true", "retries": 1_000_000})
    produce = [*install.java(), "org.apache.kafka.tools.VerifiableProducer", *target, "--command-config", settings]
    produce += ["--throughput=500", "--repeating-keys=100"]
    consume = [*install.java(), "org.apache.kafka.tools.VerifiableConsumer", *target, *GROUP_OPTIONS[protocol]]
    consume += ["--group-id", group, "--verbose"]

    with contextlib.ExitStack() as stack:
        producer = stack.enter_context(running(produce))
        first = stack.enter_context(running(consume))
        wait_for_balance([first])
        second = stack.enter_context(running(consume))
        wait_for_balance([first, second])
        assert cluster.admin.describe_group(group).type == ("consumer" if protocol == "kip-848" else "classic")
        wait_for_more_acks(producer)
        if fault == "kill":
            kill_leader(cluster, topic)
            wait_for_more_acks(producer)
        first.stop()
        wait_for_balance([second])
        producer.stop()
        ends = cluster.end_offsets(topic)
        wait_until(lambda: cluster.committed_offsets(group) == ends, TIMEOUT_S, "the commits of the last records")
        second.stop()

        [totals] = events(producer, "tool_data")
        errors = events(producer, "producer_send_error")
        acknowledged = records(producer, "producer_send_success")
        consumed = [records(consumer, "record_data") for consumer in (first, second)]
        commits = [event for consumer in (first, second) for event in events(consumer, "offsets_committed")]

    stored = [(record.partition, record.offset, record.value.decode()) for record in cluster.read(topic)]
    assert errors == []
    assert sorted(acknowledged) == stored
    assert len(stored) == totals["acked"]
    for partition in range(PARTITIONS):
        values = [int(value) for one, _, value in stored if one == partition]
        assert values == sorted(set(values))
    assert all(consumed)
    assert sorted({*consumed[0], *consumed[1]}) == stored
    # A record is delivered again only if its commit failed, which a rebalance or a failover can cause.
    if all(commit["success"] for commit in commits):
        assert len(consumed[0]) + len(consumed[1]) == len(stored)
