"""Edge cases of every API. Each probe sends a few requests, and Kafka and rayqueue must give the same responses."""

from __future__ import annotations

import gzip
import random
import struct
from collections.abc import Callable
from typing import Any

from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.codec import Message
from tests.compat.peer import TIME_MS, Peer
from tests.compat.transaction import Transaction
from tests.server.kafka.support import build_batch, replace_payload, timed_batch

Probe = Callable[[Peer], Any]

UNKNOWN_ID = b"\7" * 16
HOUR_MS = 3_600_000
TOPIC, BROKER = 2, 4
SET, DELETE, APPEND, SUBTRACT = range(4)
BATCH = build_batch([b"x"], timestamp=TIME_MS)
NOISE = random.Random(0).randbytes(2000)


def gzipped(value: bytes) -> bytes:
    batch = build_batch([value])
    return replace_payload(batch, gzip.compress(batch[61:]), attributes=1)


def sequences(peer: Peer, *batches: tuple[int, int]) -> None:
    """Sends one idempotent batch for each pair of a producer epoch and a sequence number."""
    producer_id = peer.create().call(apis.INIT_PRODUCER_ID, transactional_id=None)["producer_id"]
    for epoch, sequence in batches:
        peer.produce(
            build_batch([b"x"], timestamp=TIME_MS, producer=(producer_id, epoch, sequence)), omit=("log_append_time",)
        )


def metadata(peer: Peer, *topics: Message, version: int = 12, **body: Any) -> None:
    peer.ask(apis.METADATA, version, topics=list(topics), **body)


METADATA: dict[str, Probe] = {
    "existing topic": lambda p: [metadata(p.create(2), {"name": p.name}), metadata(p, {"name": p.name}, version=0)],
    "missing topic": lambda p: metadata(p, {"name": p.name}),
    "illegal names": lambda p: metadata(p, {"name": "a b"}, {"name": "."}, {"name": "x" * 250}),
    "illegal name without creation": lambda p: metadata(p, {"name": "a b"}, allow_auto_topic_creation=False),
    "empty name": lambda p: metadata(p, {"name": ""}, version=9),
    "no topics": metadata,
    "repeated topic": lambda p: metadata(p.create(), {"name": p.name}, {"name": p.name}),
    "topic id": lambda p: metadata(p.create(), {"name": None, "topic_id": p.topic_id}),
    "topic id with an empty name": lambda p: metadata(p.create(), {"name": "", "topic_id": p.topic_id}),
    "unknown topic id": lambda p: metadata(p, {"name": None, "topic_id": UNKNOWN_ID}),
    "authorized operations": lambda p: metadata(
        p.create(),
        {"name": p.name},
        version=10,
        include_topic_authorized_operations=True,
        include_cluster_authorized_operations=True,
    ),
    "cluster": lambda p: p.ask(apis.DESCRIBE_CLUSTER),
    "cluster operations": lambda p: p.ask(apis.DESCRIBE_CLUSTER, include_cluster_authorized_operations=True),
    "controller endpoints": lambda p: p.ask(apis.DESCRIBE_CLUSTER, endpoint_type=2),
    "unknown endpoints": lambda p: p.ask(apis.DESCRIBE_CLUSTER, endpoint_type=9),
    "coordinators": lambda p: p.ask(apis.FIND_COORDINATOR, coordinator_keys=["a", "a", "", "x" * 300]),
    "no coordinator keys": lambda p: p.ask(apis.FIND_COORDINATOR),
    "coordinator in version 0": lambda p: p.ask(apis.FIND_COORDINATOR, 0, key="a"),
    "unknown key type": lambda p: p.ask(apis.FIND_COORDINATOR, key_type=9, coordinator_keys=["a"]),
    "producer id": lambda p: p.ask(apis.INIT_PRODUCER_ID, transactional_id=None),
    "next producer id": lambda p: p.ask(apis.INIT_PRODUCER_ID, transactional_id=None, producer_id=5, producer_epoch=3),
    "empty transactional id": lambda p: p.ask(apis.INIT_PRODUCER_ID, transactional_id=""),
}

