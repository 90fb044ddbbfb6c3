"""Finds the role of this process in a training run, and shares the progress of an epoch with a `DataLoader`'s workers.

This module never imports PyTorch or Ray Train. A process that uses one of them has already imported it.
"""

from __future__ import annotations

import ctypes
import os
import sys
import traceback
import weakref
from multiprocessing.context import get_spawning_popen
from multiprocessing.sharedctypes import RawValue
from typing import Any, NamedTuple

from rayqueue.client.arguments import as_int64
from rayqueue.errors import ConfigError

_MAX_LOADER_WORKERS = 1024
# The classes with which Accelerate's `prepare` divides an `IterableDataset` among the ranks.
_ACCELERATE_DIVIDERS = ("DataLoaderDispatcher.", "IterableDatasetShard.")


class Rank(NamedTuple):
    """One of several processes that divide some work. `number` is between 0 and `size - 1`."""

    number: int
    size: int


ALONE = Rank(0, 1)


def parse_rank(rank: Any, world_size: Any) -> Rank:
    """Returns a rank, or raises `ConfigError` if a value is missing or out of range."""
    number, size = as_int64(rank), as_int64(world_size)
    if number is None or size is None or not 0 <= number < size:
        raise ConfigError(
            f"rank must be between 0 and world_size - 1, but rank is {rank!r} and world_size is {world_size!r}. Pass "
            "both to train_iterator, or initialize torch.distributed before you use the iterator."
        )
    return Rank(number, size)


def find_rank() -> Rank | None:
    """Returns the rank from Ray Train, `torch.distributed` or the variables of `torchrun`, or None if none has one.

    Raises:
        ConfigError: Only one of `RANK` and `WORLD_SIZE` is set, or their values are invalid.
    """
    if (train := sys.modules.get("ray.train")) is not None:
        try:
            context = train.get_context()
            return Rank(context.get_world_rank(), context.get_world_size())
        except RuntimeError:
            pass  # This process is not a worker of Ray Train.
    distributed = sys.modules.get("torch.distributed")
    if distributed is not None and distributed.is_available() and distributed.is_initialized():
        return Rank(distributed.get_rank(), distributed.get_world_size())
    values = [os.environ.get(name) for name in ("RANK", "WORLD_SIZE")]
    if values == [None, None]:
        return None
    return parse_rank(*(int(value) if value and value.isdecimal() else value for value in values))


def find_loader_worker() -> Rank | None:
    """Returns the number of this process among the workers of a `DataLoader`, or None if it is not one of them."""
    data = sys.modules.get("torch.utils.data")
    info = None if data is None else data.get_worker_info()
    return None if info is None else Rank(info.id, info.num_workers)


def is_called_by_accelerate_divider() -> bool:
    """Returns whether a caller is one of Accelerate's classes that divide a dataset among the ranks.

    They leave no mark on the dataset, so only the stack shows them. A spawned worker lacks the frames of its parent,
    and therefore misses a `DataLoaderDispatcher`.
    """
    return any(
        frame.f_globals.get("__name__") == "accelerate.data_loader"
        and frame.f_code.co_qualname.startswith(_ACCELERATE_DIVIDERS)
        for frame, _ in traceback.walk_stack(sys._getframe())
    )


class EpochProgress(ctypes.Structure):
    """What the loops of one rank have in common, whichever process runs them.

    Attributes:
        epoch: The current epoch.
        checkpoint_id: Identifies the last state that was loaded. A worker that has started earlier lacks that state.
        is_resumed: Whether the first loop of this epoch continues from that state.
        has_workers: Whether the last loop of this epoch ran in the workers of a `DataLoader`.
    """

    _fields_ = (
        ("epoch", ctypes.c_int64),
        ("checkpoint_id", ctypes.c_int64),
        ("is_resumed", ctypes.c_bool),
        ("has_workers", ctypes.c_bool),
        ("_loops", ctypes.c_int64 * _MAX_LOADER_WORKERS),
    )

    def start_epoch(self, epoch: int, is_resumed: bool) -> None:
        """Starts an epoch, so that the next loop counts as its first one."""
        self.epoch, self.is_resumed, self.has_workers = epoch, is_resumed, False
        self._loops[:] = [0] * _MAX_LOADER_WORKERS

    def count_loop(self, worker: Rank) -> int:
        """Records that a worker has started its part of a loop, and returns the number of earlier loops in this epoch.

        The workers start at different times, so each has its own counters. Together they advance all counters, so the
        next loop may have any number of workers.
        """
        earlier: int = self._loops[worker.number]
        for counter in range(worker.number, _MAX_LOADER_WORKERS, worker.size):
            self._loops[counter] = earlier + 1
        return earlier


class SharedProgress:
    """An `EpochProgress` in memory that a process shares with the workers of its `DataLoader`, forked or spawned.

    Any other copy is independent, and starts with the values from the time of its fork or pickle. For example, ranks
    that were forked from one parent count their epochs separately.

    Args:
        values: The bytes of the progress with which an independent copy starts.
        memory: The memory of the process that has spawned this one.
    """

    def __init__(self, values: bytes = bytes(EpochProgress()), memory: EpochProgress | None = None) -> None:
        self._values = values
        self._memory = memory
        self._owner_pid: int | None = None
        _instances.add(self)

    def get(self) -> EpochProgress:
        """Returns the progress, whose attributes the caller may change."""
        is_inherited = self._owner_pid != os.getpid()
        if self._memory is None or (is_inherited and find_loader_worker() is None):
            memory: Any = RawValue(EpochProgress)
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
