"""`train_iterator`, which feeds a range to data-parallel training.

`TrainIterator` is the dataset, and each loop over it is a cursor with its own plan and prefetch thread. `train_plan`
divides the range, `train_source` reads it, `train_processes` finds the rank, and `train_progress` counts the loops.
"""

from __future__ import annotations

import logging
import os
import sys
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import chain
from typing import Any, Self

from rayqueue.client.arguments import as_int64, column_names, positive_int
from rayqueue.client.conversion.batch_formats import ReaderBatchFormat
from rayqueue.client.conversion.batch_slices import BatchConverter
from rayqueue.common.config.clients import AdminConfig, ConsumerConfig
from rayqueue.common.config.names import check_no_address
from rayqueue.errors import ConfigError
from rayqueue.pipelines.datasets.connection import connect
from rayqueue.pipelines.datasets.reader import warn_about_pickles
from rayqueue.pipelines.datasets.topic_range import (
    IsolationLevel,
    OnMissing,
    TopicRange,
    ValueFormat,
    parse_on_missing,
    resolve_range,
)
from rayqueue.pipelines.datasets.train_plan import SHUFFLE_SHARDS, TrainingPlan
from rayqueue.pipelines.datasets.train_prefetch import Prefetcher
from rayqueue.pipelines.datasets.train_processes import (
    LoaderWorker,
    Rank,
    Role,
    check_is_not_divided_again,
    find_loader_worker,
    parse_rank,
)
from rayqueue.pipelines.datasets.train_progress import SharedProgress
from rayqueue.pipelines.datasets.train_source import PatientReader, TrainingSource

log = logging.getLogger("rayqueue.data")

_STATE_FORMAT = 1
# Repeated looks take their orders from epochs that no run reaches.
_EPOCHS_BETWEEN_LOOKS = 1 << 64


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

    A loop counts once it asks for its second batch, so `next(iter(batches))` does not change the next loop. While the
    cluster is unavailable, a loop waits and logs a warning. `collate` runs at the same time as your model, so give a
    random one its own generator.

    Brokers send whole stored batches, so a shuffled epoch usually downloads a quarter to a half more than its range.
    After a shuffled loop that ends early, a single rank gets a new order, and several ranks must call `set_epoch`.

    Args:
        source: A `TopicRange`, which must be the same on all ranks. A topic name means the topic's current records.
            Several ranks cannot each pass a name, because the topic may grow between their calls.
        batch_size: The number of records in each batch of one rank. On a compacted topic or with
            `on_missing="earliest"`, it counts offsets, so batches may be smaller or empty.
        rank: The rank of this process. By default, the iterator asks Ray Train, `torch.distributed` and the variables
            `RANK` and `WORLD_SIZE` each time that it is used, in this order. Without any of them, it is the only rank.
            A trial of Ray Tune ignores the variables.
        world_size: The number of ranks. Pass it together with `rank`. To read all records on one of several ranks, pass
            `rank=0, world_size=1`.
        columns: The columns to return, as in `Consumer.consume_arrow`. Without `tombstone`, the loop raises
            `UnselectedTombstone` at a tombstone of a typed or decoded topic.
        value_format: Decodes the values of an untyped topic into columns. It is `"registry"` for Avro, Protobuf and
            JSON from the serializers of a schema registry, or `"json"` for plain JSON. The consumer settings
            `key_format`, `value_schema`, `on_bad_value` and `schema_registry_url` go with it.
        batch_format: `"pyarrow"` for a `pyarrow.Table`, `"pandas"` for a DataFrame, or `"numpy"` or `"torch"` for a
            dict from column name to array. A scalar column has shape `(batch_size,)`, a fixed-size list of length `n`
            has shape `(batch_size, n)`, and a fixed-shape tensor has shape `(batch_size, *shape)`. Lists and ragged
            tensors become a NumPy array of arrays, or a list with one PyTorch tensor for each row. You can modify any
            array in place. PyTorch supports numbers, booleans and times (as int64), so its default columns omit `topic`
            and a binary `key`.
        collate: A function that transforms each batch. It runs on the prefetch thread, with the loop's current GPU.
        shuffle: Whether to read the range in a different order in each epoch. The iterator shuffles blocks of a few
            thousand records, and takes its records from 16 blocks in turn. It caches up to about 700 MiB.
        seed: The seed of the shuffle. It must be the same on all ranks.
        drop_last: Whether to omit a final batch that is smaller than `batch_size`.
        prefetch: The number of batches to prepare in advance. Without `collate`, the iterator prepares small batches
            together, and can exceed this number by about 1 MiB of records.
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
    BatchConverter.parse(batch_format, names)  # An invalid format fails here, and not in the first loop.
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
    is_divided_by_caller = given_rank is not None and find_loader_worker() is not None
    role = Role(info.name, given_rank, is_divided_by_caller, None if isinstance(source, TopicRange) else os.getpid())
    if given_rank is not None:
        role.rank()  # A topic name for several ranks fails here, and not in the first loop.
    return TrainIterator(training_source, batching, role)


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
        slices = source.shuffled(remaining, self.seed, epoch) if self.shuffle else remaining - source.gaps
        shards = SHUFFLE_SHARDS if self.shuffle else 1
        return TrainingPlan(slices, world_size, shards, self.batch_size, self.drop_last, source.gaps)

    def start_prefetcher(self, source: TrainingSource, plan: TrainingPlan, rank: int, steps: range) -> Prefetcher:
        """Starts to read, convert and collate a rank's batches for some steps."""
        converter = BatchConverter.parse(self.batch_format, self.columns)
        reader = PatientReader(source.reader_settings, source.on_missing)
        batches = source.read_batches(reader, plan, rank, steps, self.columns, converter)
        if self.collate is not None:  # Its results can take a GPU's memory, so `prefetch` limits them exactly.
            batches = ([batch] for batch in map(self.collate, chain.from_iterable(batches)))
        return Prefetcher(batches, self.prefetch, reader.stop, reader.close)


