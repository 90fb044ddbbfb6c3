"""Every process reports each change to the controller, so the work for one report must not grow with the cluster."""

from __future__ import annotations

import cProfile

import pytest

from rayqueue.server.controller.controller import Applied, Controller
from tests.controller.unit.harness import OK, Harness, create, spec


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
