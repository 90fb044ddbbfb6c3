"""The producer under faults, and from its making to its end, against a cluster that does what the test says."""

from __future__ import annotations

import gc
import os
import pickle
import time
from typing import Any

import pytest

from rayqueue.client.producer import transport
from rayqueue.client.producer.backlog import Backlog
from rayqueue.client.producer.topics import ProducerTopic
from rayqueue.errors import (
    DeliveryTimeout,
    NotEnoughReplicas,
    NotLeaderOrFollower,
    RayQueueError,
    RecordTooLarge,
    RequestTimeout,
    UnknownTopicOrPartition,
)
from rayqueue.producer import Producer
from rayqueue.protocol.controller import MetadataResponse, PartitionInfo
from tests.forking import fork
from tests.seen_by import seen_by
from tests.unit.client.producer.fake_cluster import WAIT_S, FakeCluster, FakeLink, producing


def test_a_producer_whose_sender_fails_says_so_and_can_still_be_closed(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any) -> Any:
        raise ValueError("a bug of ours")

    with producing(monkeypatch, cluster, linger_ms=1) as producer:
        producer.produce("t", b"1").result(WAIT_S)
        monkeypatch.setattr(Backlog, "take", fail)
        with pytest.raises(RayQueueError):
            producer.produce("t", b"2").result(WAIT_S)
        with pytest.raises(RayQueueError):
            producer.produce("t", b"3")
        assert not cluster.links[0].closed
        assert producer.close() == 0
        assert cluster.links[0].closed


def test_a_table_is_refused_when_the_producer_is_closed_while_it_is_fitted(
    producer: Producer, monkeypatch: pytest.MonkeyPatch
) -> None:
    fit = ProducerTopic.fit

    def close_and_fit(*arguments: Any) -> Any:
        producer.close()
        return fit(*arguments)

    monkeypatch.setattr(ProducerTopic, "fit", close_and_fit)
    with pytest.raises(RayQueueError):
        producer.produce_batch("t", [{"value": b"1"}])


# --- faults -----------------------------------------------------------------------------------------------------------


def test_a_server_that_starts_again_on_its_port_is_found_by_its_incarnation(
    cluster: FakeCluster, producer: Producer
) -> None:
    producer.produce("t", b"1").result(WAIT_S)
    cluster.answering = False
    unanswered = producer.produce("t", b"2")
    cluster.wait_for(lambda: len(cluster.requests) == 2)
    for info in cluster.topics.values():  # all that it leads, or the old one would still be there
        info.partitions[:] = [PartitionInfo(p.partition, 0, 2, [0], [0], "a", 1, "another") for p in info.partitions]
    cluster.answering = True
    cluster.links[0].end()
    assert unanswered.result(WAIT_S).offset == 1
    # (A try to reach the old one, refused, may begin last: each has a thread of its own.)
    assert cluster.opened[0].incarnation == "inc"
    assert {node.incarnation for node in cluster.opened} == {"inc", "another"}
    headers = [request.batches[0] for _, request, _ in cluster.requests]
    assert [(h.base_sequence, h.leader_epoch) for h in headers] == [(0, 1), (1, 1), (1, 2)]


def test_not_leader_is_followed(cluster: FakeCluster, producer: Producer) -> None:
    moved = PartitionInfo(0, 1, 2, [1], [1], "b", 2, "inc")

    def respond(request: Any, number: int) -> Any:
        if cluster.requests[-1][0].host == "a":
            cluster.topics["t"].partitions[0] = moved
            return -1, -1, NotLeaderOrFollower("moved")
        return 5, -1, None

    cluster.respond = respond
    assert producer.produce("t", b"v").result(WAIT_S).offset == 5


def test_one_failed_batch_does_not_hold_up_those_behind_it(cluster: FakeCluster, producer: Producer) -> None:
    producer.produce("t", b"first").result(WAIT_S)
    poison = {1}

    def respond(request: Any, number: int) -> Any:
        batch = request.batches[number]
        if batch.base_sequence in poison and batch.producer_epoch == 0:
            return -1, -1, RecordTooLarge("no")
        return 10 + batch.base_sequence, -1, None

    cluster.respond = respond
    with pytest.raises(RecordTooLarge):
        producer.produce("t", b"bad").result(WAIT_S)
    assert producer.produce("t", b"good").result(WAIT_S).offset == 10
    assert cluster.requests[-1][1].batches[0].producer_epoch == 1


def test_a_deleted_topic_fails_what_is_on_its_way_and_the_next_record_says_so(
    cluster: FakeCluster, producer: Producer
) -> None:
    producer.produce("t", b"v").result(WAIT_S)
    cluster.respond = lambda request, number: (-1, -1, UnknownTopicOrPartition("not here"))
    del cluster.topics["t"]
    with pytest.raises(UnknownTopicOrPartition):
        producer.produce("t", b"v").result(WAIT_S)
    with pytest.raises(UnknownTopicOrPartition):
        producer.produce("t", b"v")


