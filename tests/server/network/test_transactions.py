"""Delayed, repeated and foreign requests of transactions, which the real clients do not send."""

from __future__ import annotations

from typing import Any

import pytest

from rayqueue import errors
from rayqueue.common.config.names import TRANSACTION_STATE_TOPIC
from rayqueue.common.protocol import transactions as rpc
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.groups import OFFSET_FETCH, CommittedOffset, GroupPartition, OffsetFetchRequest, shard_of
from rayqueue.common.protocol.replica import (
    LATEST_TIMESTAMP,
    LIST_OFFSETS,
    MEASURE,
    WRITER_PRODUCER_BASE,
    ListOffsetsRequest,
    MeasureRequest,
    OffsetQuery,
    RangeQuery,
)
from rayqueue.common.protocol.transactions import ProducerIdAndEpoch, TransactionState
from rayqueue.server.replication import fetch_session
from rayqueue.testing import wait_until
from tests.server.network.client import TIMEOUT_S, WireClient, batch_of, error_of, produce, receive_results, send
from tests.support.env import unique_name


class Session:
    """The requests of one transactional id, for partition 0 of a topic."""

    def __init__(self, wire: WireClient, topic: TopicInfo, name: str = "", timeout_ms: int = 60_000) -> None:
        self.wire, self.topic, self.name = wire, topic, name or unique_name("txn")
        self.connection = wire.connect(topic)
        self.producer = self.call(rpc.INIT_TRANSACTIONS, rpc.InitTransactionsRequest(self.name, timeout_ms))

    def call(self, api: Any, request: Any) -> Any:
        return self.wire.call_shard(self.name, True, api, request)

    def batch(self, value: bytes, sequence: int = 0, producer: ProducerIdAndEpoch | None = None, **fields: Any) -> Any:
        producer = producer or self.producer
        numbers = producer.producer_id, producer.producer_epoch, sequence
        return batch_of(self.topic, [value], producer=numbers, **{"transactional_id": self.name, **fields})

    def write(self, *arguments: Any, **fields: Any) -> type[errors.RayQueueError] | None:
        return error_of(produce(self.connection, self.batch(*arguments, **fields)))

    def end(self, is_commit: bool, producer: ProducerIdAndEpoch | None = None, **fields: Any) -> ProducerIdAndEpoch:
        request = rpc.EndTransactionRequest(self.name, producer or self.producer, is_commit, True, True, **fields)
        self.producer = self.call(rpc.END_TRANSACTION, request)
        return self.producer

    def state(self) -> TransactionState:
        return self.call(rpc.DESCRIBE_TRANSACTION, rpc.TransactionRequest(self.name)).state


def ask_leader(wire: WireClient, topic: TopicInfo, api: Any, request: Any) -> Any:
    connection = wire.connect(topic)
    connection.send(api, request)
    return api.decode_response(connection.receive(TIMEOUT_S)[0]).results[0]


def stable_offset(wire: WireClient, topic: TopicInfo) -> int:
    query = OffsetQuery(topic.topic_id, 0, LATEST_TIMESTAMP, read_committed=True)
    return ask_leader(wire, topic, LIST_OFFSETS, ListOffsetsRequest([query])).offset


def committed_values(wire: WireClient, topic: TopicInfo) -> list[bytes]:
    """Returns what a reader with `read_committed` receives, and checks that the leader counts the same records."""
    query = RangeQuery(topic.topic_id, 0, 0, 1 << 30, read_committed=True)
    count = ask_leader(wire, topic, MEASURE, MeasureRequest([query], 1)).records[-1]
    last = b"last"
    assert not produce(wire.connect(topic), batch_of(topic, [last])).error
    reader = wire.subscribe(topic, 0, read_committed=True)
    while last not in reader.values:
        reader.receive()
    assert len(reader.values) == count + 1
    return reader.values[:-1]


def test_open_transaction_holds_back_later_records(wire: WireClient, topic: TopicInfo) -> None:
    first, second = Session(wire, topic), Session(wire, topic)
    reader = wire.subscribe(topic, 0, read_committed=True)
    assert first.write(b"aborted") is None and second.write(b"committed") is None
    second.end(is_commit=True)
    assert stable_offset(wire, topic) == 0

    first.end(is_commit=False)
    assert stable_offset(wire, topic) == 4
    reader.receive_values(1)
    assert reader.values == committed_values(wire, topic) == [b"committed"]
    uncommitted = wire.subscribe(topic, 0)
    uncommitted.receive_values(2)
    assert uncommitted.values[:2] == [b"aborted", b"committed"]


