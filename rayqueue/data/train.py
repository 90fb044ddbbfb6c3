"""`train_iterator`, which feeds a range to data-parallel training.

`TrainIterator` is the dataset, and each loop over it is a cursor with its own plan and prefetch thread. `train_plan`
divides the range, `train_source` reads it, and `train_processes` finds the rank and the workers of a `DataLoader`.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from queue import SimpleQueue
from typing import Any, Self

from rayqueue.client.arguments import as_int64, column_names, positive_int
from rayqueue.client.conversion.batch_formats import ReaderBatchFormat, optional_converter
from rayqueue.config.clients import AdminConfig, ConsumerConfig
from rayqueue.config.names import check_no_address
from rayqueue.data.connection import connect
from rayqueue.data.reader import warn_about_pickles
from rayqueue.data.topic_range import (
    IsolationLevel,
    OnMissing,
    TopicRange,
    ValueFormat,
    parse_on_missing,
    resolve_range,
)
from rayqueue.data.train_plan import SHUFFLE_SHARDS, TrainingPlan
from rayqueue.data.train_processes import (
    ALONE,
    Rank,
    SharedProgress,
    find_loader_worker,
    find_rank,
    is_called_by_accelerate_divider,
    parse_rank,
)
from rayqueue.data.train_source import PatientReader, TrainingSource
from rayqueue.errors import ConfigError, RayQueueError

log = logging.getLogger("rayqueue.data")

_STATE_FORMAT = 1
# The time that `close` waits for the prefetch thread, which may be running the user's `collate` function.
_CLOSE_TIMEOUT_S = 5.0


def train_iterator(
    source: str | TopicRange,
    batch_size: int = 256,
    *,
    rank: int | None = None,
    world_size: int | None = None,
    columns: Sequence[str] | None = None,
    value_format: ValueFormat | None = None,
    batch_format: ReaderBatchFormat = "pyarrow",
    collate: Callable[[Any], Any] | None = None,
    shuffle: bool = False,
    seed: int = 0,
    drop_last: bool = False,
    prefetch: int = 2,
    on_missing: OnMissing = "error",
    isolation_level: IsolationLevel = "read_committed",
    allow_pickle: bool = False,
    **settings: Any,
) -> TrainIterator:
    """Creates a resumable dataset with one rank's share of a topic range. Each loop over it is one epoch.

    Every rank receives the same number of batches, so collective operations do not hang. To achieve this, an epoch
    omits its last records if there are fewer of them than ranks, and logs a warning. A single rank always receives
    all records. With `drop_last`, an epoch omits up to one batch per rank, without a warning.

    Args:
        source: A `TopicRange`, which must be the same on all ranks. A topic name means the topic's current records.
            Several ranks cannot each pass a name, because the topic may grow between their calls.
        batch_size: The number of records in each batch of one rank. On a compacted topic or with
            `on_missing="earliest"`, it counts offsets, so batches may be smaller or empty.
        rank: The rank of this process. By default, the iterator asks Ray Train, `torch.distributed` and the variables
            `RANK` and `WORLD_SIZE` each time that it is used, in this order. Without any of them, it is the only rank.
        world_size: The number of ranks. Pass it together with `rank`. To read all records on one of several ranks, pass
            `rank=0, world_size=1`.
        columns: The columns to return, in this order. Other columns are not decoded.
        value_format: Decodes the values of an untyped topic into columns. It is `"registry"` for Avro, Protobuf and
            JSON from the serializers of a schema registry, or `"json"` for plain JSON. The consumer settings
            `key_format`, `value_schema`, `on_bad_value` and `schema_registry_url` go with it.
        batch_format: `"pyarrow"` for a `pyarrow.Table`, `"pandas"` for a DataFrame, or `"numpy"` or `"torch"` for a
            dict from column name to array. A scalar column has shape `(batch_size,)`, a fixed-size list of length `n`
            has shape `(batch_size, n)`, and a fixed-shape tensor has shape `(batch_size, *shape)`. Lists and ragged
            tensors become a NumPy array of arrays, or a list with one PyTorch tensor for each row. NumPy arrays may be
            read-only. PyTorch supports numbers, booleans and times (as int64), so its default columns omit `topic`.
        collate: A function that transforms each batch. It runs on the prefetch thread.
        shuffle: Whether to read the range in a different order in each epoch. The iterator shuffles blocks of a few
            thousand records, and takes its records from 16 blocks in turn. It caches up to about 700 MiB.
        seed: The seed of the shuffle. It must be the same on all ranks.
        drop_last: Whether to omit a final batch that is smaller than `batch_size`.
        prefetch: The number of batches to prepare in advance.
        on_missing: What to do if retention has deleted part of the range. `"error"` raises `OffsetOutOfRange`, and
            `"earliest"` skips the deleted records and logs a warning.
        isolation_level: With `"read_committed"`, a partition ends before its first open transaction, and aborted
            records are skipped. `"read_uncommitted"` includes the records of open and aborted transactions.
        allow_pickle: Whether to unpickle columns of Python objects, which can run any code. By default they contain the
            pickled bytes.
        **settings: Consumer settings, such as `cluster`, `bootstrap_servers` and `token`.

    Raises:
        ConfigError: An argument is invalid, or `source` is a topic name and `world_size` is above 1.
        SchemaMismatch: The topic does not have one of the requested columns.
        UnknownTopicOrPartition: The topic does not exist, or was recreated after the range was resolved.
    """
    given_rank = None if rank is None and world_size is None else parse_rank(rank, world_size)
    names = column_names(columns)
    optional_converter(batch_format, names)  # An invalid format fails here, and not in the first loop.
    batch_size = positive_int(batch_size, "batch_size")
    prefetch = positive_int(prefetch, "prefetch")
    on_missing = parse_on_missing(on_missing)
    check_no_address(source)
    options = ConsumerConfig.normalize(
        {name: settings.pop(name) for name in list(settings) if not AdminConfig.find(name)}
    )
    with connect(settings) as (client, connection):
        connection |= {"allow_pickle": allow_pickle, "isolation_level": isolation_level, "value_format": value_format}
        connection |= options
        info, offsets = resolve_range(client, connection, source, on_missing=on_missing)
    training_source = TrainingSource.look_up(connection, info, offsets, on_missing, shuffle)
    layout = training_source.layout()
    # A checkpoint that the caller loads later may have a version in which a dropped column still exists.
    former_names = layout.schema.former_names.current if layout.schema.former_names else {}
    existing = names and [name for name in names if former_names.get(name, name) is not None]
    warn_about_pickles(info.name, layout.project(existing).schema)
    batching = _Batching(batch_size, names, batch_format, collate, shuffle, seed, drop_last, prefetch)
    return TrainIterator(training_source, batching, given_rank, is_named=not isinstance(source, TopicRange))


@dataclass(frozen=True)
class _Batching:
    """The arguments of `train_iterator` that determine the batches."""

    batch_size: int
    columns: tuple[str, ...] | None
    batch_format: ReaderBatchFormat
    collate: Callable[[Any], Any] | None
    shuffle: bool
    seed: int
    drop_last: bool
    prefetch: int

    def plan(self, source: TrainingSource, remaining: TopicRange, epoch: int, world_size: int) -> TrainingPlan:
        """Returns the plan for the remaining offsets of an epoch."""
        records = remaining - source.gaps
        slices = source.block_shuffle().order(records, self.seed, epoch) if self.shuffle else records
        shards = SHUFFLE_SHARDS if self.shuffle else 1
        return TrainingPlan(slices, world_size, shards, self.batch_size, self.drop_last, source.gaps)

    def start_prefetcher(self, source: TrainingSource, plan: TrainingPlan, rank: int, steps: range) -> Prefetcher:
        """Starts to read, convert and collate a rank's batches for some steps."""
        convert = optional_converter(self.batch_format, self.columns)
        reader = PatientReader(source.reader_settings, source.on_missing)
        tables = source.read_batches(reader, plan, rank, steps, self.columns)
        batches = tables if convert is None else map(convert, tables)
        collated = batches if self.collate is None else map(self.collate, batches)
        return Prefetcher(collated, self.prefetch, reader.stop, reader.close)