PRODUCE: dict[str, Probe] = {
    "oldest version": lambda p: p.create().produce(BATCH, 3).fetch(),
    "missing topic": lambda p: p.produce(BATCH),
    "missing partition": lambda p: p.create().produce(BATCH, partition=1).produce(BATCH, partition=-1),
    "unknown topic id": lambda p: p.produce(
        None, 13, topic_data=[{"topic_id": UNKNOWN_ID, "partition_data": [{"records": BATCH}]}]
    ),
    "internal topic": lambda p: p.produce(
        None, topic_data=[{"name": "__consumer_offsets", "partition_data": [{"records": BATCH}]}]
    ),
    "invalid acks": lambda p: p.create().produce(BATCH, acks=2),
    "no timeout": lambda p: p.create().produce(BATCH, timeout=0).produce(BATCH, timeout=-1),
    "no topics": lambda p: p.produce(None, topic_data=[]),
    "empty records": lambda p: p.create().produce(b""),
    "truncated batch": lambda p: p.create().produce(BATCH[:-1]).produce(BATCH[:10]),
    "two batches": lambda p: p.create().produce(BATCH + BATCH),
    "wrong CRC": lambda p: p.create().produce(BATCH[:-1] + b"\1"),
    "base offset": lambda p: p.create().produce(struct.pack(">q", 5) + BATCH[8:]).fetch(),
    "control batch": lambda p: p.create().produce(replace_payload(BATCH, attributes=1 << 5)),
    "append time flag": lambda p: p.create().produce(replace_payload(BATCH, attributes=1 << 3)),
    "malformed record": lambda p: p.create().produce(replace_payload(BATCH, b"\x7e\0\0")),
    "null and empty fields": lambda p: (
        p.create().produce(build_batch([None, b""], key=b"", headers=[("", None), ("", b"")])).fetch()
    ),
    "large record": lambda p: p.create(max_message_bytes=1000).produce(build_batch([bytes(2000)])),
    "large record that compresses well": lambda p: p.create(max_message_bytes=1000).produce(gzipped(bytes(2000))),
    "large record that does not compress": lambda p: p.create(max_message_bytes=1000).produce(gzipped(NOISE)),
    "several invalid timestamps": lambda p: p.create().produce(timed_batch(2**62, TIME_MS, TIME_MS + 9 * HOUR_MS)),
    "record at the default limit": lambda p: p.create().produce(build_batch([bytes(1_048_500)])),
    "compaction without a key": lambda p: p.create(cleanup_policy="compact").produce(BATCH),
    "future timestamp": lambda p: p.create().produce(timed_batch(TIME_MS, TIME_MS + 9 * HOUR_MS)),
    "largest timestamp": lambda p: p.create().produce(timed_batch(2**63 - 1)),
    "old timestamp": lambda p: p.create(message_timestamp_before_max_ms=HOUR_MS).produce(timed_batch(5)).produce(BATCH),
    "timestamps before 1970": lambda p: p.create().produce(timed_batch(-5, -(10**12), 7)).fetch().list_offsets(0, -3),
    "append time": lambda p: p.create(message_timestamp_type="LogAppendTime").produce(timed_batch(-5, 2**62)),
    "duplicate": lambda p: sequences(p, (0, 0), (0, 1), (0, 0), (0, 1)),
    "old duplicate": lambda p: sequences(p, *((0, number) for number in range(7)), (0, 0)),
    "sequence gap": lambda p: sequences(p, (0, 0), (0, 2)),
    "first sequence is not 0": lambda p: sequences(p, (0, 5)),
    "new epoch": lambda p: sequences(p, (0, 0), (1, 1), (1, 0), (0, 1)),
    "negative sequence": lambda p: sequences(p, (0, -1)),
}


def epoch_end(peer: Peer, epoch: int, **entry: Any) -> Peer:
    topics = [{"topic": peer.name, "partitions": [{"partition": 0, "leader_epoch": epoch, **entry}]}]
    peer.ask(apis.OFFSET_FOR_LEADER_EPOCH, replica_id=-1, topics=topics)
    return peer


FETCH: dict[str, Probe] = {
    "offsets": lambda p: p.fill().fetch(0).fetch(2).fetch(3).fetch(0, 4),
    "out of range": lambda p: p.fill().fetch(4).fetch(-1).delete_records(2).fetch(1),
    "missing topic": lambda p: p.fetch(),
    "missing partition": lambda p: p.create().fetch(entry={"partition": 1}),
    "unknown topic id": lambda p: p.fetch(0, 17, topics=[{"topic_id": UNKNOWN_ID, "partitions": [{}]}]),
    "no topics": lambda p: p.fetch(topics=[]),
    "topic without partitions": lambda p: p.create().fetch(topics=[{"topic": p.name, "partitions": []}]),
    "small limits": lambda p: p.fill().fetch(max_bytes=1).fetch(entry={"partition_max_bytes": 1}),
    "zero limits": lambda p: p.fill().fetch(max_bytes=0).fetch(entry={"partition_max_bytes": 0}),
    "negative wait": lambda p: p.fill().fetch(3, max_wait=-1, min_bytes=1),
    "read committed": lambda p: p.fill().fetch(isolation_level=1),
    "leader epochs": lambda p: (
        p.fill().fetch(entry={"current_leader_epoch": 0}).fetch(entry={"current_leader_epoch": 1})
    ),
    "last fetched epoch": lambda p: p.fill().fetch(2, entry={"last_fetched_epoch": 0}),
    "diverged log": lambda p: p.fill().fetch(5, entry={"last_fetched_epoch": 0}),
    "no session": lambda p: p.fill().fetch(session_id=-1, session_epoch=-1).fetch(session_id=7, session_epoch=-1),
    "new session": lambda p: p.fill().fetch(session_id=7, session_epoch=0, omit=("session_id",)),
    "unknown session": lambda p: p.fill().fetch(session_id=7, session_epoch=1).fetch(session_id=0, session_epoch=1),
    "rack": lambda p: p.fill().fetch(rack_id="elsewhere"),
}

