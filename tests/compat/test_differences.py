"""Sends the same raw requests to Apache Kafka and to rayqueue, and compares the responses."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from rayqueue.common.protocol.kafka import apis
from rayqueue.testing import InProcessCluster
from tests.compat.apache_kafka import SETTINGS, Address, running_kafka, wait_for_coordinators
from tests.compat.peer import Peer
from tests.compat.probes import PROBES

pytestmark = pytest.mark.compat

ACCEPTED = "rayqueue serves a request that Kafka rejects."
EMPTY_GROUP = "A group without members and offsets is removed immediately, and its former members can rejoin."
ID_LENGTH = "A group id has at most 249 characters."
SEQUENCE_GAP = "A batch that leaves a gap in the sequence numbers first gets a retriable error."
# The probes whose responses differ. `docs/reference/kafka-protocol.md` describes each reason.
DIFFERENCES = {
    "produce: base offset": ACCEPTED,
    "produce: first sequence is not 0": SEQUENCE_GAP,
    "produce: sequence gap": SEQUENCE_GAP,
    "produce: new epoch": SEQUENCE_GAP,
    "fetch: diverged log": "Only Kafka's followers send the last fetched epoch, so it is ignored.",
    "log: largest timestamp in an old version": ACCEPTED,
    "log: offsets of a repeated partition": ACCEPTED,
    "offsets: long group id": ID_LENGTH,
    "offsets: generation in a missing group": EMPTY_GROUP,
    "offsets: group after its last offset": EMPTY_GROUP,
    "offsets: fetch by an unknown member": ACCEPTED,
    "classic groups: long group id": ID_LENGTH,
    "classic groups: short session timeout": ACCEPTED,
    "consumer groups: join with a rack": "The racks of consumers are ignored.",
    "consumer groups: empty member id": ACCEPTED,
    "consumer groups: no rebalance timeout": ACCEPTED,
    "consumer groups: missing group": EMPTY_GROUP,
    "consumer groups: unknown member leaves": ACCEPTED,
    "consumer groups: dynamic member leaves temporarily": ACCEPTED,
    "consumer groups: classic member joins": "A group has one protocol at a time.",
    "consumer groups: describe as a classic group": ACCEPTED,
    "transactions: timeout and abort in version 1": ACCEPTED,
    "transactions: long id": "A transactional id has at most 255 characters.",
    "transactions: timestamps": "A search by time does not find markers.",
    "transactions: operator aborts an old epoch": "WriteTxnMarkers needs an open transaction.",
    "transactions: operator commits": "WriteTxnMarkers cannot commit.",
    "topics: colliding names": ACCEPTED,
    "settings: max.message.bytes=2147483647": "The value is lowered to socket.request.max.bytes.",
    "settings: min.insync.replicas=2": "min.insync.replicas cannot exceed the replication factor.",
    "settings: default of flush.messages": "A write is flushed before it is acknowledged.",
    "settings: default of max.message.bytes": "The limit does not include Kafka's 12 bytes of framing.",
    "settings: default of min.insync.replicas": "The default depends on the replication factor.",
    "settings: default of retention.ms": "A record stays until the user sets a retention.",
    "settings: unknown operation": "Kafka reports an internal error, and rayqueue an invalid request.",
    "settings: replication throttle": "Replication quotas are missing.",
}


@pytest.fixture(scope="module")
def kafka(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Address]:
    with running_kafka(tmp_path_factory.mktemp("kafka")) as address:
        yield address


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Address]:
    """The only Kafka node of a rayqueue cluster."""
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=SETTINGS) as cluster:
        host, port = cluster.bootstrap_servers.split(":")
        with closing(Peer(host, int(port), "")) as peer:
            (found,) = peer.call(apis.METADATA, topics=[])["brokers"]
        yield wait_for_coordinators((found["host"], found["port"]))


@pytest.mark.parametrize("probe", PROBES)
def test_responses_match_kafka_unless_the_difference_is_known(kafka: Address, node: Address, probe: str) -> None:
    name = f"probe{uuid.uuid4().hex[:10]}"

    def run(address: Address) -> list[Any]:
        with closing(Peer(*address, name)) as peer:
            PROBES[probe](peer)
            return peer.responses

    expected, actual = run(kafka), run(node)
    assert expected
    if probe in DIFFERENCES:
        assert actual != expected, "The difference is gone. Remove it from DIFFERENCES and from the documentation."
    else:
        assert actual == expected


def test_every_known_difference_names_a_probe() -> None:
    assert DIFFERENCES.keys() <= PROBES.keys()
