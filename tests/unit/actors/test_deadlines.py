"""An actor's deadlines: none is missed, and none comes early, however they are moved."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from rayqueue.actors.replication.deadlines import Deadlines

turns = st.lists(st.tuples(st.integers(0, 5), st.sampled_from("abc"), st.none() | st.integers(0, 12)))


@given(turns)
def test_exactly_those_are_due_whose_last_deadline_has_come(turns: list[tuple[int, str, int | None]]) -> None:
    deadlines = Deadlines[str]()
    model: dict[str, int | None] = {}
    now_ms = 0
    for passed_ms, machine, in_ms in turns:
        now_ms += passed_ms
        due = [one for one, due_ms in model.items() if due_ms is not None and due_ms <= now_ms]
        assert sorted(deadlines.take_due(now_ms)) == sorted(due)
        assert deadlines.first_ms is None or deadlines.first_ms > now_ms, "the loop would not sleep"
        model |= dict.fromkeys(due)
        model[machine] = None if in_ms is None else now_ms + in_ms
        deadlines.set(machine, model[machine])
        for due_ms in model.values():
            assert due_ms is None or (deadlines.first_ms is not None and deadlines.first_ms <= due_ms)