LOG: dict[str, Probe] = {
    "offsets of an empty log": lambda p: p.create().list_offsets(-1, -2, -3, 0),
    "offsets": lambda p: p.fill().list_offsets(-1, -2, -3, 0, TIME_MS + 1, TIME_MS + 20, TIME_MS + 21),
    "offsets in version 1": lambda p: p.fill().list_offsets(-1, -2, 0, version=1),
    "largest timestamp in an old version": lambda p: p.fill().list_offsets(-3, version=6),
    "unknown special timestamps": lambda p: p.fill().list_offsets(-4, -5, -1000),
    "offsets of a missing topic": lambda p: p.list_offsets(-1),
    "offsets with a future epoch": lambda p: p.fill().list_offsets(-1, current_leader_epoch=3),
    "offsets of a repeated partition": lambda p: p.fill().ask(
        apis.LIST_OFFSETS,
        replica_id=-1,
        topics=[{"name": p.name, "partitions": [{"timestamp": -1}, {"timestamp": -2}]}],
    ),
    "offsets after a deletion": lambda p: p.fill().delete_records(2).list_offsets(-2, -3, 0),
    "offsets after deleting everything": lambda p: p.fill().delete_records(-1).list_offsets(-1, -2, 0),
    "equal timestamps": lambda p: p.create().produce(timed_batch(5, 9, 9, 7)).list_offsets(-3, 6, 9),
    "epochs": lambda p: epoch_end(epoch_end(epoch_end(p.fill(), 0), 1), -1),
    "epoch of an empty log": lambda p: epoch_end(p.create(), 0),
    "epoch of a missing topic": lambda p: epoch_end(p, 0),
    "deletion out of range": lambda p: p.fill().delete_records(4).delete_records(-2),
    "repeated deletion": lambda p: p.fill().delete_records(2).delete_records(1).delete_records(0),
    "deletion in a missing partition": lambda p: p.delete_records(0).create().delete_records(0, partition=1),
    "deletion in a compacted topic": lambda p: p.create(cleanup_policy="compact").delete_records(0),
    "deletion in an internal topic": lambda p: p.ask(
        apis.DELETE_RECORDS, topics=[{"name": "__consumer_offsets", "partitions": [{"offset": 0}]}]
    ),
    "log directories": lambda p: p.create().ask(
        apis.DESCRIBE_LOG_DIRS, topics=[{"topic": p.name, "partitions": [0, 1]}]
    ),
}


def as_member(member: Message, **changes: Any) -> Message:
    return {"member_id": member["member_id"], "generation_id_or_member_epoch": member["generation_id"], **changes}


def delete_offset(peer: Peer, partition: int = 0, **body: Any) -> Peer:
    topics = [{"name": peer.name, "partitions": [{"partition_index": partition}]}]
    peer.ask(apis.OFFSET_DELETE, **{"group_id": peer.name, "topics": topics, **body})
    return peer


OFFSETS: dict[str, Probe] = {
    "commit": lambda p: p.create().commit(entry={"committed_leader_epoch": 4}).committed().committed(1).committed(5),
    "negative": lambda p: p.create().commit(-2).committed().commit(-1).committed(topics=None).commit(-77).committed(),
    "null metadata": lambda p: p.create().commit(entry={"committed_metadata": None}).committed(),
    "large metadata": lambda p: p.create().commit(entry={"committed_metadata": "x" * 4097}).committed(),
    "metadata that is not ASCII": lambda p: p.create().commit(entry={"committed_metadata": "é" * 4096}),
    "retention time": lambda p: p.create().commit(version=2, retention_time=HOUR_MS).committed(),
    "missing topic": lambda p: p.commit().committed(),
    "missing partition": lambda p: p.create().commit(entry={"partition_index": 1}),
    "no topics": lambda p: p.commit(topics=[]).committed(topics=[]).committed(topics=None),
    "empty group id": lambda p: p.create().commit(group_id="").committed(group_id=""),
    "long group id": lambda p: p.create().commit(group_id=p.name * 40).committed(group_id=p.name * 40),
    "generation in a missing group": lambda p: (
        p.create()
        .commit(generation_id_or_member_epoch=1, member_id="a")
        .commit(version=8, generation_id_or_member_epoch=1, member_id="a")
    ),
    "member id without a generation": lambda p: p.create().commit(member_id="a").commit(member_id="a").committed(),
    "generation without a member id": lambda p: p.create().commit().commit(generation_id_or_member_epoch=0),
    "unknown member": lambda p: p.create().commit().commit(generation_id_or_member_epoch=1, member_id="a"),
    "classic member": lambda p: p.commit(**as_member(p.create().stable_member())).committed(),
    "old generation": lambda p: p.commit(**as_member(p.create().stable_member(), generation_id_or_member_epoch=0)),
    "before the assignment": lambda p: p.commit(**as_member(p.create().join())),
    "outside a classic group": lambda p: [p.create().stable_member(), p.commit()],
    "outside a consumer group": lambda p: [p.create().heartbeat(), p.commit()],
    "future member epoch": lambda p: [
        p.create().heartbeat(),
        p.commit(member_id="member", generation_id_or_member_epoch=9),
    ],
    "partition of another member": lambda p: p.commit(
        member_id="b",
        generation_id_or_member_epoch=[p.create().heartbeat(), p.heartbeat(member_id="b")][1]["member_epoch"],
    ),
    "fetch by an unknown member": lambda p: [p.create().heartbeat(), p.committed(member_id="other", member_epoch=1)],
    "delete": lambda p: delete_offset(delete_offset(p.create().commit(), 1)).committed(),
    "group after its last offset": lambda p: describe(delete_offset(p.create().commit())),
    "delete in a missing group": lambda p: delete_offset(delete_offset(p.create()), group_id=""),
    "delete while subscribed": lambda p: [p.create().stable_member(), delete_offset(p)],
    "delete in a Connect group": lambda p: [p.create().stable_member(protocol_type="connect"), delete_offset(p)],
}