def test_mapped_reader_receives_the_aborted_transactions(wire: WireClient, topic: TopicInfo) -> None:
    session = Session(wire, topic)
    for is_commit in (False, True, False):
        assert session.write(b"value") is None
        session.end(is_commit)
    (part,) = wire.subscribe(topic, 2, mapped=True, read_committed=True).receive()
    assert (part.readable_end, list(part.aborted)) == (6, [(session.producer.producer_id, 4, 5)])


def test_mapped_reader_receives_the_path_with_the_last_aborted_transaction(
    wire: WireClient, topic: TopicInfo, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetch_session, "MAX_ABORTED_PER_PART", 2)
    session = Session(wire, topic)
    for _ in range(6):
        assert session.write(b"value") is None
        session.end(is_commit=False)
    wait_until(lambda: stable_offset(wire, topic) == 12, TIMEOUT_S, "the last marker")
    reader = wire.subscribe(topic, 2, mapped=True, read_committed=True)
    parts = reader.receive()
    while not parts[-1].path:
        parts += reader.receive()
    assert [[marker for _, _, marker in part.aborted] for part in parts] == [[3, 5], [7, 9], [11]]
    assert [(part.readable_end, bool(part.path)) for part in parts] == [(12, False), (12, False), (12, True)]


def test_batches_keep_their_order_while_the_first_is_verified(wire: WireClient, topic: TopicInfo) -> None:
    session, values = Session(wire, topic), [b"%d" % number for number in range(5)]
    for sequence, value in enumerate(values):
        send(session.connection, [session.batch(value, sequence)])
    assert [receive_results(session.connection)[0].base_offset for _ in values] == list(range(5))
    session.end(is_commit=True)
    assert committed_values(wire, topic) == values


def test_delayed_requests_do_not_affect_the_next_transaction(wire: WireClient, topic: TopicInfo) -> None:
    session = Session(wire, topic)
    old = session.producer
    assert session.write(b"first") is None
    new = session.end(is_commit=True)
    assert session.end(is_commit=True, producer=old) == new
    with pytest.raises(errors.InvalidTransactionState):
        session.end(is_commit=False, producer=old)

    assert session.write(b"second") is None
    assert session.write(b"late", 1, old) is errors.ProducerFenced
    assert session.write(b"late", 0, old, partition=1) is errors.ProducerFenced
    with pytest.raises(errors.ProducerFenced):
        session.end(is_commit=True, producer=old)
    session.end(is_commit=False)
    assert committed_values(wire, topic) == [b"first"]


def test_write_outside_a_transaction_is_rejected(wire: WireClient, topic: TopicInfo) -> None:
    session = Session(wire, topic)
    assert session.write(b"not added", adds_partition=False) is errors.InvalidTransactionState
    assert session.write(b"unknown id", transactional_id="unknown") is errors.InvalidProducerIdMapping
    assert session.write(b"gap", 3) is errors.OutOfOrderSequence
    assert session.write(b"value") is None
    assert session.write(b"plain", 1, transactional_id="") is errors.InvalidTransactionState
    session.end(is_commit=True)
    assert committed_values(wire, topic) == [b"value"]


def test_queue_rejects_a_transactional_write(wire: WireClient) -> None:
    queue = wire.create(unique_name("q"), **{"queue.enable": "true"})
    assert Session(wire, queue).write(b"item") is errors.InvalidRecord


def test_new_producer_fences_its_predecessor(wire: WireClient, topic: TopicInfo) -> None:
    zombie = Session(wire, topic)
    assert zombie.write(b"zombie") is None
    successor = Session(wire, topic, zombie.name)
    assert stable_offset(wire, topic) == 2
    assert zombie.write(b"zombie", 1) is errors.ProducerFenced
    for is_commit in (True, False):
        with pytest.raises(errors.ProducerFenced):
            zombie.end(is_commit)
    assert successor.write(b"successor") is None
    successor.end(is_commit=True)
    assert committed_values(wire, topic) == [b"successor"]