def test_metadata_from_before_a_topic_was_created_do_not_fail_what_is_produced_to_it(
    cluster: FakeCluster, producer: Producer
) -> None:
    """They were asked for by another thread, and came late."""
    producer.produce("t", b"v").result(WAIT_S)
    ours = cluster.respond
    refused = (-1, -1, NotLeaderOrFollower("not any more"))
    cluster.late = [MetadataResponse("c", 0, [], "", 0, 0, [])]
    cluster.respond = lambda request, number: refused if cluster.late else ours(request, number)
    assert producer.produce("t", b"v").result(WAIT_S).offset == 1


ANEW = b"another".ljust(16)


def create_anew(cluster: FakeCluster, **options: Any) -> None:
    """The topic is deleted, and another one created under its name."""
    cluster.add_topic("t", topic_id=ANEW, **options)
    ours = cluster.respond

    def respond(request: Any, number: int) -> Any:
        known = request.batches[number].topic_id == ANEW
        return ours(request, number) if known else (-1, -1, UnknownTopicOrPartition("not here"))

    cluster.respond = respond


def test_a_topic_made_anew_under_its_name_takes_what_is_produced(cluster: FakeCluster, producer: Producer) -> None:
    for _ in range(3):
        producer.produce("t", b"v").result(WAIT_S)
    create_anew(cluster)
    assert [producer.produce("t", b"new").result(WAIT_S).offset for _ in range(3)] == [0, 1, 2]


def test_a_topic_made_anew_with_other_partitions_does_not_take_what_was_given_those(
    cluster: FakeCluster, producer: Producer
) -> None:
    producer.produce("t", b"v").result(WAIT_S)
    create_anew(cluster, partitions=2)
    with pytest.raises(UnknownTopicOrPartition):
        producer.produce("t", b"old").result(WAIT_S)
    assert producer.produce("t", b"new").result(WAIT_S).offset == 0