def describe(peer: Peer, version: int = 6, **body: Any) -> Peer:
    peer.ask(apis.DESCRIBE_GROUPS, version, **{"groups": [peer.name], **body})
    return peer


def listed(peer: Peer, **body: Any) -> None:
    groups = peer.call(apis.LIST_GROUPS, **body)["groups"]
    peer.responses.append([group for group in groups if group["group_id"] == peer.name])


def leave(peer: Peer, *members: Message, **body: Any) -> Peer:
    peer.ask(apis.LEAVE_GROUP, **{"group_id": peer.name, "members": list(members), **body})
    return peer


def join_twice(peer: Peer) -> None:
    peer.join(9, member_id=peer.join(9)["member_id"])
    describe(peer)


def replace_static_member(peer: Peer) -> None:
    first = peer.stable_member(9, group_instance_id="static")
    peer.join(9, group_instance_id="static")
    peer.ask(apis.HEARTBEAT, **first, group_instance_id="static")
    peer.ask(apis.HEARTBEAT, **first)
    leave(peer, {"member_id": first["member_id"], "group_instance_id": "static"})
    describe(leave(peer, {"group_instance_id": "static"}, {"group_instance_id": "other"}))


CLASSIC_GROUPS: dict[str, Probe] = {
    "member id required": join_twice,
    "oldest version": lambda p: p.join(0),
    "stable group": lambda p: [p.ask(apis.HEARTBEAT, **p.stable_member()), describe(p), listed(p)],
    "static member": replace_static_member,
    "empty group id": lambda p: [p.join(group_id=""), p.join(9, group_id="")],
    "long group id": lambda p: p.join(group_id=p.name * 40),
    "zero session timeout": lambda p: p.join(session_timeout=0),
    "short session timeout": lambda p: p.join(session_timeout=1000),
    "unknown member": lambda p: [p.join(member_id="a"), p.stable_member(), p.join(member_id="a")],
    "no protocols": lambda p: [p.join(protocols=[]), p.join(protocol_type="")],
    "other protocol": lambda p: [p.stable_member(), p.join(protocol_type="connect"), p.join(protocols=[{"name": "x"}])],
    "missing group": lambda p: [
        p.ask(api, 3, group_id=group, member_id="a", members=[{"member_id": "a"}])
        for api in (apis.HEARTBEAT, apis.SYNC_GROUP, apis.LEAVE_GROUP)
        for group in (p.name, "")
    ],
    "wrong generation": lambda p: [
        p.ask(api, 3, **member | {"generation_id": 7})
        for member in [p.stable_member()]
        for api in (apis.HEARTBEAT, apis.SYNC_GROUP)
    ],
    "repeated sync": lambda p: p.ask(
        apis.SYNC_GROUP, **p.stable_member(), protocol_type="consumer", protocol_name="range"
    ),
    "sync with another protocol": lambda p: p.ask(
        apis.SYNC_GROUP, **p.stable_member(), protocol_type="consumer", protocol_name="x"
    ),
    "leave": lambda p: listed(describe(leave(p, p.stable_member(), {"member_id": "other"}))),
    "leave in version 0": lambda p: [p.ask(apis.LEAVE_GROUP, 0, **member) for member in [p.stable_member()] * 2],
    "leave without members": lambda p: [p.stable_member(), leave(p)],
    "describe a missing group": lambda p: describe(describe(p), 5),
    "describe an empty id": lambda p: describe(describe(p, groups=[""]), 5, groups=[""]),
    "describe a group with only offsets": lambda p: listed(describe(p.create().commit())),
    "authorized operations": lambda p: describe(p.create().commit(), include_authorized_operations=True),
    "filters": lambda p: [
        p.stable_member(),
        listed(p, states_filter=["STABLE"], types_filter=["Classic"]),
        listed(p, states_filter=["nonsense"]),
        listed(p, types_filter=["consumer"]),
    ],
    "delete": lambda p: p.create().commit().ask(apis.DELETE_GROUPS, groups_names=[p.name, p.name + "x"]),
    "delete with members": lambda p: [p.stable_member(), p.ask(apis.DELETE_GROUPS, groups_names=[p.name])],
}


