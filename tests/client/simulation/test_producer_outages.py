"""A producer without `delivery.timeout.ms` through outages of many minutes, on the simulated cluster."""

from __future__ import annotations

import contextlib
import logging
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from rayqueue.client.producer import sender
from rayqueue.client.producer.idempotence import MAX_EPOCH, FixedIdentity, ProducerBatch, SequenceState
from rayqueue.client.producer.outages import OutageMonitor
from rayqueue.client.producer.sender import Sender
from rayqueue.errors import (
    BufferFull,
    ClientClosed,
    DeliveryTimeout,
    NotEnoughReplicas,
    NotEnoughReplicasAfterAppend,
    NotLeaderOrFollower,
    UnknownTopicOrPartition,
)
from tests.client.simulation.producer import BROKER, LEADERS, VALUE_AS_KEY, Cluster, SimulatedProducer, connected
from tests.client.simulation.producer_history import History, add_random_errors, heal, raising
from tests.simulation.framework import Mutants, planted, slow_but
from tests.support.seeds import seeded_random

LIMIT_S = 120
# The leader has forgotten the producer after this time.
LONG_OUTAGE_S = 400
PATIENT = {"retry_backoff_ms": 2000, "retry_backoff_max_ms": 5000}  # Fewer attempts make the tests faster.

# No attempt can write a record during these outages.
OUTAGES: dict[str, Callable[[Cluster], object]] = {
    "cluster is down": lambda cluster: cluster.dead.update([BROKER, *LEADERS]),
    "no leader": lambda cluster: [partition.elect(None) for partition in cluster.partitions],
    "too few replicas": lambda cluster: setattr(cluster, "before_append", raising(NotEnoughReplicas)),
}
# These leave the outcome of a request unknown.
SILENT_OUTAGES: dict[str, Callable[[Cluster], object]] = {
    "frozen": lambda cluster: cluster.frozen.update([BROKER, *LEADERS]),
    "no commits": lambda cluster: setattr(cluster, "after_append", raising(NotEnoughReplicasAfterAppend)),
}


@pytest.fixture(autouse=True)
def slow_ticks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "MAX_GATHER_S", 1.0)  # The sender otherwise runs 40 times in each second.


def begin(outage: str, producer: SimulatedProducer) -> None:
    cluster = producer.cluster
    (OUTAGES | SILENT_OUTAGES)[outage](cluster)
    for transport in list(producer.transports):
        if transport.host in cluster.dead:
            producer.process(transport.disconnect)


def end(producer: SimulatedProducer) -> None:
    producer.cluster.frozen.clear()
    heal(producer.cluster)
    producer.advance(15)
    producer.flush()


def run_random_outages(seed: int) -> Counter[str]:
    random = seeded_random(seed)
    cluster = Cluster(3)
    cluster.first_epoch = random.choice([0, MAX_EPOCH - 1])
    settings = {"max_in_flight": random.choice([1, 5, 5]), "batch_size": random.choice([70, 10_000])}
    producer = SimulatedProducer(cluster, seed, retry_backoff_ms=2, retry_backoff_max_ms=5000, **settings)
    history = History(producer)

    def work(steps: int) -> None:
        for _ in range(steps):
            action = random.random()
            if action < 0.25:
                history.produce(random.choice([None, b"a"]))
            elif action < 0.3:
                history.produce_table(random.randint(1, 6), VALUE_AS_KEY)
            else:
                producer.random_event(random)

    for _ in range(3):
        add_random_errors(cluster, random)
        work(80)
        begin(random.choice([*OUTAGES, *SILENT_OUTAGES]), producer)
        for _ in range(4):
            history.produce(b"a")
            seconds = random.choice([1, 40, 150])
            if random.random() < 0.2:
                cluster.now += LONG_OUTAGE_S  # The producer's process is paused.
            else:
                producer.advance(seconds)
        cluster.frozen.clear()
        heal(cluster)
    end(producer)

    sent = {int(value) for value in cluster.sent_values()}
    failed = {number for number, future in history.futures.items() if future.exception(0)}
    assert failed <= sent, "A record has failed that was never sent."
    return history.check()


@pytest.mark.parametrize("first_seed", slow_but([0], range(0, 40, 4)))
def test_random_outages_never_duplicate_reorder_or_drop_unsent_records(first_seed: int, soak: int) -> None:
    seeds = range(first_seed * soak, (first_seed + 4) * soak)
    outcomes = sum(map(run_random_outages, seeds), Counter[str]())
    assert outcomes["NoneType"] > outcomes["DeliveryTimeout"]


