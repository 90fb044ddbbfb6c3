"""Finds the role of this process in a training run: its rank, and its number among the workers of a `DataLoader`.

This module never imports PyTorch or Ray Train. A process that uses one of them has already imported it.
"""

from __future__ import annotations

import os
import sys
import traceback
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from rayqueue.client.arguments import as_int64
from rayqueue.errors import ConfigError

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

    A trial of Ray Tune is the only rank, unless it has created a process group.

    Raises:
        ConfigError: Only one of `RANK` and `WORLD_SIZE` is set, or their values are invalid.
    """
    is_trial = False
    if (train := sys.modules.get("ray.train")) is not None:
        try:
            context = train.get_context()
            return Rank(context.get_world_rank(), context.get_world_size())
        except RuntimeError:
            pass  # This process is not a worker of Ray Train.
        except DeprecationWarning:  # Ray raises it in a trial.
            is_trial = True
    distributed = sys.modules.get("torch.distributed")
    if distributed is not None and distributed.is_available() and distributed.is_initialized():
        return Rank(distributed.get_rank(), distributed.get_world_size())
    if is_trial:
        return ALONE
    values = [os.environ.get(name) for name in ("RANK", "WORLD_SIZE")]
    if values == [None, None]:
        return None
    return parse_rank(*(int(value) if value and value.isdecimal() else value for value in values))


class LoaderWorker(NamedTuple):
    """A worker of a `DataLoader`. `loader_seed` is the same in the workers that the loader has started together."""

    number: int
    size: int
    loader_seed: int


def find_loader_worker() -> LoaderWorker | None:
    """Returns this process as a worker of a `DataLoader`, or None if it is not one."""
    data = sys.modules.get("torch.utils.data")
    info = None if data is None else data.get_worker_info()
    return None if info is None else LoaderWorker(info.id, info.num_workers, info.seed - info.id)


def check_is_not_divided_again(rank: Rank) -> None:
    """Raises `ConfigError` if one of Accelerate's classes reads a rank's share, or starts a worker that does.

    Those classes leave no mark on the dataset, which can also be inside one of the user's. Only the stack shows them.
    """
    if rank.size > 1 and any(
        frame.f_globals.get("__name__") == "accelerate.data_loader"
        and frame.f_code.co_qualname.startswith(_ACCELERATE_DIVIDERS)
        for frame, _ in traceback.walk_stack(sys._getframe())
    ):
        raise ConfigError(
            f"Accelerate would omit records, because the iterator has already divided them among {rank.size} "
            "ranks. Do not pass its DataLoader to prepare(). With Hugging Face's Trainer, override "
            "get_train_dataloader to return accelerate.data_loader.DataLoaderShard(iterator, batch_size=None)."
        )


@dataclass
class Role:
    """Determines which part of a range an iterator reads, in the process that has created it and in its copies.

    Attributes:
        topic: The name of the topic.
        given_rank: The rank that the caller has passed.
        is_divided_by_caller: Whether the caller has passed that rank inside a worker, so that it counts the workers.
        naming_pid: The process that has resolved a topic name. Its copies have the same range, but others may not.
        sender_rank: The rank of the process that has pickled this copy. A spawned worker has no process group.
        receiver_pid: The process that has unpickled this copy.
    """

    topic: str
    given_rank: Rank | None = None
    is_divided_by_caller: bool = False
    naming_pid: int | None = None
    sender_rank: Rank | None = None
    receiver_pid: int | None = None

    def rank(self) -> Rank:
        """Returns the current rank, or raises `ConfigError` if the other ranks may have another range."""
        # A spawned worker has received this copy from its own rank. A forked one may inherit a copy from another rank.
        is_spawned_worker = find_loader_worker() is not None and self.receiver_pid == os.getpid()
        parent_rank = self.sender_rank if is_spawned_worker else None
        rank = self.given_rank or parent_rank or find_rank() or self.sender_rank or ALONE
        self._check_range_is_common(rank)
        return rank

    def worker(self) -> LoaderWorker | None:
        """Returns this process as one of the workers that divide the rank's batches, or None."""
        return None if self.is_divided_by_caller else find_loader_worker()

    def _check_range_is_common(self, rank: Rank) -> None:
        worker = self.worker()
        is_own_range = self.naming_pid == os.getpid()
        is_range_of_rank = is_own_range or (worker is not None and self.naming_pid == os.getppid())
        differs_among_workers = is_own_range and worker is not None and worker.size > 1
        if differs_among_workers or (is_range_of_rank and rank.size > 1):
            raise ConfigError(
                "All ranks and their workers must read the same range. Call "
                f"rayqueue.topic_range({self.topic!r}) once, and pass the result to every train_iterator."
            )

    def __getstate__(self) -> dict[str, Any]:
        rank = self.sender_rank
        # A launcher can set only some of its variables at first. The copy then finds its rank when it is used.
        with suppress(ConfigError):
            rank = self.given_rank or find_rank() or rank
        self._check_range_is_common(rank or ALONE)
        check_is_not_divided_again(rank or ALONE)  # A spawned worker lacks the stack of its parent.
        return vars(self) | {"sender_rank": rank, "naming_pid": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, receiver_pid=os.getpid())