def describe_consumers(peer: Peer, *group_ids: str) -> None:
    timing = ("group_state", "group_epoch", "assignment_epoch", "member_epoch", "assignment", "target_assignment")
    peer.ask(apis.CONSUMER_GROUP_DESCRIBE, group_ids=list(group_ids or [peer.name]), omit=timing)


CONSUMER_GROUPS: dict[str, Probe] = {
    "join": lambda p: [p.create().heartbeat(), describe_consumers(p)],
    "join with a rack": lambda p: [p.create().heartbeat(rack_id="a"), describe_consumers(p)],
    "leave": lambda p: [p.heartbeat(), p.heartbeat(member_epoch=-1, omit=()), listed(p)],
    "empty group id": lambda p: p.heartbeat(group_id=""),
    "empty member id": lambda p: p.heartbeat(member_id="", omit=("member_id", "member_epoch", "assignment")),
    "no subscription": lambda p: p.heartbeat(subscribed_topic_names=None),
    "empty subscription": lambda p: p.heartbeat(subscribed_topic_names=[]),
    "illegal topic name": lambda p: p.heartbeat(subscribed_topic_names=["a b"]),
    "no rebalance timeout": lambda p: p.heartbeat(rebalance_timeout=-1),
    "unknown assignor": lambda p: p.heartbeat(server_assignor="x"),
    "invalid regular expression": lambda p: p.heartbeat(subscribed_topic_regex="("),
    "missing group": lambda p: [p.heartbeat(member_epoch=1), p.heartbeat(member_epoch=-1)],
    "unknown member": lambda p: [p.heartbeat(), p.heartbeat(member_id="a", member_epoch=1)],
    "unknown member leaves": lambda p: [p.heartbeat(), p.heartbeat(member_id="a", member_epoch=-1)],
    "future epoch": lambda p: [p.heartbeat(), p.heartbeat(member_epoch=9)],
    "invalid epoch": lambda p: [p.heartbeat(), p.heartbeat(member_epoch=-3)],
    "dynamic member leaves temporarily": lambda p: [p.heartbeat(), p.heartbeat(member_epoch=-2)],
    "instance id in use": lambda p: [p.heartbeat(instance_id="a"), p.heartbeat(instance_id="a", member_id="b")],
    "static member returns": lambda p: [
        p.heartbeat(instance_id="a"),
        p.heartbeat(instance_id="a", member_epoch=-2, omit=()),
        p.heartbeat(instance_id="a", member_id="b"),
    ],
    "classic member joins": lambda p: [p.heartbeat(), p.join(omit=("generation_id",))],
    "describe other groups": lambda p: describe_consumers(p.create().commit(), p.name, p.name + "x"),
    "describe an empty id": lambda p: describe_consumers(p, ""),
    "describe as a classic group": lambda p: [p.heartbeat(), describe(p)],
}


def assigned(peer: Peer, *replicas: list[int], first: int = 0) -> None:
    assignments = [{"partition_index": index, "broker_ids": ids} for index, ids in enumerate(replicas, first)]
    peer.create_topic(num_partitions=-1, replication_factor=-1, assignments=assignments)


def delete_topics(peer: Peer, *topics: Message) -> None:
    peer.ask(apis.DELETE_TOPICS, topics=list(topics), timeout=30_000)


def add_partitions(peer: Peer, count: int, assignments: list[Message] | None = None, times: int = 1) -> Peer:
    topics = [{"name": peer.name, "count": count, "assignments": assignments}] * times
    peer.ask(apis.CREATE_PARTITIONS, topics=topics, timeout=30_000)
    return peer


def describe_partitions(peer: Peer, *names: str, **body: Any) -> None:
    peer.ask(apis.DESCRIBE_TOPIC_PARTITIONS, topics=[{"name": name} for name in names], **body)


def elect(peer: Peer, election_type: int, *partitions: int) -> Peer:
    topics = [{"topic": peer.name, "partitions": list(partitions)}]
    peer.ask(apis.ELECT_LEADERS, election_type=election_type, topic_partitions=topics)
    return peer


def reassign(peer: Peer, *targets: list[int] | None, partition: int = 0) -> Peer:
    for replicas in targets:
        topics = [{"name": peer.name, "partitions": [{"partition_index": partition, "replicas": replicas}]}]
        peer.ask(apis.ALTER_PARTITION_REASSIGNMENTS, topics=topics)
    return peer