@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.parametrize("acks", [-1, 1])
def test_records_outlast_an_outage(outage: str, acks: int) -> None:
    cluster, producer = connected(acks=acks, max_in_flight=5 if acks == -1 else 1, batch_size=1, **PATIENT)
    begin(outage, producer)
    values = [b"%d" % number for number in range(8)]
    for value in values:
        producer.produce(value)
        producer.advance(LONG_OUTAGE_S / len(values))
    end(producer)
    assert cluster.partitions[0].values == [b"first", *values]


def test_records_with_acks_0_wait_for_a_connection() -> None:
    cluster, producer = connected(acks=0, **PATIENT)
    begin("cluster is down", producer)
    producer.produce()
    producer.advance(LONG_OUTAGE_S)
    end(producer)
    assert cluster.partitions[0].values == [b"first", b"v"]


@pytest.mark.parametrize("was_written", [False, True])
def test_only_the_batch_with_an_unknown_outcome_fails(was_written: bool) -> None:
    cluster, producer = connected(2, **PATIENT)
    cluster.partitions[1].elect(None)
    producer.run(producer.core.refresh_topic("t"))
    # The two records form one topic batch, of which only the first one is sent.
    (batch,) = producer.prepare_table([b"unknown", b"unsent"], [b"a", b"d"])
    producer.core.append(batch)
    assert sorted((piece.partition, list(piece.rows)) for piece in batch.slices) == [(0, [0]), (1, [1])]
    (transport,) = (one for one in producer.transports if one.requests)
    producer.process(lambda: transport.serve(lose_response=True) if was_written else transport.requests.clear())
    begin("cluster is down", producer)
    behind = producer.produce(b"behind", partition=0)

    producer.advance(LIMIT_S - 2)
    assert not batch.completed
    producer.advance(4)
    error = batch.outcome(0)[0].error
    assert isinstance(error, DeliveryTimeout) and not error.is_pending and not behind.done()
    producer.advance(LONG_OUTAGE_S)
    end(producer)

    assert cluster.partitions[0].values == [b"first", *[b"unknown"] * was_written, b"behind"]
    assert cluster.partitions[1].values == [b"first", b"unsent"]


def test_unknown_outcome_counts_from_the_request_and_not_from_the_record() -> None:
    _, producer = connected(**PATIENT)
    begin("too few replicas", producer)
    future = producer.produce()
    producer.advance(LONG_OUTAGE_S)
    heal(producer.cluster)
    begin("no commits", producer)
    producer.advance(LIMIT_S - 10)
    end(producer)
    assert future.result(0).offset == 1


def test_paused_producer_does_not_repeat_a_batch_that_the_leader_has_forgotten() -> None:
    cluster, producer = connected(2, **PATIENT)
    cluster.partitions[1].elect("a")
    producer.run(producer.core.refresh_topic("t"))
    producer.advance(1)
    cluster.after_append = raising(NotEnoughReplicasAfterAppend)
    future = producer.produce(partition=0)
    producer.advance()
    heal(cluster)
    cluster.now += LONG_OUTAGE_S
    producer.produce(partition=1)  # The caller sends what is ready before the sender's timer runs.
    producer.flush()
    assert cluster.partitions[0].values == [b"first", b"v"]
    assert isinstance(future.exception(0), DeliveryTimeout)


def test_batches_keep_their_order_at_a_leader_that_has_forgotten_the_producer() -> None:
    cluster, producer = connected(batch_size=1, **PATIENT)
    producer.advance(LONG_OUTAGE_S)
    rejections = iter([True])
    cluster.before_append = raising(NotEnoughReplicas, lambda _: next(rejections, False))
    for value in (b"1", b"2", b"3"):
        producer.produce(value)
    producer.flush()
    assert cluster.partitions[0].values == [b"first", b"1", b"2", b"3"]


def test_slow_link_fails_neither_the_records_nor_the_wait() -> None:
    cluster, producer = connected(2)
    cluster.link_bytes_per_s = 1000
    future = producer.produce_table([b"x" * 200_000], partition=0)
    started = cluster.now
    producer.flush()
    assert future.exception(0) is None and cluster.now - started > LIMIT_S


def test_wait_continues_while_a_failing_partition_makes_progress() -> None:
    cluster, producer = connected(max_request_size=1024, max_in_flight=1, **PATIENT)
    started = cluster.now
    values = cluster.partitions[0].values
    cluster.before_append = raising(NotEnoughReplicas, lambda _: cluster.now < started + 100 * len(values))
    producer.produce_table([b"x" * 900] * 3)
    producer.flush()
    assert len(values) == 4