class TrainIterator:
    """The dataset that `train_iterator` returns. It follows the conventions of PyTorch's `DataLoader`.

    Each loop starts at the beginning of the current epoch, and an epoch ends when its last batch is returned. Only the
    first loop after `load_state_dict`, or after an error of the iterator itself, continues within an epoch.

    If PyTorch has been imported, the object is an `IterableDataset`. In a `DataLoader` with `batch_size=None`, the
    workers divide the rank's batches. They cannot count the epochs, so call `set_epoch` before each loop. The object
    survives a fork, and it can be pickled if `collate` can.
    """

    # Lightning reads this attribute of a validation loader that has a `sampler`.
    batch_sampler = None

    def __init__(self, source: TrainingSource, batching: _Batching, rank: Rank | None, is_named: bool) -> None:
        self._source = source
        self._batching = batching
        self._given_rank = rank
        # The rank of the process that has pickled this copy. A spawned worker has no process group.
        self._sender_rank: Rank | None = None
        self._unpickling_pid: int | None = None
        # The process that has resolved a topic name. Its copies have the same range, but other processes may not.
        self._naming_pid = os.getpid() if is_named else None
        # A caller that passes a rank inside a worker has already accounted for the other workers.
        self._is_divided_by_caller = rank is not None and find_loader_worker() is not None
        self._progress = SharedProgress()
        self._checkpoint_id = 0
        self._resumed_offsets = source.whole
        # The plan of the loop that has last returned a batch in this epoch, and the number of steps that it has taken.
        self._position: tuple[TrainingPlan, int] | None = None
        self._loaded_epoch = 0  # The epoch of the last state, until a loop has started.
        self._reported_length: int | None = None
        self._seeks = 0  # A loop that has started before the last seek no longer moves the position.
        self._prefetchers: weakref.WeakSet[Prefetcher] = weakref.WeakSet()
        if rank is not None:
            self._check_range_is_common(rank)

    # Epochs

    @property
    def epoch(self) -> int:
        """The current epoch, counted from 0. It determines the order of a shuffle."""
        return int(self._progress.get().epoch)

    @epoch.setter
    def epoch(self, epoch: int) -> None:
        self.set_epoch(epoch)

    def set_epoch(self, epoch: int) -> None:
        """Selects the epoch of the next loop, as `DistributedSampler.set_epoch` does. Persistent workers see it too.

        Setting the current epoch keeps a loaded position. Any other epoch discards it.

        Raises:
            ConfigError: The epoch is not a non-negative integer.
        """
        if (number := as_int64(epoch)) is None or number < 0:
            raise ConfigError(f"epoch must be a non-negative integer, not {epoch!r}.")
        progress = self._progress.get()
        if number != self.epoch:
            if number > self.epoch and progress.is_resumed and not progress.has_workers:
                self._warn_about_unfinished_epoch(number)
            self._seek(number)
        elif not progress.is_resumed:
            # The caller repeats the epoch on purpose, as Lightning does for each validation. That needs no warning.
            progress.start_epoch(number, is_resumed=False)
            self._position = None

    def _warn_about_unfinished_epoch(self, next_epoch: int) -> None:
        """A trainer that restores its own count of steps ends a resumed epoch early if the steps are now larger."""
        remaining = self._remaining()
        if remaining and self._resumed_offsets != self._source.whole:
            log.warning(
                "set_epoch(%d) has discarded the last %d offsets of the resumed epoch %d. If your trainer counts the "
                "steps of an epoch, resume it with the batch size and the number of ranks of its checkpoint.",
                next_epoch,
                remaining.offsets,
                self.epoch,
            )

    @property
    def sampler(self) -> Self:
        """The iterator itself. Lightning calls `set_epoch` only on an attribute with this name."""
        return self

    def _seek(self, epoch: int, remaining: TopicRange | None = None) -> None:
        """Starts an epoch. With `remaining`, its first loop reads only those offsets."""
        progress = self._progress.get()
        if remaining is not None:
            self._resumed_offsets = remaining
            self._checkpoint_id = progress.checkpoint_id = hash((tuple(self._source.whole), tuple(remaining)))
        self._position = None
        self._seeks += 1
        progress.start_epoch(epoch, is_resumed=remaining is not None)

    # Ranks and workers

    def _rank(self) -> Rank:
        # A spawned worker has received this copy from its own rank. A forked one may inherit a copy from another rank.
        is_spawned_worker = find_loader_worker() is not None and self._unpickling_pid == os.getpid()
        parent_rank = self._sender_rank if is_spawned_worker else None
        rank = self._given_rank or parent_rank or find_rank() or self._sender_rank or ALONE
        self._check_range_is_common(rank)
        return rank

    def _worker(self) -> Rank | None:
        return None if self._is_divided_by_caller else find_loader_worker()

    def _check_range_is_common(self, rank: Rank) -> None:
        """Raises `ConfigError` if several processes that divide the range have each resolved the topic's name."""
        worker = self._worker()
        is_own_range = self._naming_pid == os.getpid()
        is_range_of_rank = is_own_range or (worker is not None and self._naming_pid == os.getppid())
        differs_among_workers = is_own_range and worker is not None and worker.size > 1
        if differs_among_workers or (is_range_of_rank and rank.size > 1):
            raise ConfigError(
                "All ranks and their workers must read the same range. Call "
                f"rayqueue.topic_range({self._source.whole.topic!r}) once, and pass the result to every train_iterator."
            )

    # Loops

    def __len__(self) -> int:
        """Returns the number of batches in a whole epoch, also after `load_state_dict`. It is the same on all ranks."""
        unshuffled = replace(self._batching, shuffle=False)
        self._reported_length = unshuffled.plan(self._source, self._source.whole, 0, self._rank().size).steps
        return self._reported_length

    def __iter__(self) -> Iterator[Any]:
        """Returns a cursor over the batches of the current epoch.

        The cursor raises the errors of `Consumer.poll` and of `collate`. After such an error, the next loop continues
        after the last batch that was returned. The workers of a `DataLoader` start the epoch again instead.

        Raises:
            ConfigError: The iterator would repeat or omit records. The message names what to change.
        """
        worker = self._worker()
        # A worker counts its loop at once. Its loader may be closed after only the other workers have returned a batch.
        return self._loop() if worker is None else self._loop_in_worker(worker, self._count_loop(worker))

    def _loop(self) -> Iterator[Any]:
        """Yields the batches of a loop in the rank's own process, and moves the position along.

        The loop starts with its first batch, because trainers call `iter` before they set the epoch or load a state.
        """
        rank = self._rank()
        if self.epoch == self._loaded_epoch - 1:
            log.warning(
                "Epoch %d starts again, although the loaded state has finished it. A state from the last batch of an "
                "epoch belongs to the next one, so continue with the iterator's attribute epoch.",
                self.epoch,
            )
        self._loaded_epoch = 0
        plan = self._plan_loop(rank, is_first=self._count_loop(None) == 0)
        seeks = self._seeks
        self._position = plan, 0
        if not plan.steps:
            self._end_epoch(plan)
        step = 0
        try:
            for step, batch in enumerate(self._read(plan, rank, range(plan.steps)), start=1):
                if seeks == self._seeks:
                    self._position = plan, step
                    if step == plan.steps:
                        self._end_epoch(plan)
                yield batch
        except Exception:
            if seeks == self._seeks:
                self._seek(self.epoch, self._source.whole.part(plan.remaining_after(step)))
            raise

    def _loop_in_worker(self, worker: Rank, earlier_loops: int) -> Iterator[Any]:
        """Yields a worker's part of the rank's batches. They are consecutive, so it downloads only their records."""
        rank = self._rank()
        plan = self._plan_loop(rank, is_first=earlier_loops == 0)
        first, end = (plan.steps * number // worker.size for number in (worker.number, worker.number + 1))
        yield from self._read(plan, rank, range(first, end))
        if worker.number == 0:
            self._warn_about_remainder(plan)

    def _count_loop(self, worker: Rank | None) -> int:
        """Returns the number of earlier loops in this epoch, and warns once if the caller seems to repeat records."""
        progress = self._progress.get()
        progress.has_workers = worker is not None
        earlier_loops = progress.count_loop(worker or ALONE)
        # One look at a batch is harmless, unless it has used up a loaded position.
        is_repeating = earlier_loops == (1 if progress.is_resumed else 2)
        if is_repeating and worker is None:
            log.warning(
                "Epoch %d starts again at its first batch, because the loops so far were left early. Call set_epoch() "
                "before each loop, or keep one iter() of the iterator to continue where you have stopped.",
                self.epoch,
            )
        is_first_worker = worker is not None and worker.number == 0
        if is_repeating and is_first_worker and self._batching.shuffle:
            log.warning("The DataLoader repeats the order of epoch %d. Call set_epoch() before each loop.", self.epoch)
        return earlier_loops

    def _plan_loop(self, rank: Rank, is_first: bool) -> TrainingPlan:
        """Returns the plan of a loop. Only the first loop in an epoch can continue from a loaded position."""
        progress = self._progress.get()
        if progress.checkpoint_id != self._checkpoint_id:
            raise ConfigError(
                "load_state_dict was called after the persistent workers of the DataLoader had started, so they lack "
                "that state. Create a new DataLoader after the call."
            )
        if rank.size > 1 and is_called_by_accelerate_divider():
            raise ConfigError(
                f"Accelerate would omit records, because the iterator has already divided them among {rank.size} "
                "ranks. Do not pass its DataLoader to prepare(). With Hugging Face's Trainer, override "
                "get_train_dataloader to return accelerate.data_loader.DataLoaderShard(iterator, batch_size=None)."
            )
        remaining = self._resumed_offsets if progress.is_resumed and is_first else self._source.whole
        return self._batching.plan(self._source, remaining, progress.epoch, rank.size)

    def _read(self, plan: TrainingPlan, rank: Rank, steps: range) -> Iterator[Any]:
        """Yields the batches of some steps. It starts a new prefetch thread after `close` and in a forked child."""
        source = self._source
        while steps:
            with self._batching.start_prefetcher(source, plan, rank.number, steps) as prefetcher:
                self._prefetchers.add(prefetcher)
                while steps and prefetcher.is_running:
                    batch = prefetcher.take()
                    steps = steps[1:]
                    yield batch

    def _end_epoch(self, plan: TrainingPlan) -> None:
        self._warn_about_remainder(plan)
        self._seek(self.epoch + 1)

    def _warn_about_remainder(self, plan: TrainingPlan) -> None:
        if not self._batching.drop_last and (omitted := self._source.whole.part(plan.remaining_after(plan.steps))):
            log.warning(
                "Epoch %d omitted %r, because there were too few records to give every rank another batch.",
                self.epoch,
                omitted,
            )

    # Checkpoints

    def state_dict(self) -> dict[str, Any]:
        """Returns the position after the last returned batch, as a dict that can be serialized as JSON.

        The state is the same on all ranks if they have taken the same number of batches, so call this method between
        training steps. After the last batch of an epoch, it is the beginning of the next epoch.

        Raises:
            ConfigError: The workers of a `DataLoader` read this epoch, so the position is unknown.
        """
        progress = self._progress.get()
        if progress.has_workers or self._worker() is not None:
            raise ConfigError(
                "The position within this epoch is unknown, because the workers of a DataLoader read ahead in their "
                "own processes. Pass num_workers=0 and use the iterator's prefetch and collate. With a plain "
                "DataLoader, you can also save the state between set_epoch() and the loop."
            )
        whole, remaining = self._source.whole, self._remaining()
        state = {"format": _STATE_FORMAT, "epoch": self.epoch, "whole": whole.to_dict(), "left": remaining.to_dict()}
        return state | {"stored_batch_records": self._source.stored_batch_records} if self._batching.shuffle else state

    def _remaining(self) -> TopicRange:
        """Returns the offsets of this epoch that follow the last returned batch."""
        if self._position is not None:
            plan, steps = self._position
            return self._source.whole.part(plan.remaining_after(steps))
        return self._resumed_offsets if self._progress.get().is_resumed else self._source.whole

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Makes the next loop continue from the result of `state_dict`, even with other ranks or another batch size.

        The range in the state replaces the iterator's range, so the batches have the columns that the topic had when
        that range was created.

        Raises:
            ConfigError: The state is invalid or belongs to a different topic.
        """
        source = self._source
        try:
            if state["format"] != _STATE_FORMAT:
                raise ConfigError(
                    f"The state has format {state['format']!r}, but this version of rayqueue reads format "
                    f"{_STATE_FORMAT}."
                )
            whole = TopicRange.from_dict(state["whole"])
            remaining = TopicRange.from_dict(state["left"])
            epoch = int(state["epoch"])
        except (KeyError, TypeError) as error:
            raise ConfigError(f"The value is not a result of TrainIterator.state_dict(): {error!r}") from error
        if (whole.topic, whole.topic_id) != (source.whole.topic, source.whole.topic_id):
            raise ConfigError(f"The state belongs to {whole!r}, not to {source.whole!r}.")
        if whole.to_dict() != source.whole.to_dict():
            source = source.look_up(source.connection, source.info, whole, source.on_missing, self._batching.shuffle)
        # The saved size keeps the order of a shuffle, even if the topic has been tiered since. A state can lack it.
        batch_records = state.get("stored_batch_records", source.stored_batch_records)
        self._source = replace(source, stored_batch_records=positive_int(batch_records, "stored_batch_records"))
        self._naming_pid = None  # All ranks now have the range of the state.
        self._seek(epoch, remaining)
        self._loaded_epoch = epoch
        # Lightning asks for the length before it loads the state, and then ends each epoch after that many steps.
        if (reported := self._reported_length) is not None and len(self) > reported:
            log.warning(
                "An epoch of the state's range has %d batches, but len() has returned %d. A trainer that keeps that "
                "length omits records. Create the iterator from the range of the first run.",
                len(self),
                reported,
            )

    # The object

    def close(self) -> None:
        """Stops the prefetch threads and closes their connections. A loop starts its thread again when it continues."""
        for prefetcher in list(self._prefetchers):
            prefetcher.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<TrainIterator over {self._source.whole!r}, epoch {self.epoch}>"

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """The class that `isinstance` sees. It follows an import of PyTorch, even one after the object's creation."""
        data = sys.modules.get("torch.utils.data")
        return type(self) if data is None else _dataset_class(data.IterableDataset)

    def __reduce__(self) -> tuple[Any, ...]:
        rank = self._sender_rank
        # A launcher can set only some of its variables at first. The copy then finds its rank when it is used.
        with suppress(ConfigError):
            rank = self._given_rank or find_rank() or rank
        self._check_range_is_common(rank or ALONE)
        return _restore_iterator, (vars(self) | {"_sender_rank": rank, "_naming_pid": None, "_prefetchers": None},)


def _restore_iterator(attributes: dict[str, Any]) -> TrainIterator:
    iterator = object.__new__(TrainIterator)
    vars(iterator).update(attributes, _prefetchers=weakref.WeakSet(), _unpickling_pid=os.getpid())
    return iterator


@cache
def _dataset_class(iterable_dataset: type) -> type:
    return type(iterable_dataset)("TrainIterator", (TrainIterator, iterable_dataset), {})  # type: ignore[no-any-return]


class Prefetcher:
    """Runs an iterator on a background thread.

    The thread stops when this object is closed or garbage-collected, and when the process exits. For that reason the
    thread must not hold a reference to this object. A forked child does not inherit the thread.

    Args:
        items: The iterator.
        depth: The maximum number of items that are ready or in progress. It must be at least 1.
        interrupt: Makes the iterator stop waiting. It is called on the thread that closes the prefetcher.
        cleanup: Is called on the background thread when that thread ends.
    """

    def __init__(
        self, items: Iterator[Any], depth: int, interrupt: Callable[[], None], cleanup: Callable[[], None]
    ) -> None:
        free_slots = self._free_slots = threading.Semaphore(depth)
        results: SimpleQueue[tuple[Any, BaseException | None]] = SimpleQueue()
        self._results = results
        closed = threading.Event()
        pid = self._pid = os.getpid()

        def run() -> None:
            try:
                while free_slots.acquire() and not closed.is_set():
                    results.put((next(items), None))
                raise RayQueueError("The iterator is closed.")  # Another thread may be waiting in `take`.
            except BaseException as error:
                results.put((None, error))
            finally:
                cleanup()

        def stop() -> None:
            if os.getpid() != pid:
                return  # The parent's thread may have held one of the locks during the fork.
            closed.set()
            free_slots.release()
            interrupt()
            # The garbage collector can call this function on the background thread itself.
            if thread is not threading.current_thread() and thread.ident is not None:
                thread.join(_CLOSE_TIMEOUT_S)

        thread = threading.Thread(target=run, name="rayqueue-prefetch", daemon=True)
        self._stop = weakref.finalize(self, stop)
        thread.start()

    @property
    def is_running(self) -> bool:
        """Whether this process has the thread, and has not closed it."""
        return self._stop.alive and os.getpid() == self._pid

    def take(self) -> Any:
        """Waits for the next item, or raises the exception that ended the iterator. Do not call it after that."""
        item, error = self._results.get()
        if error is not None:
            raise error
        self._free_slots.release()
        return item

    def close(self) -> None:
        """Stops the thread, and waits a limited time for it to end."""
        self._stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