TOPICS: dict[str, Probe] = {
    "defaults": lambda p: p.create_topic(num_partitions=-1, replication_factor=-1),
    "existing topic": lambda p: p.create().create_topic(),
    "illegal names": lambda p: [p.create_topic(name=name) for name in ("", ".", "a b", "x" * 250)],
    "name with underscores": lambda p: p.create_topic(name=f"__{p.name}"),
    "colliding names": lambda p: p.create_topic(name=f"{p.name}.a").create_topic(name=f"{p.name}_a"),
    "invalid partitions": lambda p: p.create_topic(num_partitions=0).create_topic(num_partitions=-2),
    "invalid factor": lambda p: [p.create_topic(replication_factor=factor) for factor in (0, -2, 2)],
    "repeated topic": lambda p: p.ask(apis.CREATE_TOPICS, topics=[{"name": p.name}] * 2),
    "validation": lambda p: p.ask(
        apis.CREATE_TOPICS,
        topics=[{"name": p.name, "num_partitions": 2, "replication_factor": 1}],
        validate_only=True,
        omit=("configs", "topic_id"),
    ),
    "assignment": lambda p: assigned(p, [0], [0]),
    "invalid assignments": lambda p: [
        assigned(p, [5]),
        assigned(p, [0, 0]),
        assigned(p, []),
        assigned(p, [0], first=1),
    ],
    "assignment and size": lambda p: p.create_topic(assignments=[{"broker_ids": [0]}]),
    "delete": lambda p: delete_topics(p.create(), {"name": p.name}),
    "delete by id": lambda p: delete_topics(p.create(), {"name": None, "topic_id": p.topic_id}),
    "delete missing topics": lambda p: delete_topics(p, {"name": p.name}, {"name": "a b"}, {"topic_id": UNKNOWN_ID}),
    "delete ambiguous topics": lambda p: delete_topics(p, {"name": None}, {"name": p.name, "topic_id": UNKNOWN_ID}),
    "delete twice": lambda p: delete_topics(p.create(), {"name": p.name}, {"name": p.name}),
    "add partitions to a missing topic": lambda p: add_partitions(p, 2),
    "add partitions": lambda p: [p.create(), *(add_partitions(p, count) for count in (1, 0, -1, 2))],
    "add partitions twice": lambda p: add_partitions(p.create(), 2, times=2),
    "add assigned partitions": lambda p: [
        p.create(),
        add_partitions(p, 3, [{"broker_ids": [0]}]),
        add_partitions(p, 2, [{"broker_ids": [5]}]),
        add_partitions(p, 2, []),
        add_partitions(p, 2, [{"broker_ids": [0]}]),
    ],
    "describe": lambda p: describe_partitions(p.create(2), p.name, p.name + "x", "a b"),
    "describe a page": lambda p: describe_partitions(
        p.create(3), p.name, response_partition_limit=1, cursor={"topic_name": p.name, "partition_index": 1}
    ),
    "elections": lambda p: elect(elect(elect(p, 0, 0).create(), 0, 0, 1), 1, 0),
    "reassignments": lambda p: reassign(
        reassign(reassign(p, [0]).create(), [0], None, [], [5], [0, 0]), [0], partition=1
    ),
    "list reassignments": lambda p: p.create().ask(
        apis.LIST_PARTITION_REASSIGNMENTS, topics=[{"name": p.name, "partition_indexes": [0, 1]}]
    ),
}


def describe_configs(peer: Peer, *keys: str, **resource: Any) -> Any:
    resource = {"resource_type": TOPIC, "resource_name": peer.name, "configuration_keys": list(keys), **resource}
    return peer.ask(apis.DESCRIBE_CONFIGS, resources=[resource], omit=("config_type",))


def replace_configs(peer: Peer, *configs: tuple[str, str | None]) -> Peer:
    entries = [{"name": name, "value": value} for name, value in configs]
    peer.ask(apis.ALTER_CONFIGS, resources=[{"resource_type": TOPIC, "resource_name": peer.name, "configs": entries}])
    return peer


def setting_probe(name: str, value: str | None) -> Probe:
    return lambda peer: peer.create_topic({name: value})


def default_probe(name: str) -> Probe:
    return lambda peer: describe_configs(peer.create(), name)