def test_producer_continues_after_a_timeout(wire: WireClient, topic: TopicInfo) -> None:
    with pytest.raises(errors.InvalidTransactionTimeout):
        Session(wire, topic, timeout_ms=900_001)
    session = Session(wire, topic, timeout_ms=200)
    assert session.write(b"value") in (None, errors.ProducerFenced, errors.InvalidTransactionState)
    wait_until(lambda: session.state() is TransactionState.COMPLETE_ABORT, TIMEOUT_S, "the timeout")
    with pytest.raises(errors.InvalidTransactionState):
        session.end(is_commit=True)
    assert session.end(is_commit=False).producer_epoch == 1
    assert committed_values(wire, topic) == []


def test_commit_includes_only_the_named_writers(wire: WireClient, topic: TopicInfo) -> None:
    session = Session(wire, topic)
    failed, succeeded = (
        session.call(rpc.ADD_WRITER, rpc.AddWriterRequest(session.name, session.producer)) for _ in "ab"
    )
    assert session.write(b"failed", 0, failed) is None and session.write(b"succeeded", 0, succeeded) is None
    session.end(is_commit=True, committed_writers=[succeeded.producer_id])
    for writer in (failed, succeeded):
        assert session.write(b"late", 1, writer) is errors.ProducerFenced
        assert session.write(b"late", 0, writer, partition=1) is errors.InvalidProducerIdMapping
    assert committed_values(wire, topic) == [b"succeeded"]


def test_writers_get_the_reserved_ids(wire: WireClient, topic: TopicInfo) -> None:
    session, first = Session(wire, topic), WRITER_PRODUCER_BASE + (1 << 59)
    request = rpc.AddWriterRequest(session.name, session.producer, first)
    assert [session.call(rpc.ADD_WRITER, request).producer_id for _ in "ab"] == [first, first + 1]
    for unavailable in (5, first - 1):
        with pytest.raises(errors.ProtocolError):
            session.call(rpc.ADD_WRITER, rpc.AddWriterRequest(session.name, session.producer, unavailable))
    session.end(is_commit=False)


@pytest.mark.parametrize("is_commit", [True, False])
def test_offsets_take_effect_with_the_transaction(wire: WireClient, topic: TopicInfo, is_commit: bool) -> None:
    session, group_id, partition = Session(wire, topic), unique_name("g"), GroupPartition(topic.topic_id, 0)

    def fetch() -> tuple[int, list[GroupPartition]]:
        response = wire.call_shard(group_id, False, OFFSET_FETCH, OffsetFetchRequest(group_id, [partition]))
        return response.offsets[0].offset, response.unstable_partitions

    offsets = [CommittedOffset(topic.topic_id, 0, 7)]
    commit = rpc.TransactionalCommitRequest(session.name, session.producer, group_id, offsets)
    assert wire.call_shard(group_id, False, rpc.TRANSACTIONAL_COMMIT, commit).errors == [0]
    assert fetch() == (-1, [partition])
    session.end(is_commit)
    assert fetch() == (7 if is_commit else -1, [])
    with pytest.raises(errors.ProducerFenced):
        wire.call_shard(group_id, False, rpc.TRANSACTIONAL_COMMIT, commit)


def test_offsets_with_a_generation_need_a_member(wire: WireClient, topic: TopicInfo) -> None:
    session, group_id, offsets = Session(wire, topic), unique_name("g"), [CommittedOffset(topic.topic_id, 0, 7)]
    commit = rpc.TransactionalCommitRequest(session.name, session.producer, group_id, offsets, member_epoch=3)
    with pytest.raises(errors.UnknownMember):
        wire.call_shard(group_id, False, rpc.TRANSACTIONAL_COMMIT, commit)


@pytest.mark.slow
def test_writer_is_listed_with_its_transaction(wire: WireClient, topic: TopicInfo) -> None:
    session = Session(wire, topic)
    writer = session.call(rpc.ADD_WRITER, rpc.AddWriterRequest(session.name, session.producer))
    shard = shard_of(session.name, len(wire.client.topic(TRANSACTION_STATE_TOPIC, refresh=True).partitions))
    request = rpc.ListTransactionsRequest(shard, [writer.producer_id, 1 << 40])
    (listing,) = session.call(rpc.LIST_TRANSACTIONS, request).transactions
    assert (listing.transactional_id, listing.producer_id) == (session.name, writer.producer_id)
