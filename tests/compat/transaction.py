"""The requests of a transactional producer, for the probes that compare rayqueue with Kafka."""

from __future__ import annotations

from collections import Counter
from typing import Any

from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.codec import Message
from rayqueue.errors import ConcurrentTransactions
from rayqueue.testing import wait_until
from tests.compat.peer import TIME_MS, Peer
from tests.server.kafka.support import build_batch, fetch_request
from tests.support.env import TIMEOUT

READ_COMMITTED = 1
# The request versions with which the Java client speaks each version of the transaction protocol.
VERSIONS = {
    1: {apis.PRODUCE: 11, apis.END_TXN: 4, apis.TXN_OFFSET_COMMIT: 4},
    2: {apis.PRODUCE: 12, apis.END_TXN: 5, apis.TXN_OFFSET_COMMIT: 5},
}


class Transaction:
    """A producer whose transactional id is the name of the probe. Each method records its responses in `peer`.

    Args:
        peer: The connection.
        protocol: The version of the transaction protocol.
    """

    def __init__(self, peer: Peer, protocol: int) -> None:
        self.peer = peer
        self._protocol = protocol
        self._producer = {"producer_id": 1 << 40, "producer_epoch": 0}
        self._sequences: Counter[int] = Counter()

    def _ask(self, api: apis.KafkaApi, version: int | None, **body: Any) -> Message:
        version = VERSIONS[self._protocol].get(api) if version is None else version
        return self.peer.ask(api, version, **{"transactional_id": self.peer.name, **self._producer, **body})

    def _adopt(self, response: Message) -> None:
        if not response["error_code"] and "producer_epoch" in response:
            self._producer = {name: response[name] for name in self._producer}
            self._sequences.clear()

    def _initialize(self, version: int | None = None, **body: Any) -> Message:
        """Sends InitProducerId until the previous transaction has ended, which Kafka does not wait for."""
        body = {"transactional_id": self.peer.name, "transaction_timeout": 60_000, **body}

        def attempt() -> Message | None:
            response = self.peer.call(apis.INIT_PRODUCER_ID, version, **body)
            return None if response["error_code"] == ConcurrentTransactions.code else response

        return wait_until(attempt, TIMEOUT, "the end of the previous transaction")

    def _state(self) -> str:
        response = self.peer.call(apis.DESCRIBE_TRANSACTIONS, transactional_ids=[self.peer.name])
        return response["transaction_states"][0]["transaction_state"]

    # The producer

    def init(self, version: int | None = None, resumes: bool = False, **body: Any) -> Transaction:
        response = self._initialize(version, **(self._producer if resumes else {}), **body)
        self.peer.record(apis.INIT_PRODUCER_ID, response, omit=("producer_epoch",))
        self._adopt(response)
        return self

    def fence(self) -> Transaction:
        """Initializes another producer with the same transactional id."""
        assert not self._initialize()["error_code"]
        return self

    def impersonate(self) -> Transaction:
        """Continues with a producer id that does not belong to the transactional id."""
        self._producer["producer_id"] += 1 << 40
        return self

    def add(self, *partitions: int, version: int | None = None, topic: str = "") -> Transaction:
        if self._protocol == 1:
            topics = [{"name": topic or self.peer.name, "partitions": partitions or [0]}]
            fields = {"transactional_id": self.peer.name, "topics": topics, **self._producer}
            self._ask(apis.ADD_PARTITIONS_TO_TXN, version, **{f"v3_and_below_{name}": fields[name] for name in fields})
        return self

    def write(
        self,
        partition: int = 0,
        sequence: int | None = None,
        version: int | None = None,
        transactional: bool = True,
        **body: Any,
    ) -> Transaction:
        producer_id, epoch = self._producer.values()
        producer = producer_id, epoch, self._sequences[partition] if sequence is None else sequence
        batch = build_batch([b"x"], timestamp=TIME_MS, producer=producer, transactional=transactional)
        topics = [{"name": self.peer.name, "partition_data": [{"index": partition, "records": batch}]}]
        omit = ("log_append_time",)
        response = self._ask(apis.PRODUCE, version, acks=-1, timeout=30_000, topic_data=topics, omit=omit, **body)
        if sequence is None and not response["responses"][0]["partition_responses"][0]["error_code"]:
            self._sequences[partition] += 1
        return self

    def add_group(self, version: int | None = None) -> Transaction:
        if self._protocol == 1:
            self._ask(apis.ADD_OFFSETS_TO_TXN, version, group_id=self.peer.name)
        return self

    def commit_offset(self, version: int | None = None, partition: int = 0, **body: Any) -> Transaction:
        entry = {"partition_index": partition, "committed_offset": 1, "committed_metadata": ""}
        topics = [{"name": self.peer.name, "partitions": [entry]}]
        self._ask(apis.TXN_OFFSET_COMMIT, version, **{"group_id": self.peer.name, "topics": topics, **body})
        return self

    def end(self, is_commit: bool, version: int | None = None, keeps_epoch: bool = False) -> Transaction:
        """Ends the transaction, and waits for its markers. With `keeps_epoch`, the producer misses the response."""
        response = self._ask(apis.END_TXN, version, committed=is_commit)
        if not keeps_epoch:
            self._adopt(response)
        wait_until(lambda: not self._state().startswith("Prepare"), TIMEOUT, "the markers")
        return self

    def expire(self) -> Transaction:
        wait_until(lambda: self._state() == "CompleteAbort", TIMEOUT, "the timeout of the transaction")
        return self

    # Consumers

    def read(self) -> Transaction:
        """Records the offsets at both isolation levels, and the records that `read_uncommitted` returns."""
        self.peer.fetch().fetch(isolation_level=READ_COMMITTED, omit=("records", "aborted_transactions"))
        return self.search(-1)

    def search(self, *timestamps: int) -> Transaction:
        for level in (0, READ_COMMITTED):
            for timestamp in timestamps or (TIME_MS, TIME_MS + 1):
                topics = [{"name": self.peer.name, "partitions": [{"partition_index": 0, "timestamp": timestamp}]}]
                self.peer.ask(apis.LIST_OFFSETS, replica_id=-1, isolation_level=level, topics=topics)
        return self

    def offsets(self) -> Transaction:
        for require_stable in (False, True):
            self.peer.committed(require_stable=require_stable).committed(require_stable=require_stable, topics=None)
        return self

    # Operators

    def describe(self) -> Transaction:
        self.peer.ask(apis.DESCRIBE_TRANSACTIONS, transactional_ids=[self.peer.name], omit=("transaction_start_time",))
        return self

    def list(self, **filters: Any) -> Transaction:
        self.peer.ask(apis.LIST_TRANSACTIONS, producer_id_filters=[self._producer["producer_id"]], **filters)
        return self

    def producers(self, partition: int = 0) -> Transaction:
        self.peer.ask(apis.DESCRIBE_PRODUCERS, topics=[{"name": self.peer.name, "partition_indexes": [partition]}])
        return self

    def write_marker(self, is_commit: bool) -> Transaction:
        topics = [{"name": self.peer.name, "partition_indexes": [0]}]
        marker = {**self._producer, "transaction_result": is_commit, "topics": topics}
        self.peer.ask(apis.WRITE_TXN_MARKERS, 1, markers=[marker])
        return self

    def await_markers(self) -> Transaction:
        def is_stable() -> bool:
            entry = self.peer.call(apis.FETCH, 12, **fetch_request(self.peer.name, 0))["responses"][0]["partitions"][0]
            return entry["last_stable_offset"] == entry["high_watermark"]

        wait_until(is_stable, TIMEOUT, "the markers")
        return self