SETTING_VALUES: dict[str, list[str | None]] = {
    "cleanup.policy": ["delete,compact", " compact ", "compact,compact", "", "Compact", "x"],
    "compression.type": ["gzip", "snappy", "uncompressed", "GZIP", "x"],
    "compression.gzip.level": ["9", "0", "10"],
    "compression.lz4.level": ["17", "0"],
    "compression.zstd.level": ["-131072", "22", "23"],
    "delete.retention.ms": ["0", "-1"],
    "file.delete.delay.ms": ["0", "-1"],
    "flush.messages": ["1", "0"],
    "flush.ms": ["0", "-1"],
    "follower.replication.throttled.replicas": ["*", "0:1,1:2", "x"],
    "index.interval.bytes": ["0", "-1"],
    "local.retention.bytes": ["-1", "1000", "-3"],
    "local.retention.ms": ["1000", "-3"],
    "max.compaction.lag.ms": ["1", "0"],
    "max.message.bytes": ["0", "104857600", "2147483647", "-1"],
    "message.timestamp.after.max.ms": ["9223372036854775807", "-1"],
    "message.timestamp.before.max.ms": ["0", "-1"],
    "message.timestamp.type": ["createtime"],
    "message.format.version": ["3.0-IV1"],
    "min.cleanable.dirty.ratio": ["0.01", "1.1"],
    "min.insync.replicas": ["2", "0"],
    "preallocate": ["true", "x"],
    "remote.log.copy.disable": ["true"],
    "remote.log.delete.on.disable": ["true"],
    "remote.storage.enable": ["false", "true"],
    "retention.bytes": ["-2", "0"],
    "retention.ms": ["0", " 5 ", "-2", "1.5", "", None],
    "segment.bytes": ["1048576", "2147483648"],
    "segment.index.bytes": ["1024", "3"],
    "segment.jitter.ms": ["5", "-1"],
    "segment.ms": ["1", "0"],
    "unclean.leader.election.enable": ["TRUE", " true"],
    "unknown": ["1"],
}
KAFKA_SETTINGS = sorted(
    SETTING_VALUES.keys() - {"unknown", "message.format.version"}
    | {"leader.replication.throttled.replicas", "min.compaction.lag.ms"}
)

SETTINGS: dict[str, Probe] = {
    **{f"{name}={one}": setting_probe(name, one) for name, values in SETTING_VALUES.items() for one in values},
    **{f"default of {name}": default_probe(name) for name in KAFKA_SETTINGS},
    "override": lambda p: describe_configs(p.create(retention_ms=5), "retention.ms", "unknown"),
    "describe a missing topic": describe_configs,
    "describe an illegal name": lambda p: describe_configs(p, resource_name="a b"),
    "describe another broker": lambda p: [describe_configs(p, resource_type=BROKER, resource_name=n) for n in "5x"],
    "alter a missing topic": lambda p: replace_configs(p.alter("retention.ms", SET, "1")),
    "alter an illegal name": lambda p: p.alter("retention.ms", SET, "1", resource_name="a b"),
    "set null": lambda p: replace_configs(p.create().alter("retention.ms", SET, None), ("retention.ms", None)),
    "repeated setting": lambda p: replace_configs(p.create(), ("retention.ms", "1"), ("retention.ms", "2")),
    "repeated setting of a new topic": lambda p: p.ask(
        apis.CREATE_TOPICS,
        topics=[
            {
                "name": p.name,
                "num_partitions": 1,
                "replication_factor": 1,
                "configs": [{"name": "retention.ms", "value": value} for value in "12"],
            }
        ],
        omit=("configs",),
    ),
    "delete": lambda p: p.create().alter("retention.ms", DELETE, None).alter("unknown", DELETE, None),
    "lists": lambda p: (
        p.create()
        .alter("cleanup.policy", APPEND, "compact")
        .alter("cleanup.policy", SUBTRACT, "delete,compact")
        .alter("leader.replication.throttled.replicas", APPEND, "0:0")
        .alter("leader.replication.throttled.replicas", SUBTRACT, "0:0")
        .alter("retention.ms", APPEND, "1")
    ),
    "unknown operation": lambda p: p.create().alter("retention.ms", 9, "1"),
    "contradicting lags": lambda p: p.create_topic({"min.compaction.lag.ms": "9", "max.compaction.lag.ms": "5"}),
    "replication throttle": lambda p: [
        p.alter(f"{role}.replication.throttled.rate", operation, "1000", resource_type=BROKER, resource_name="0")
        for role in ("leader", "follower")
        for operation in (SET, DELETE)
    ],
    "unknown resource type": lambda p: p.ask(apis.LIST_CONFIG_RESOURCES, resource_types=[99]),
}


def with_transaction(protocol: int, probe: Callable[[Transaction], Any]) -> Probe:
    return lambda peer: probe(Transaction(peer.create(2), protocol).init())


def commit_as_member(transaction: Transaction, **changes: Any) -> None:
    """Commits an offset for a member of a classic group, with changes to the fields that identify the member."""
    member = transaction.peer.stable_member(5, group_instance_id="instance")
    transaction.add_group().commit_offset(**member | changes).end(True).peer.committed()


