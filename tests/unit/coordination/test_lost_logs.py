"""Replicas that find less on their disk than was durable: with whom they are compared."""

from __future__ import annotations

from rayqueue.coordination.controller import SessionOpened
from rayqueue.protocol.controller import Reassignment, ReassignPartitionsRequest
from tests.unit.coordination.test_unclean import Machines


def test_one_that_is_just_being_added_and_led_is_compared_with_the_others_when_it_has_lost_records() -> None:
    machines = Machines(**{"min.insync.replicas": "1"})
    for broker_id in (3, 4):
        machines.broker(broker_id, pool=1)
        machines.step(SessionOpened(f"i{broker_id}.0.0"))
    before = machines.partition.replicas
    change = Reassignment(machines.partition.topic_id, 0, [3, 4])
    assert machines.call(ReassignPartitionsRequest([change])).results[0].error == ""
    assert machines.ask(sorted([*before, 3])) == ""
    for broker_id in before:
        machines.lose(broker_id)
    assert machines.now[:2] == (3, [3]), "the fourth is still copying"
    machines.lose_records(3)
    assert machines.unclean == [3, *before]
    for broker_id in before:
        machines.start(broker_id, unclean=False)
        machines.report(broker_id, 0, 10)
        assert machines.partition.leader == -1
    machines.report(3, 1, 99)
    assert machines.partition.leader == 3


def test_one_out_of_sync_is_compared_too_when_the_last_eligible_one_starts_uncleanly_after_a_loss() -> None:
    machines = Machines()
    first, second, third = machines.partition.replicas
    for broker_id in (third, second):
        machines.lose(broker_id)
    assert machines.now[:3] == (first, [first], [second])
    machines.lose_records(first)
    machines.start(second)
    machines.report(first, 0, 5)
    machines.report(second, 0, 6)
    assert machines.partition.leader == -1
    machines.start(third, unclean=False)
    machines.report(third, 0, 7)
    assert machines.partition.leader == third
