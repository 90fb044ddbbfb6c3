"""Counts the epochs and the loops of one rank, in memory that it shares with the workers of its `DataLoader`."""

from __future__ import annotations

import ctypes
import os
import weakref
from multiprocessing.context import get_spawning_popen
from multiprocessing.sharedctypes import RawValue
from typing import Any

from rayqueue.errors import ConfigError
from rayqueue.pipelines.datasets.train_processes import find_loader_worker

# A worker that starts late still finds its loop among this many later ones.
_REMEMBERED_LOOPS = 64


class Progress(ctypes.Structure):
    """The epoch that was selected last, and the loops since then.

    `set_epoch`, `load_state_dict` and the last batch of a loop in the rank's own process select an epoch. Its first
    loop uses that selection. Each further loop is a *restart*, except for the loop after a look through workers.

    Attributes:
        epoch: The selected epoch.
        is_resumed: Whether that epoch continues from a loaded state.
        is_set: Whether `set_epoch` has selected that epoch.
        checkpoint_id: Identifies the last loaded state. A worker that has started earlier lacks that state.
        loops: The number of loops since the selection, without the looks in the rank's own process.
        has_look: Whether the first of these loops ran in workers and is presumed to be a look.
        has_workers: Whether the last of these loops runs in workers, so that its position is unknown.
        moves: How often a loaded state or a new loop in the rank's own process has taken the position.
    """

    _fields_ = (
        ("epoch", ctypes.c_int64),
        ("is_resumed", ctypes.c_bool),
        ("is_set", ctypes.c_bool),
        ("checkpoint_id", ctypes.c_int64),
        ("loops", ctypes.c_int64),
        ("has_look", ctypes.c_bool),
        ("has_workers", ctypes.c_bool),
        ("moves", ctypes.c_int64),
        ("_loop_ids", ctypes.c_int64 * _REMEMBERED_LOOPS),
    )

    def select(self, epoch: int, is_resumed: bool = False, is_set: bool = False) -> None:
        """Selects the epoch of the next loop."""
        self.epoch, self.is_resumed, self.is_set = epoch, is_resumed, is_set
        self.loops, self.has_look, self.has_workers = 0, False, False

    def join(self, loop_id: int) -> int:
        """Counts a loop if it is new, and returns the number of loops before it.

        The workers of one loop need no lock, because they write the same values.
        """
        count: int = self.loops
        for number in reversed(range(count)[-_REMEMBERED_LOOPS:]):
            if self._loop_ids[number % _REMEMBERED_LOOPS] == loop_id:
                return number
        self._loop_ids[count % _REMEMBERED_LOOPS] = loop_id
        self.loops = count + 1
        return count

    def restarts(self, earlier_loops: int) -> int:
        """Returns the number of restarts up to and including the loop that follows some loops."""
        return max(0, earlier_loops - int(self.has_look))

    def take_position(self) -> int:
        """Makes all running loops raise with their next batch. Returns the value for `check_has_position`."""
        self.moves += 1
        return int(self.moves)

    def check_has_position(self, move: int) -> None:
        """Raises `ConfigError` if the position has been taken since `moves` had a value."""
        if self.moves != move:
            raise ConfigError(
                "This loop cannot continue, because another loop or load_state_dict has moved the position of its "
                "iterator. A checkpoint would omit or repeat records. Call train_iterator again for the other loop."
            )


class SharedProgress:
    """A `Progress` in memory that a process shares with the workers of its `DataLoader`, forked or spawned.

    Any other copy is independent, and starts with the values from the time of its fork or pickle. For example, ranks
    that were forked from one parent count their epochs separately.

    Args:
        values: The bytes of the progress with which an independent copy starts.
        memory: The memory of the process that has spawned this one.
    """

    def __init__(self, values: bytes = bytes(Progress()), memory: Progress | None = None) -> None:
        self._values = values
        self._memory = memory
        self._owner_pid: int | None = None
        _instances.add(self)

    def get(self) -> Progress:
        """Returns the progress, whose attributes the caller may change."""
        is_inherited = self._owner_pid != os.getpid()
        if self._memory is None or (is_inherited and find_loader_worker() is None):
            memory: Any = RawValue(Progress)
            ctypes.memmove(ctypes.addressof(memory), self._values, len(self._values))
            self._memory, self._owner_pid = memory, os.getpid()
        return self._memory

    def prepare_copy(self) -> None:
        """Gives this process its own memory, which a worker can inherit, and saves the values for any other copy."""
        self._values = bytes(self.get())

    def __reduce__(self) -> tuple[Any, ...]:
        self.prepare_copy()
        return SharedProgress, (self._values, None if get_spawning_popen() is None else self._memory)


_instances: weakref.WeakSet[SharedProgress] = weakref.WeakSet()


def _before_fork() -> None:
    for progress in list(_instances):
        progress.prepare_copy()


os.register_at_fork(before=_before_fork)
