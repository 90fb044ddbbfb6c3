"""Runs Apache Kafka, for the tests that compare rayqueue with it or copy topics from it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path

from benchmarks.systems.kafka_cluster import local_kafka
from rayqueue.common.protocol.kafka import apis
from rayqueue.testing import wait_until
from tests.compat import install
from tests.compat.peer import Peer
from tests.support.env import TIMEOUT

Address = tuple[str, int]

SETTINGS = {
    "auto.create.topics.enable": "false",
    "group.initial.rebalance.delay.ms": 0,
    "offsets.topic.num.partitions": 1,
}


def wait_for_coordinators(address: Address) -> Address:
    """Waits until a server can manage groups and transactions and allocate producer ids, and returns its address."""
    with closing(Peer(*address, "")) as peer:

        def is_ready() -> bool:
            responses = [
                peer.call(apis.FIND_COORDINATOR, 0, key="a"),
                peer.call(apis.OFFSET_FETCH, 7, group_id="a", topics=None),
                peer.call(apis.INIT_PRODUCER_ID, transactional_id=None),
                peer.call(apis.FIND_COORDINATOR, 1, key="a", key_type=1),
                peer.call(apis.INIT_PRODUCER_ID, transactional_id="a", transaction_timeout=1000),
            ]
            return not any(response["error_code"] for response in responses)

        wait_until(is_ready, TIMEOUT, "the coordinators")
    return address


@contextmanager
def running_kafka(directory: Path, further_settings: Mapping[str, object] | None = None) -> Iterator[Address]:
    """Runs one broker with `SETTINGS`, and yields its address when its coordinators are ready."""
    install.java()
    settings = {**SETTINGS, **(further_settings or {}), "offsets.topic.replication.factor": 1}
    settings |= {f"transaction.state.log.{name}": 1 for name in ("num.partitions", "replication.factor", "min.isr")}
    settings["transaction.abort.timed.out.transaction.cleanup.interval.ms"] = 100
    with local_kafka(directory / "broker", install.CACHE_DIR, settings) as port:
        yield wait_for_coordinators(("127.0.0.1", port))
