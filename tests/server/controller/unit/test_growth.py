"""The number of calls for one report, one change or one new partition must not grow with the cluster."""

from __future__ import annotations

import cProfile

import pytest

from rayqueue.common.protocol.controller import AllocateProducerIds
from rayqueue.server.controller.controller import Applied, Controller
from rayqueue.server.controller.placement import ReplicaPlacer
from tests.server.controller.unit.harness import OK, Cluster, Harness, create, spec


def calls_per_report(brokers: int) -> float:
    """Creates a topic, and counts the function calls while the replica actors report that they have applied it."""
    harness = Harness()
    for broker_id in range(brokers):
        harness.broker(broker_id, pool=1)
    call = harness.send(create(spec("t", 4 * brokers, 3)))
    with cProfile.Profile() as profile:
        for broker_id in range(brokers):
            assert call in harness.pending
            harness.step(Applied(harness.incarnation(broker_id), len(harness.log)))
    assert harness.responses[call].results[0].error == OK
    return sum(entry.callcount for entry in profile.getstats()) / brokers


def test_report_costs_no_more_with_many_brokers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Controller, "validate", lambda _: None)  # Only tests call it, and it visits the whole state.
    assert calls_per_report(48) <= 1.1 * calls_per_report(3)


def calls_for_creation(topics: int) -> int:
    harness = Harness()
    harness.broker(0, pool=1)
    harness.send(create(*(spec(f"old{number}") for number in range(topics)), timeout_ms=0))
    harness.send(create(spec("counts-the-others")))
    with cProfile.Profile() as profile:
        harness.send(create(spec("new")))
    return sum(entry.callcount for entry in profile.getstats())


def test_creation_costs_no_more_beside_many_topics(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Controller, "validate", lambda _: None)
    assert calls_for_creation(200) <= 1.1 * calls_for_creation(2)


def calls_for_placement(brokers: int) -> int:
    harness = Harness()
    for broker_id in range(brokers):
        harness.broker(broker_id, pool=1)
    placer = ReplicaPlacer(harness.state)
    with cProfile.Profile() as profile:
        for _ in range(100):
            placer.place(3)
    return sum(entry.callcount for entry in profile.getstats())


def test_placement_makes_no_python_call_for_each_broker() -> None:
    assert calls_for_placement(48) <= 1.1 * calls_for_placement(3)


def calls_for_change(reassignments: int) -> int:
    cluster = Cluster(partitions=reassignments, brokers=4)
    for number in range(reassignments):
        assert cluster.reassign([1, 2, 3], number) == OK
    with cProfile.Profile() as profile:
        cluster.call(AllocateProducerIds(0))
    return sum(entry.callcount for entry in profile.getstats())


def test_change_does_not_visit_reassignments_that_are_still_copying(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Controller, "validate", lambda _: None)
    assert calls_for_change(48) <= 1.1 * calls_for_change(3)