@dataclass(frozen=True)
class _Checkpoint:
    """A position from which a loop continues. `id` is the same for equal positions."""

    epoch: int
    left: TopicRange
    id: int = 0


@dataclass
class _Cursor:
    """One `iter` in the rank's own process. It is a *look* until the caller asks for a second batch, and then a loop.

    Attributes:
        epoch: Its epoch.
        plan: Its plan.
        move: The value of `Progress.moves` when it started, or when it became a loop.
        earlier_looks: The number of looks between the last change of the position and its start.
        steps: The number of batches that it has returned.
        is_open: Whether the caller can still continue it.
    """

    epoch: int
    plan: TrainingPlan
    move: int
    earlier_looks: int
    steps: int = 0
    is_open: bool = True

    @property
    def is_finished(self) -> bool:
        return self.steps == self.plan.steps


class TrainIterator:
    """The dataset that `train_iterator` returns. It follows the conventions of PyTorch's `DataLoader`.

    Each loop is one epoch, which ends when its last batch is returned. If a shuffled loop is left early, the next loop
    starts the next epoch. Several ranks must call `set_epoch` for that. A loop that is left after its first batch is
    only a look, and does not change the next loop, unless that batch is a whole epoch. Only the first loop after
    `load_state_dict`, or after an error of the iterator itself, continues within an epoch.

    If PyTorch has been imported, the object is an `IterableDataset`. In a `DataLoader` with `batch_size=None`, the
    workers divide the rank's batches. The object survives a fork, and it can be pickled if `collate` can.
    """

    # Lightning reads this attribute of a validation loader that has a `sampler`.
    batch_sampler = None

    def __init__(self, source: TrainingSource, batching: _Batching, role: Role) -> None:
        self._source = source
        self._batching = batching
        self._role = role
        self._progress = SharedProgress()
        self._checkpoint = _Checkpoint(0, source.whole)
        self._cursor: _Cursor | None = None  # The loop that has last taken the position.
        self._looks: list[_Cursor] = []  # Since the position last changed: the open looks, and the last one.
        self._loops_in_worker = 0  # The loops of this copy in a worker, which has several if it is persistent.
        self._reported_length: int | None = None
        self._prefetchers: weakref.WeakSet[Prefetcher] = weakref.WeakSet()

    # Epochs

    @property
    def epoch(self) -> int:
        """The current epoch, counted from 0. It determines the order of a shuffle."""
        if (cursor := self._current_cursor()) is not None:
            return cursor.epoch + cursor.is_finished
        return self._start_after(self._progress.get().loops - 1)[0]

    @epoch.setter
    def epoch(self, epoch: int) -> None:
        self.set_epoch(epoch)

    def set_epoch(self, epoch: int) -> None:
        """Selects the epoch of the next loop, as `DistributedSampler.set_epoch` does. Persistent workers see it too.

        Setting the current epoch keeps a loaded position that no loop has used. Any other epoch discards it.

        Raises:
            ConfigError: The epoch is not a non-negative integer.
        """
        if (number := as_int64(epoch)) is None or number < 0:
            raise ConfigError(f"epoch must be a non-negative integer, not {epoch!r}.")
        progress = self._progress.get()
        is_within_epoch = progress.is_resumed and self._checkpoint.left != self._source.whole
        is_skipping = is_within_epoch and number > self.epoch == progress.epoch and not progress.has_workers
        # A trainer that restores its own count of steps ends a resumed epoch early if the steps are now larger.
        if is_skipping and (remaining := self._remaining(self._current_cursor())):
            log.warning(
                "set_epoch(%d) has discarded the last %d offsets of the resumed epoch %d. If your trainer counts the "
                "steps of an epoch, resume it with the batch size and the number of ranks of its checkpoint. If you "
                "shorten your epochs, this is expected.",
                number,
                remaining.offsets,
                self.epoch,
            )
        # Workers read ahead, so they cannot recognize a look. Their loop was one if its epoch is set again.
        is_unused = progress.loops <= (1 if progress.has_workers else 0)
        progress.select(number, is_resumed=progress.is_resumed and number == progress.epoch and is_unused, is_set=True)
        self._looks = []

    @property
    def sampler(self) -> Self:
        """The iterator itself. Lightning calls `set_epoch` only on an attribute with this name."""
        return self

    # Loops

    def __len__(self) -> int:
        """Returns the number of batches in a whole epoch, also after `load_state_dict`. It is the same on all ranks."""
        unshuffled = replace(self._batching, shuffle=False)
        self._reported_length = unshuffled.plan(self._source, self._source.whole, 0, self._role.rank().size).steps
        return self._reported_length

    def __iter__(self) -> Iterator[Any]:
        """Returns a cursor over the batches of one epoch.

        The cursor raises the errors of `Consumer.poll` and of `collate`. After such an error, the next loop continues
        after the last batch that was returned. The workers of a `DataLoader` start from the beginning instead.

        Raises:
            ConfigError: The iterator would repeat or omit records, or another loop has moved the position of this
                one. The message names what to change.
        """
        if (worker := self._role.worker()) is None:
            return self._loop()
        # The workers find their loop by an id, because a loader can be closed before all of them have started.
        self._loops_in_worker += 1
        progress = self._progress.get()
        progress.has_workers = True
        return self._loop_in_worker(worker, progress.join(hash((worker.loader_seed, self._loops_in_worker))))

    def _loop(self) -> Iterator[Any]:
        """Yields the batches of a loop in the rank's own process, and moves the position along.

        The loop starts with its first batch, because trainers call `iter` before they set the epoch or load a state.
        """
        rank = self._role.rank()
        cursor = self._open_cursor(rank)
        try:
            for batch in self._read(cursor.plan, rank, range(cursor.plan.steps)):
                cursor.steps += 1
                is_look = cursor.steps == 1 and cursor is not self._cursor
                if is_look:
                    self._looks = [*(look for look in self._looks if look.is_open), cursor]
                else:
                    self._advance(cursor)
                yield batch
                if is_look:
                    self._count_loop(cursor, rank)
        except Exception:
            if cursor is self._last_loop():
                self._resume(cursor.epoch, self._remaining(cursor))
            raise
        finally:
            cursor.is_open = False

    def _open_cursor(self, rank: Rank) -> _Cursor:
        check_is_not_divided_again(rank)
        progress = self._progress.get()
        epoch, offsets = self._start_after(progress.loops)
        is_whole = offsets == self._source.whole
        looks = self._looks[-1].earlier_looks + 1 if self._looks else 0
        # A program that takes a look in each step needs other batches. Ranks may not have taken the same looks.
        has_new_order = looks >= 2 and self._batching.shuffle and rank.size == 1 and is_whole
        if looks == 2 and not has_new_order:
            _warn_about_restart(epoch)
        order = epoch + looks * _EPOCHS_BETWEEN_LOOKS if has_new_order else epoch
        cursor = _Cursor(epoch, self._batching.plan(self._source, offsets, order, rank.size), progress.moves, looks)
        # A trainer that trusts the length never asks for a second batch if an epoch has only one.
        if cursor.is_finished or (is_whole and cursor.plan.steps == 1):
            self._count_loop(cursor, rank)
        return cursor

    def _loop_in_worker(self, worker: LoaderWorker, earlier_loops: int) -> Iterator[Any]:
        """Yields a worker's part of the rank's batches. They are consecutive, so it downloads only their records."""
        rank, progress = self._role.rank(), self._progress.get()
        if progress.checkpoint_id != self._checkpoint.id:
            raise ConfigError(
                "load_state_dict was called after the persistent workers of the DataLoader had started, so they lack "
                "that state. Create a new DataLoader after the call."
            )
        # Workers read ahead, so they cannot recognize a look. Presuming one would read a resumed epoch twice.
        if earlier_loops == 0 and not progress.is_resumed:
            progress.has_look = progress.is_set or rank.size > 1
        self._check_start(rank, earlier_loops)
        check_is_not_divided_again(rank)
        epoch, offsets = self._start_after(earlier_loops)
        plan, move = self._batching.plan(self._source, offsets, epoch, rank.size), progress.moves
        first, end = (plan.steps * number // worker.size for number in (worker.number, worker.number + 1))
        for batch in self._read(plan, rank, range(first, end)):
            progress.check_has_position(move)
            yield batch
        if worker.number == 0:
            self._warn_about_remainder(plan, epoch)

    def _start_after(self, earlier_loops: int) -> tuple[int, TopicRange]:
        """Returns the epoch and the offsets of a loop. A restart has the next epoch only if that has another order."""
        progress = self._progress.get()
        epoch = progress.epoch + (progress.restarts(earlier_loops) if self._batching.shuffle else 0)
        return epoch, self._checkpoint.left if progress.is_resumed and not earlier_loops else self._source.whole

    def _check_start(self, rank: Rank, earlier_loops: int) -> None:
        """Raises if several ranks would repeat an order, and warns if a loop repeats records in another way."""
        progress, worker = self._progress.get(), self._role.worker()
        restarts, epoch = progress.restarts(earlier_loops), self._start_after(earlier_loops)[0]
        if restarts and self._batching.shuffle and rank.size > 1:
            raise ConfigError(
                f"This loop would repeat the order of epoch {progress.epoch}, because the previous loop was left early "
                f"or ran in the workers of a DataLoader. The {rank.size} ranks must agree on a new order, so call "
                "set_epoch() on each of them before each loop."
            )
        if worker is not None and worker.number > 0:
            return
        # A loop with the same first batches can be intended once, for example to inspect them.
        keeps_repeating = earlier_loops == 2 and worker is None and not self._batching.shuffle
        if keeps_repeating or (restarts == 1 and progress.is_resumed):
            _warn_about_restart(epoch)
        if epoch == self._checkpoint.epoch - 1:
            log.warning(
                "Epoch %d starts again, although the loaded state has finished it. A state from the last batch of an "
                "epoch belongs to the next one, so continue with the iterator's attribute epoch.",
                epoch,
            )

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

    # The position

    def _count_loop(self, cursor: _Cursor, rank: Rank) -> None:
        """Makes a cursor the loop that determines the position."""
        progress = self._progress.get()
        progress.check_has_position(cursor.move)
        self._check_start(rank, progress.loops)
        self._cursor, cursor.move = cursor, progress.take_position()
        self._advance(cursor)

    def _advance(self, cursor: _Cursor) -> None:
        """Moves the position behind the last batch of a loop so far."""
        progress = self._progress.get()
        progress.check_has_position(cursor.move)
        if not progress.loops and progress.epoch != cursor.epoch:
            return  # The caller has already selected the epoch of the next loop.
        progress.join(cursor.move)  # After `set_epoch`, a running loop is counted again.
        progress.has_workers, self._looks = False, []
        if cursor.is_finished:
            self._warn_about_remainder(cursor.plan, cursor.epoch)
            progress.select(cursor.epoch + 1)

    def _warn_about_remainder(self, plan: TrainingPlan, epoch: int) -> None:
        if not self._batching.drop_last and (omitted := self._source.whole.part(plan.remaining_after(plan.steps))):
            log.warning(
                "Epoch %d omitted %r, because there were too few records to give every rank another batch.",
                epoch,
                omitted,
            )

    def _last_loop(self) -> _Cursor | None:
        """Returns the last loop since the epoch was selected, unless it ran in workers."""
        progress = self._progress.get()
        return self._cursor if progress.loops and not progress.has_workers else None

    def _current_cursor(self) -> _Cursor | None:
        """Returns the cursor whose position is reported. Outside other loops, an open look may be a loop at step 1."""
        loop = self._last_loop()
        if self._progress.get().has_workers or (loop is not None and loop.is_open):
            return loop
        return next((look for look in reversed(self._looks) if look.is_open), loop)

    def _remaining(self, cursor: _Cursor | None) -> TopicRange:
        """Returns the offsets of the current epoch that follow the last batch of a cursor, if there is one."""
        if cursor is None:
            return self._start_after(0)[1]
        whole = self._source.whole
        return whole if cursor.is_finished else whole.part(cursor.plan.remaining_after(cursor.steps))

    def _resume(self, epoch: int, left: TopicRange) -> None:
        """Makes the next loop read only some offsets of an epoch."""
        self._checkpoint = _Checkpoint(epoch, left, hash((tuple(self._source.whole), tuple(left))))
        progress = self._progress.get()
        progress.take_position()
        progress.checkpoint_id = self._checkpoint.id
        progress.select(epoch, is_resumed=True)
        self._looks = []

    # Checkpoints

    def state_dict(self) -> dict[str, Any]:
        """Returns the position after the last returned batch, as a dict that can be serialized as JSON.

        The state is the same on all ranks if they have taken the same number of batches, so call this method between
        training steps. After the last batch of an epoch, it is the beginning of the next epoch. A look at one batch
        counts only if no loop has run since the iterator was created, or since `set_epoch` or `load_state_dict`.

        Raises:
            ConfigError: The workers of a `DataLoader` read this epoch, so the position is unknown.
        """
        if self._progress.get().has_workers or self._role.worker() is not None:
            raise ConfigError(
                "The position within this epoch is unknown, because the workers of a DataLoader read ahead in their "
                "own processes. Pass num_workers=0 and use the iterator's prefetch and collate. With a plain "
                "DataLoader, you can also save the state between set_epoch() and the loop."
            )
        progress, cursor = self._progress.get(), self._current_cursor()
        # A program that stops after one step has trained on that batch. A look after a loop only inspects the data.
        has_ended_epoch = progress.epoch > 0 and not progress.is_set and not progress.is_resumed
        if cursor is None and self._looks and not has_ended_epoch:
            cursor = self._looks[-1]
        epoch = self.epoch if cursor is None else cursor.epoch + cursor.is_finished
        whole, remaining = self._source.whole, self._remaining(cursor)
        state = {"format": _STATE_FORMAT, "epoch": epoch, "whole": whole.to_dict(), "left": remaining.to_dict()}
        return state | self._source.shuffle_state(epoch) if self._batching.shuffle else state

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
        self._source = source.with_shuffle_state(state, epoch)
        self._role.naming_pid = None  # All ranks now have the range of the state.
        self._resume(epoch, remaining)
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
        cursor = self._cursor and replace(self._cursor, is_open=False)
        return _restore_iterator, (vars(self) | {"_cursor": cursor, "_prefetchers": None},)


def _warn_about_restart(epoch: int) -> None:
    log.warning(
        "Epoch %d starts at its first batch, and does not continue the previous loop. Call set_epoch() before each "
        "loop, or keep one iter() of the iterator to continue where you have stopped.",
        epoch,
    )


def _restore_iterator(attributes: dict[str, Any]) -> TrainIterator:
    iterator = object.__new__(TrainIterator)
    vars(iterator).update(attributes, _prefetchers=weakref.WeakSet())
    return iterator


@cache
def _dataset_class(iterable_dataset: type) -> type:
    return type(iterable_dataset)("TrainIterator", (TrainIterator, iterable_dataset), {})  # type: ignore[no-any-return]