# Each of these runs with both versions of the protocol. The producer has been initialized.
TRANSACTION_STEPS: dict[str, Callable[[Transaction], Any]] = {
    "commit": lambda t: t.add().write().write().read().end(True).read().describe(),
    "abort": lambda t: t.add().write().end(False).read().add().write().end(True).read(),
    "open transaction": lambda t: t.add().write().add(1).write(1).add_group().commit_offset().describe().producers(),
    "repeated commit": lambda t: t.add().write().end(True, keeps_epoch=True).end(True).read(),
    "repeated abort": lambda t: t.add().write().end(False, keeps_epoch=True).end(False).read(),
    "abort after a commit": lambda t: t.add().write().end(True, keeps_epoch=True).end(False).read(),
    "commit after an abort": lambda t: t.add().write().end(False, keeps_epoch=True).end(True).read(),
    "commit without a transaction": lambda t: t.end(True),
    "abort without a transaction": lambda t: t.end(False),
    "write after the end": lambda t: t.add().write().end(True, keeps_epoch=True).write().commit_offset(),
    "duplicate batch": lambda t: t.add().write().write(sequence=0).write(sequence=5).end(True).read(),
    "fenced producer": lambda t: t.add().write().fence().add().write().write(1).add_group().commit_offset().end(True),
    "fenced producer initializes": lambda t: t.fence().init(resumes=True).init(3, resumes=True),
    "new epoch": lambda t: t.init(resumes=True).add().write().init(resumes=True).read(),
    "other producer id": lambda t: t.impersonate().add().write().add_group().commit_offset().end(False),
    "timeout and commit": lambda t: t.init(transaction_timeout=1000).add().write().expire().write().end(True).read(),
    "timeout and abort": lambda t: t.init(transaction_timeout=1000).add().write().expire().end(False),
    "timeout and new epoch": lambda t: t.init(transaction_timeout=1000).add().write().expire().init(resumes=True),
    "committed offset": lambda t: t.add_group().commit_offset().offsets().end(True).offsets(),
    "aborted offset": lambda t: t.add_group().commit_offset().end(False).offsets(),
    "offset of a missing partition": lambda t: t.add_group().commit_offset(partition=9),
    "offset of a member": commit_as_member,
    "offset of an old generation": lambda t: commit_as_member(t, generation_id=7),
    "offset of an unknown member": lambda t: commit_as_member(t, member_id="other"),
    "offset of a fenced instance": lambda t: commit_as_member(t, member_id="other", group_instance_id="instance"),
    "offset of an instance without an id": lambda t: commit_as_member(
        t, member_id="", generation_id=-1, group_instance_id="instance"
    ),
    "offset of a generation without a member": lambda t: commit_as_member(t, member_id=""),
    "offset without a member": lambda t: commit_as_member(t, member_id="", generation_id=-1),
}

TRANSACTIONS: dict[str, Probe] = {
    **{
        f"{name} in version {protocol}": with_transaction(protocol, probe)
        for name, probe in TRANSACTION_STEPS.items()
        for protocol in (1, 2)
    },
    "coordinators": lambda p: p.ask(apis.FIND_COORDINATOR, key_type=1, coordinator_keys=["a", ""]),
    "invalid timeouts": lambda p: [Transaction(p, 1).init(transaction_timeout=ms) for ms in (0, -1, HOUR_MS)],
    "id without an epoch": lambda p: Transaction(p, 1).init(producer_id=5).init(transactional_id=None, producer_id=5),
    "long id": lambda p: Transaction(p, 1).init(transactional_id=p.name + "x" * 300),
    "unknown id": lambda p: Transaction(p.create(), 1).add().write().add_group().commit_offset().end(True).describe(),
    "write without adding": with_transaction(1, lambda t: t.write(version=10).write().add(1).write()),
    "offset without adding": with_transaction(1, lambda t: t.commit_offset(3).commit_offset()),
    "fencing in old versions": with_transaction(1, lambda t: t.fence().add(version=1).add_group(1).end(True, 1)),
    "missing partition": with_transaction(1, lambda t: t.add(0, 9).describe()),
    "internal topic": with_transaction(1, lambda t: t.add(topic="__consumer_offsets")),
    "batch without an id": with_transaction(2, lambda t: t.write(transactional_id=None)),
    "ordinary batch in a transaction": with_transaction(2, lambda t: t.write().write(transactional=False)),
    "first sequence is not 0": with_transaction(2, lambda t: t.write(sequence=5)),
    "timestamps": with_transaction(2, lambda t: t.write().search().end(True).search()),
    "list": with_transaction(
        2, lambda t: t.list().write().list(state_filters=["Ongoing", "x"]).list(duration_filter=HOUR_MS)
    ),
    "list by pattern": with_transaction(
        2, lambda t: [t.list(transactional_id_pattern=one) for one in ("pro.*", "pro", "(")]
    ),
    "producers of a missing partition": lambda p: Transaction(p.create(), 2).producers(9),
    "operator aborts": with_transaction(2, lambda t: t.write().write_marker(False).await_markers().read()),
    "operator aborts an old epoch": with_transaction(
        2, lambda t: t.write().end(True, keeps_epoch=True).write_marker(False)
    ),
    "operator commits": with_transaction(2, lambda t: t.write().write_marker(True)),
}

PROBES: dict[str, Probe] = {
    f"{area}: {name}": probe
    for area, probes in {
        "metadata": METADATA,
        "produce": PRODUCE,
        "fetch": FETCH,
        "log": LOG,
        "offsets": OFFSETS,
        "classic groups": CLASSIC_GROUPS,
        "consumer groups": CONSUMER_GROUPS,
        "transactions": TRANSACTIONS,
        "topics": TOPICS,
        "settings": SETTINGS,
    }.items()
    for name, probe in probes.items()
}
