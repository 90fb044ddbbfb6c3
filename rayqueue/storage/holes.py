"""What a log remembers of records that it lacks: a new `hole`, and the range of those that it had to accept."""

from __future__ import annotations

from rayqueue.storage.durability import Durability
from rayqueue.storage.state import LogState


def deleted_below(state: LogState) -> int:
    """See `Log.deleted_below`."""
    return min(state.damaged_from, state.log_start) if state.log_start <= state.damaged_below else state.log_start


def has_accepted(state: LogState) -> bool:
    """Whether a hole that nobody could fill lies in the log, or ends at its start."""
    return state.damaged_below >= max(1, state.log_start)


def note(state: LogState, durability: Durability, start: int, end: int) -> None:
    """See `Log.note_hole`."""
    with durability.alone():
        before, known = state.hole, state.hole or (start, end)
        state.hole = min(start, known[0]), max(end, known[1])
        try:
            state.files.make_directory(state.directory)  # that may be what is lost
            durability.note_rewrite()
        except OSError as error:
            state.hole = before
            raise state.refused(error) from error


def forget(state: LogState, durability: Durability) -> None:
    """See `Log.forget_hole`."""
    with durability.alone():
        if state.hole is not None and state.hole[1] <= state.log_end:  # else it has been cut off
            _accept(state, *state.hole)
        state.hole = None
        durability.note()


def inherit(state: LogState, durability: Durability, start: int, end: int) -> None:
    """See `Log.inherit_hole`."""
    if state.log_start == state.log_end and start < deleted_below(state) <= end:
        with durability.noting():
            _accept(state, start, state.log_start)
            durability.note()


def _accept(state: LogState, start: int, end: int) -> None:
    state.damaged_from = min(state.damaged_from, start) if has_accepted(state) else start
    state.damaged_below = max(state.damaged_below, end)


def give_up(state: LogState, durability: Durability, offset: int) -> None:
    """See `Log.give_up`."""
    offset = min(offset, state.log_start)
    if deleted_below(state) < offset:
        with durability.noting():
            state.damaged_from = max(state.damaged_from, offset)
            if state.damaged_below <= offset:
                state.damaged_below = 0
            durability.note()