@pytest.mark.parametrize("outage", ["cluster is down", "too few replicas", "frozen"])
def test_flush_raises_after_two_minutes_and_the_records_still_arrive(outage: str, caplog) -> None:
    cluster, producer = connected(max_in_flight=1, batch_size=1, **PATIENT)
    begin(outage, producer)
    producer.produce(b"maybe")
    future = producer.produce()
    for _ in range(2):
        started = cluster.now
        with pytest.raises(DeliveryTimeout) as raised:
            producer.run(producer.core.flush(None))
        assert raised.value.is_pending and LIMIT_S <= cluster.now - started <= LIMIT_S + 3
    assert isinstance(raised.value.__cause__, NotEnoughReplicas) == (outage == "too few replicas")
    warnings = [one for one in caplog.records if one.levelno == logging.WARNING and "has waited" in one.msg]
    assert len(warnings) == 4
    end(producer)
    assert cluster.partitions[0].values[future.result(0).offset] == b"v"


def test_other_partitions_do_not_prolong_a_stalled_wait() -> None:
    cluster, producer = connected(2, **PATIENT)
    cluster.partitions[0].elect(None)
    producer.produce(partition=0)
    flush = producer.scheduler.start(producer.core.flush(None))
    for _ in range(5):
        producer.produce(partition=1)
        producer.advance(25)
    assert isinstance(flush.error, DeliveryTimeout)


def test_rejections_of_later_batches_do_not_hide_the_cause() -> None:
    def reject(values: list[bytes]) -> None:
        raise NotEnoughReplicas("too few") if values == [b"1"] else NotLeaderOrFollower("gap")

    cluster, producer = connected(batch_size=1, **PATIENT)
    cluster.before_append = reject
    producer.produce(b"1")
    producer.produce(b"2")
    producer.advance(5)
    assert isinstance(producer.core.sender.outages.failing_queue().last_error, NotEnoughReplicas)


def test_close_gives_up_after_two_minutes_and_reports_it_once() -> None:
    _, producer = connected(**PATIENT)
    begin("cluster is down", producer)
    future = producer.produce(on_delivery=lambda *_: None)
    assert producer.run(producer.core.close(None, caller_reports=True)) == 1
    error = producer.core.take_failure()
    assert isinstance(error, DeliveryTimeout) and not error.is_pending
    assert producer.core.take_failure() is None
    assert type(future.exception(0)) is ClientClosed


def test_buffer_stays_bounded_and_every_accepted_record_arrives() -> None:
    cluster, producer = connected(buffer_memory=100_000, max_block_ms=10_000, **PATIENT)
    begin("cluster is down", producer)
    accepted = []
    for number in range(40):
        with contextlib.suppress(BufferFull):
            producer.produce(value := b"%10000d" % number)
            accepted.append(value)
    assert 5 < len(accepted) <= 10
    end(producer)
    assert cluster.partitions[0].values == [b"first", *accepted]


def test_waiting_records_fail_if_their_topic_is_deleted() -> None:
    cluster, producer = connected(**PATIENT)
    begin("cluster is down", producer)
    future = producer.produce()
    producer.advance(LONG_OUTAGE_S)
    cluster.create_topic(0)
    end(producer)
    assert isinstance(future.exception(0), UnknownTopicOrPartition)


@pytest.mark.parametrize(
    ("settings", "limit_s"), [({"identity": FixedIdentity(7, {})}, LIMIT_S), ({"delivery_timeout_ms": 200_000}, 200)]
)
def test_records_with_a_fixed_identity_or_a_delivery_timeout_expire(settings: dict[str, Any], limit_s: int) -> None:
    cluster, producer = connected(**settings, **PATIENT)
    begin("cluster is down", producer)
    future, started = producer.produce(), cluster.now
    producer.flush()
    assert isinstance(future.exception(0), DeliveryTimeout) and limit_s <= cluster.now - started <= limit_s + 2


# Planted bugs


def expire_unsent_records(self: Sender, oldest: Any, now: float) -> None:
    self._metadata.request_update()
    if now - oldest.created > LIMIT_S:
        self._fail(oldest, DeliveryTimeout("expired"))


MUTANTS: Mutants = {
    "an unknown outcome is retried forever": (ProducerBatch, "has_unknown_outcome_since", lambda *_: False),
    "unsent records expire": (Sender, "_on_delay", expire_unsent_records),
    "a forgotten producer pipelines": (SequenceState, "assume_forgotten", lambda _: None),
    "a stalled wait continues": (OutageMonitor, "wake_stalled_waiters", lambda *_: None),
}
DETECTORS: dict[str, Callable[[], object]] = {
    "an unknown outcome is retried forever": lambda: list(map(run_random_outages, range(100))),
    "unsent records expire": lambda: list(map(run_random_outages, range(100))),
    "a forgotten producer pipelines": test_batches_keep_their_order_at_a_leader_that_has_forgotten_the_producer,
    "a stalled wait continues": test_other_partitions_do_not_prolong_a_stalled_wait,
}


@pytest.mark.parametrize("bug", MUTANTS)
def test_planted_bug_is_found(bug: str) -> None:
    with planted(MUTANTS, bug), pytest.raises(AssertionError):
        DETECTORS[bug]()
