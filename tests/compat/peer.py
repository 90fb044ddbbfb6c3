"""Sends the requests of a probe to one server, and records the parts of the responses that clients depend on."""

from __future__ import annotations

import re
import time
from typing import Any

from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import NO_TOPIC_ID, KafkaApi
from rayqueue.common.protocol.kafka.codec import Message
from rayqueue.testing import wait_until
from tests.server.kafka.support import RawKafkaConnection, build_batch, parse_records
from tests.support.env import TIMEOUT

CLOSED = "The server closed the connection."
TIME_MS = int(time.time() * 1000)
# A consumer's subscription in version 0 has a list of topics, and then no user data.
_SUBSCRIPTION_START, _NO_USER_DATA = b"\0\0\0\0\0\1", b"\xff\xff\xff\xff"
# These fields describe the server itself, or are only for people.
_IGNORED_FIELDS = frozenset(
    {"error_message", "batch_index_error_message", "documentation", "throttle_time", "heartbeat_interval"}
    | {"cluster_id", "host", "port", "rack", "client_host", "log_dir", "partition_size"}
)
# Clients do not use these fields of an entry that has an error.
_DETAILS_OF_ERRORS = frozenset({"high_watermark", "last_stable_offset", "log_start_offset"})
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class Peer:
    """A connection to a server with the single node 0, for one probe.

    Attributes:
        name: The name of the probe's topic and of its group. It is the same on both servers.
        responses: The comparable form of each response that `ask` has received.
        topic_id: The id of the topic, after `create`.
    """

    def __init__(self, host: str, port: int, name: str) -> None:
        self.name = name
        self.responses: list[Any] = []
        self.topic_id = NO_TOPIC_ID
        self._address = host, port
        self._connection = RawKafkaConnection(host, port)

    def close(self) -> None:
        self._connection.close()

    def call(self, api: KafkaApi, version: int | None = None, **body: Any) -> Message:
        """Sends a request that only prepares the probe."""
        return self._connection.call(api, body, version)

    def ask(self, api: KafkaApi, version: int | None = None, *, omit: tuple[str, ...] = (), **body: Any) -> Any:
        """Sends a request, and records its response without the fields in `omit`."""
        response: Any
        try:
            response = self.call(api, version, **body)
        except ConnectionError:
            self.close()
            response, self._connection = CLOSED, RawKafkaConnection(*self._address)
        self.record(api, response, omit)
        return response

    def record(self, api: KafkaApi, response: Any, omit: tuple[str, ...] = ()) -> None:
        self.responses.append({api.name: _comparable(response, _IGNORED_FIELDS.union(omit))})

    # Topics

    def create(self, partitions: int = 1, **settings: Any) -> Peer:
        """Creates the probe's topic, and waits until it is served. Settings have underscores in place of dots."""
        configs = [{"name": name.replace("_", "."), "value": str(value)} for name, value in settings.items()]
        topic = {"name": self.name, "num_partitions": partitions, "replication_factor": 1, "configs": configs}
        (result,) = self.call(apis.CREATE_TOPICS, topics=[topic], timeout=30_000)["topics"]
        assert not result["error_code"], result
        self.topic_id = result["topic_id"]
        queries = [{"partition_index": number, "timestamp": -1} for number in range(partitions)]

        def is_served() -> bool:
            response = self.call(apis.LIST_OFFSETS, replica_id=-1, topics=[{"name": self.name, "partitions": queries}])
            return not any(one["error_code"] for one in response["topics"][0]["partitions"])

        wait_until(is_served, TIMEOUT, f"the leaders of {self.name}")
        return self

    def fill(self) -> Peer:
        """Creates the topic with the offsets 0 to 2, which have ascending timestamps and separate batches."""
        self.create()
        for number in range(3):
            self.produce(build_batch([b"x"], timestamp=TIME_MS + 10 * number))
        return self

    def produce(self, batch: bytes | None, version: int = 12, partition: int = 0, **body: Any) -> Peer:
        topic = {"name": self.name, "partition_data": [{"index": partition, "records": batch}]}
        self.ask(apis.PRODUCE, version, **{"acks": -1, "timeout": 30_000, "topic_data": [topic], **body})
        return self

    def fetch(self, offset: int = 0, version: int = 12, entry: Message | None = None, **body: Any) -> Peer:
        partition = {"partition": 0, "fetch_offset": offset, "partition_max_bytes": 1 << 20, **(entry or {})}
        self.ask(apis.FETCH, version, **{"topics": [{"topic": self.name, "partitions": [partition]}], **body})
        return self

    def list_offsets(self, *timestamps: int, version: int | None = None, **entry: Any) -> Peer:
        for timestamp in timestamps:
            partitions = [{"partition_index": 0, "timestamp": timestamp, **entry}]
            self.ask(apis.LIST_OFFSETS, version, replica_id=-1, topics=[{"name": self.name, "partitions": partitions}])
        return self

    def delete_records(self, offset: int, partition: int = 0) -> Peer:
        topics = [{"name": self.name, "partitions": [{"partition_index": partition, "offset": offset}]}]
        self.ask(apis.DELETE_RECORDS, topics=topics, timeout=30_000)
        return self

    def create_topic(self, configs: dict[str, str | None] | None = None, **fields: Any) -> Peer:
        """Asks for a topic, and records the values that it has for the given settings, regardless of their spelling."""
        entries = [{"name": name, "value": value} for name, value in (configs or {}).items()]
        topic = {"name": self.name, "num_partitions": 1, "replication_factor": 1, "configs": entries, **fields}
        response = self.ask(apis.CREATE_TOPICS, topics=[topic], timeout=30_000, omit=("configs",))
        described = response["topics"][0]["configs"] or ()
        values = {one["name"]: one["value"] for one in described if one["name"] in (configs or ())}
        self.responses.append({name: sorted(set(value.strip().lower().split(","))) for name, value in values.items()})
        return self

    def alter(self, name: str, operation: int, value: str | None, **resource: Any) -> Peer:
        configs = [{"name": name, "config_operation": operation, "value": value}]
        resource = {"resource_type": 2, "resource_name": self.name, "configs": configs, **resource}
        self.ask(apis.INCREMENTAL_ALTER_CONFIGS, resources=[resource])
        return self

    # Groups

    def commit(self, offset: int = 1, version: int | None = None, entry: Message | None = None, **body: Any) -> Peer:
        partition = {"partition_index": 0, "committed_offset": offset, "committed_metadata": "", **(entry or {})}
        topics = [{"name": self.name, "partitions": [partition]}]
        self.ask(apis.OFFSET_COMMIT, version, **{"group_id": self.name, "topics": topics, **body})
        return self

    def committed(self, version: int = 9, **fields: Any) -> Peer:
        group = {"group_id": self.name, "topics": [{"name": self.name, "partition_indexes": [0]}], **fields}
        self.ask(apis.OFFSET_FETCH, version, groups=[group], **group)
        return self

    def join(self, version: int = 3, **body: Any) -> Message:
        """Sends JoinGroup. The default version is the last one in which a new member needs only one request."""
        subscription = _SUBSCRIPTION_START + len(self.name).to_bytes(2) + self.name.encode() + _NO_USER_DATA
        defaults = {
            "group_id": self.name,
            "session_timeout": 30_000,
            "rebalance_timeout": 30_000,
            "protocol_type": "consumer",
            "protocols": [{"name": "range", "metadata": subscription}],
        }
        return self.ask(apis.JOIN_GROUP, version, **defaults | body)

    def stable_member(self, version: int = 3, **body: Any) -> Message:
        """Forms a classic group with one member, and returns the fields that identify the member in a request."""
        joined = self.join(version, **body)
        member = {"group_id": self.name, "member_id": joined["member_id"], "generation_id": joined["generation_id"]}
        self.ask(apis.SYNC_GROUP, 3, **member, assignments=[{"member_id": joined["member_id"], "assignment": b"a"}])
        return member

    def heartbeat(self, *, omit: tuple[str, ...] = ("assignment", "member_epoch"), **body: Any) -> Message:
        """Sends ConsumerGroupHeartbeat, by default to join. Kafka computes epochs and assignments asynchronously."""
        defaults = {
            "group_id": self.name,
            "member_id": "member",
            "rebalance_timeout": 30_000,
            "subscribed_topic_names": [self.name],
            "topic_partitions": [],
        }
        return self.ask(apis.CONSUMER_GROUP_HEARTBEAT, omit=omit, **defaults | body)


def _comparable(value: Any, ignored: frozenset[str], field: str = "") -> Any:
    """Replaces the values that differ between any two servers, and sorts the lists whose order has no meaning."""
    if field == "records":
        return [(one.offset, one.timestamp, one.key, one.value, one.headers) for one in parse_records(value or b"")]
    if field == "topic_id":
        return value != NO_TOPIC_ID
    if field in ("producer_id", "log_append_time"):
        return min(value, 0)
    if field == "aborted_transactions":
        return value or []
    if isinstance(value, dict):
        if value.get("error_code"):
            ignored |= _DETAILS_OF_ERRORS
        return {name: _comparable(one, ignored, name) for name, one in value.items() if name not in ignored}
    if isinstance(value, list):
        return sorted((_comparable(one, ignored) for one in value), key=repr)
    if isinstance(value, memoryview):
        return bytes(value)
    return _UUID.sub("uuid", value) if isinstance(value, str) else value