def test_a_leader_that_cannot_be_reached_is_in_the_timeout(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.refusing, later = True, [0.0]
    seen_by(monkeypatch, transport, "time", monotonic=lambda: time.monotonic() + later[0])
    with producing(monkeypatch, cluster, delivery_timeout_ms=600_000) as producer:
        record = producer.produce("t", b"v")
        cluster.wait_for(lambda: len(cluster.opened) > 1)  # it was refused, and tries again
        later[0] = 601.0
        with pytest.raises(DeliveryTimeout):
            record.result(WAIT_S)


def test_why_it_takes_so_long_is_in_the_timeout_of_a_result(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.respond = lambda request, number: (-1, -1, NotEnoughReplicas("one in sync"))
    with producing(monkeypatch, cluster) as producer:
        record = producer.produce("t", b"v")
        table = producer.produce_batch("t", [{"value": b"w"}])
        cluster.wait_for(lambda: len(cluster.requests) > 1)
        for late in (record, table):
            with pytest.raises(RequestTimeout):
                late.result(0.01)
        cluster.refusing = True
        cluster.links[0].end()
        cluster.wait_for(lambda: len(cluster.opened) > 2)
        with pytest.raises(RequestTimeout):
            record.result(0.01)


def test_a_server_that_stops_reading_does_not_hold_the_sender_for_ever(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with producing(monkeypatch, cluster, request_timeout_ms=80) as producer:
        producer.produce("t", b"1").result(WAIT_S)
        cluster.stopped = cluster.opened[0]
        future = producer.produce("t", b"2")
        assert cluster.links[0].ended.wait(WAIT_S)
        cluster.stopped = None
        assert future.result(WAIT_S).offset == 1


def test_a_stopped_server_that_was_replaced_is_left_at_once(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with producing(monkeypatch, cluster, request_timeout_ms=2000) as producer:
        producer.produce("t", b"1").result(WAIT_S)
        cluster.stopped = cluster.opened[0]
        cluster.topics["t"].partitions[0] = PartitionInfo(0, 1, 2, [1], [1], "b", 2, "inc")
        assert producer.produce("t", b"2").result(WAIT_S).offset == 1
        assert cluster.refreshes, "a slow send is a reason to ask who leads"
        assert cluster.requests[-1][0].host == "b"


def test_a_link_that_gets_no_thread_is_tried_again_and_the_others_go_on(
    cluster: FakeCluster, producer: Producer, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.topics["wide"].partitions[1] = PartitionInfo(1, 1, 1, [1], [1], "b", 2, "inc")
    start = FakeLink.start
    refused: list[Any] = []

    def refusing(self: FakeLink) -> None:
        if self.node.host == "b" and len(refused) < 2:
            with cluster.changed:
                refused.append(self.node)
                cluster.changed.notify_all()
            raise RuntimeError("can't start new thread")
        start(self)

    monkeypatch.setattr(FakeLink, "start", refusing)
    late = producer.produce("wide", b"1", partition=1)
    cluster.wait_for(lambda: refused)
    assert producer.produce("wide", b"0", partition=0).result(WAIT_S).offset == 0
    assert late.result(WAIT_S).offset == 0
    assert len(refused) == 2


# --- life -------------------------------------------------------------------------------------------------------------


def test_close_flushes_and_refuses_what_comes_after(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    with producing(monkeypatch, cluster, linger_ms=60_000) as producer:
        future = producer.produce("t", b"v")
        assert producer.close(WAIT_S) == 0
        assert future.done()
        for call in (lambda: producer.produce("t", b"v"), lambda: producer.produce_batch("t", [{"value": b""}])):
            with pytest.raises(RayQueueError):
                call()
        assert producer.close() == 0
        assert "closed" in repr(producer)


def test_close_in_time_fails_what_is_left_and_says_so(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.answering = False
    with producing(monkeypatch, cluster) as producer:
        futures = [producer.produce("t", b"v") for _ in range(3)]
        assert producer.close(0.01) == 3
        for future in futures:
            with pytest.raises(RayQueueError):
                future.result(0)
        assert caplog.text


def test_leaving_the_block_by_an_exception_flushes_too(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    with producing(monkeypatch, cluster, linger_ms=60_000) as producer:
        with pytest.raises(ZeroDivisionError), producer:
            producer.produce("t", b"v")
            raise ZeroDivisionError
        assert cluster.rows() == [b"v"]


def test_leaving_by_ctrl_c_does_not_hang(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayqueue.producer._INTERRUPTED_FLUSH_S", 0.01)
    cluster.answering = False
    with producing(monkeypatch, cluster) as producer, pytest.raises(KeyboardInterrupt), producer:
        future = producer.produce("t", b"v")
        raise KeyboardInterrupt
    assert future.done()


def test_a_forgotten_producer_warns_and_delivers(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    with producing(monkeypatch, cluster):
        forgotten = Producer(bootstrap_servers="fake:1", linger_ms=60_000)
        future = forgotten.produce("t", b"v")
        with pytest.warns(ResourceWarning):
            del forgotten
            gc.collect()
        assert future.result(WAIT_S).offset == 0


def test_pickling_says_what_to_do(producer: Producer) -> None:
    with pytest.raises(TypeError):
        pickle.dumps(producer)


def test_a_forked_child_is_told(cluster: FakeCluster, producer: Producer) -> None:
    producer.produce("t", b"v").result(WAIT_S)
    producer.produce("t", b"v")
    read, write = os.pipe()
    child = fork()
    if child == 0:
        said = []
        for call in (lambda: producer.produce("t", b"v"), producer.flush, lambda: producer.produce_batch("t", [])):
            try:
                call()
                said.append("nothing")
            except RayQueueError as error:
                said.append(str(error))
        producer.close()
        os.write(write, ",".join(said).encode())
        os._exit(0)
    os.close(write)
    with os.fdopen(read) as pipe:
        assert pipe.read() == "forked,forked,forked"
    os.waitpid(child, 0)
    assert producer.flush(WAIT_S) == 0


def test_an_interrupt_between_two_columns_leaves_the_chunk_whole(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with producing(monkeypatch, cluster, linger_ms=60_000) as producer:
        producer.produce("t", b"0", b"k")
        with monkeypatch.context() as patch:

            def interrupted() -> int:
                raise KeyboardInterrupt

            patch.setattr("rayqueue.producer.time_ns", interrupted)
            with pytest.raises(KeyboardInterrupt):
                producer.produce("t", b"1", b"k")
        assert producer.produce("t", b"2", b"k").metadata  # the next takes its place
        producer.flush(WAIT_S)
        assert cluster.rows() == [b"0", b"2"]


def test_a_table_that_is_cut_short_does_not_hang(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    with producing(monkeypatch, cluster, max_request_size=1024, buffer_memory=5000) as producer:
        taken: list[Any] = []
        accumulator = producer._pipeline.buffer.accumulator
        add = accumulator.add

        def interrupted(piece: Any) -> None:
            taken.append(piece)
            if len(taken) == 2:
                raise KeyboardInterrupt
            add(piece)

        monkeypatch.setattr(accumulator, "add", interrupted)
        with pytest.raises(KeyboardInterrupt):
            producer.produce_batch("t", [{"value": b"x" * 500}] * 20)
        assert producer.flush(WAIT_S) == 0
        assert 0 < len(cluster.rows()) < 20
