"""A cursor that comes upon damage: whom it asks, how long it waits, and what the user hears."""

from __future__ import annotations

from rayqueue import errors
from rayqueue.client.consumer.core.effects import Repair
from rayqueue.errors import BrokerNotAvailable, CorruptRecord
from tests.unit.client.consumer.fake_leader import Bench
from tests.unit.client.consumer.test_fetch_followers import HERE, LEADER, following


def damaged(bench: Bench) -> Repair:
    """The leader sends offsets 0 to 4, and they are damaged."""
    cursor = next(iter(bench.machine.cursors.values()), None) or bench.assign()
    bench.run()
    bench.send(0, 0, 5)
    bench.machine.repairs.damaged(cursor, 0, "bits", 5)
    (repair,) = [effect for effect in bench.run() if isinstance(effect, Repair)]
    assert not bench.subscribed and not cursor.has_records and bench.machine.error() is None
    return repair


def test_what_was_repaired_is_read_again_but_only_once() -> None:
    bench = Bench()
    repair = damaged(bench)
    bench.machine.repairs.ended(repair, None)
    bench.run()
    assert bench.newest().offset == 0
    bench.machine.repairs.damaged(repair.cursor, 0, "bits", 5)
    assert all("0, 5))" in str(bench.machine.error()) for _ in range(2))


def test_while_a_copy_may_exist_nobody_is_told_to_skip() -> None:
    bench = Bench()
    bench.machine.repairs.ended(damaged(bench), BrokerNotAvailable("broker 2 is away"))
    error = bench.machine.error()
    assert isinstance(error, CorruptRecord) and "broker 2 is away" in str(error)
    damaged(bench)


def test_an_answer_from_before_a_seek_counts_for_nothing() -> None:
    bench = Bench()
    old = damaged(bench)
    bench.machine.seek(old.cursor, 0)
    damaged(bench)
    bench.machine.repairs.ended(old, CorruptRecord("no copy"))
    assert bench.run() == [] and bench.machine.error() is None


def test_what_came_before_a_missing_batch_is_handed_out_meanwhile() -> None:
    bench = Bench()
    cursor = bench.assign()
    bench.run()
    bench.send(0, 0, 5)
    bench.tell(error=errors.CorruptRecord.code, message="gone")
    assert [effect.offset for effect in bench.run() if isinstance(effect, Repair)] == [5]
    assert cursor.has_records


def test_nobody_waits_for_a_follower_to_repair() -> None:
    bench, cursor = following()
    bench.machine.repairs.damaged(cursor, 10, "bits", 11)
    (repair,) = [effect for effect in bench.go() if isinstance(effect, Repair)]
    assert repair.follower == HERE and bench.reads_from == [LEADER]
    bench.machine.repairs.ended(repair, CorruptRecord("no copy"))
    assert bench.machine.error() is None
