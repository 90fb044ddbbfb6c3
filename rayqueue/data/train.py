"""`train_iterator`, which divides a range among data-parallel training workers.

Every rank computes the same plan, so the ranks do not communicate. The plan concatenates the remaining offsets and
divides them into shards whose lengths differ by at most one. In each step, a rank takes the next batch of its shard::

    remaining   0 ................................................ N
    shards      | rank 0 -> ......... | rank 1 -> ........ | ...

The ranks take their steps together. After k steps, every rank therefore knows that each shard lacks its first k
batches. The remainder is the saved state, and it can be divided again for any number of ranks. For the same number of
ranks the shards are the same, so a resumed run receives the same batches as an uninterrupted one.

To shuffle, the plan divides the range into blocks and sorts them by a hash. The order of the remaining blocks does not
depend on those that were consumed, so the properties above still hold. Consecutive records tend to be similar, so each
rank then reads several shards and takes a part of each batch from each of them.

Transactions leave *gaps*, which are the offsets of markers and aborted records. Every rank asks the leaders for the
gaps, and plans only the other offsets. The reads and the saved state span the gaps, so a range of many small
transactions needs no further seeks and no larger state.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
import weakref
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b
from itertools import accumulate
from queue import SimpleQueue
from typing import Any, NoReturn

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.client.arguments import column_names, positive_int
from rayqueue.client.conversion.batch_formats import ReaderBatchFormat, optional_converter
from rayqueue.client.conversion.tables import TopicLayout, concat_tables
from rayqueue.config.clients import AdminConfig, ConsumerConfig
from rayqueue.config.names import check_no_address
from rayqueue.data.connection import connect
from rayqueue.data.reader import RangeReader, resolve_layout, warn_about_pickles
from rayqueue.data.topic_range import (
    Interval,
    IsolationLevel,
    OnMissing,
    Slice,
    TopicRange,
    ValueFormat,
    find_gaps,
    parse_on_missing,
    resolve_range,
)
from rayqueue.errors import ConfigError, RayQueueError
from rayqueue.format.schema.fixed_lists import copy_unsafe_slices
from rayqueue.format.schema.log_schema import MetadataColumns

log = logging.getLogger("rayqueue.data")

_STATE_FORMAT = 1
# Seeking to a block takes a few milliseconds, which is about the time to read this many records.
_SHUFFLE_BLOCK_RECORDS = 4096
# A small range has smaller blocks, so that there are enough of them to shuffle.
_MIN_SHUFFLE_BLOCKS = 64
# A large range has larger blocks, which limits the saved state to about 2 MB of JSON.
_MAX_SHUFFLE_BLOCKS = 1 << 16
_MAX_SHARDS_PER_RANK = 16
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
    """Creates a resumable iterator over one training worker's share of a topic range.

    Every rank receives the same number of batches, so collective operations do not hang. To achieve this, an epoch
    omits its last records if there are fewer of them than ranks, and logs a warning. A single worker always receives
    all records. With `drop_last`, an epoch omits up to one batch per rank, without a warning.

    Args:
        source: A `TopicRange`, which must be the same on all ranks. A single worker may pass a topic name.
        batch_size: The number of records in each batch of one rank. On a compacted topic or with
            `on_missing="earliest"`, it counts offsets, so batches may be smaller or empty.
        rank: The rank of this worker. The default comes from Ray Train, or from the `RANK` environment variable, or is
            0.
        world_size: The number of workers. The default comes from Ray Train, or from the `WORLD_SIZE` environment
            variable, or is 1.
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
            thousand records and mixes up to 16 blocks in each batch.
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
        ConfigError: An argument is invalid, or `source` is a topic name and there are several workers.
        SchemaMismatch: The topic does not have one of the requested columns.
        UnknownTopicOrPartition: The topic does not exist, or was recreated after the range was resolved.
    """
    rank, world_size = find_rank(rank, world_size)
    if world_size > 1 and not isinstance(source, TopicRange):
        raise ConfigError(
            f"All {world_size} workers must read the same range. Call rayqueue.topic_range({source!r}) once and pass "
            "the result to every worker."
        )
    batch_size = positive_int(batch_size, "batch_size")
    prefetch = positive_int(prefetch, "prefetch")
    names = column_names(columns)
    convert = optional_converter(batch_format, names)
    on_missing = parse_on_missing(on_missing)
    check_no_address(source)
    options = ConsumerConfig.normalize(
        {name: settings.pop(name) for name in list(settings) if not AdminConfig.find(name)}
    )
    with connect(settings) as (client, connection):
        connection |= {"allow_pickle": allow_pickle, "isolation_level": isolation_level, "value_format": value_format}
        connection |= options
        info, offsets = resolve_range(client, connection, source, on_missing=on_missing)
    config = ConsumerConfig.parse(connection)

    @lru_cache(maxsize=1)
    def columns_of(whole: TopicRange, schema_version: int | None) -> tuple[TopicLayout, dict[str, Any]]:
        """Returns the result of `resolve_layout`. Equal ranges can have different versions, so the key has both."""
        return resolve_layout(connection, info, whole, on_missing)

    layout, _ = columns_of(offsets, offsets.schema_version)
    # A checkpoint that the caller loads later may have a version in which a dropped column still exists.
    former_names = layout.schema.former_names.current if layout.schema.former_names else {}
    existing = names and [name for name in names if former_names.get(name, name) is not None]
    warn_about_pickles(info.name, layout.project(existing).schema)
    shards = shards_per_rank(batch_size) if shuffle else 1

    @lru_cache(maxsize=1)
    def gaps_in(whole: TopicRange) -> TopicRange:
        if on_missing == "earliest" or "compact" in info.configs.get("cleanup.policy", ""):
            return whole.part([])  # The log can change between the lookups of two ranks, whose plans would then differ.
        with connect(settings) as (client, _):
            return find_gaps(client, info, whole, config.read_committed)

    def create_plan(remaining: TopicRange, whole: TopicRange, epoch: int) -> TrainingPlan:
        gaps = gaps_in(whole)
        slices = shuffle_blocks(remaining - gaps, whole, seed, epoch) if shuffle else remaining - gaps
        return TrainingPlan(slices, world_size, shards, batch_size // shards, drop_last, gaps)

    def start_prefetcher(plan: TrainingPlan, whole: TopicRange) -> Prefetcher:
        layout, reader_settings = columns_of(whole, whole.schema_version)
        schema = layout.project(names).schema
        reader = RangeReader(reader_settings, on_missing)
        tables = _read_batches(reader, whole, plan, plan.shards_of(rank), schema, layout.metadata_columns)
        batches = tables if convert is None else map(convert, tables)
        return Prefetcher(batches if collate is None else map(collate, batches), prefetch, reader.stop, reader.close)

    return TrainIterator(offsets, create_plan, start_prefetcher)


def find_rank(rank: int | None, world_size: int | None) -> tuple[int, int]:
    """Returns the rank and the world size. If both are None, they come from Ray Train or from the environment.

    Raises:
        ConfigError: Only one of the two is known, or the rank is out of range.
    """
    result: tuple[Any, Any] = (rank, world_size)
    if rank is None and world_size is None:
        result = _rank_from_ray_train() or _rank_from_environment()
    if not all(isinstance(value, int) for value in result) or not 0 <= result[0] < result[1]:
        raise ConfigError(
            f"rank must be between 0 and world_size - 1, but rank is {result[0]!r} and world_size is {result[1]!r}."
        )
    return result


def _rank_from_ray_train() -> tuple[int, int] | None:
    train = sys.modules.get("ray.train")  # A worker of Ray Train has already imported the module.
    if train is None:
        return None
    try:
        context = train.get_context()
        return context.get_world_rank(), context.get_world_size()
    except RuntimeError:  # This process is not a training worker.
        return None


def _rank_from_environment() -> tuple[Any, Any]:
    """Returns the values that `torchrun` sets. Invalid values are returned unparsed, for the error message."""
    rank = os.environ.get("RANK")
    world_size = os.environ.get("WORLD_SIZE")
    if rank is None and world_size is None:
        return 0, 1
    try:
        return int(rank or ""), int(world_size or "")
    except ValueError:
        return rank, world_size


class TrainIterator:
    """The iterable that `train_iterator` returns. Loop over it once per epoch.

    If you leave a loop early, the next loop continues from the same position. If a loop finishes, the next loop starts
    a new epoch.

    Attributes:
        epoch: The number of completed epochs.
    """

    def __init__(
        self,
        whole: TopicRange,
        create_plan: Callable[[TopicRange, TopicRange, int], TrainingPlan],
        start_prefetcher: Callable[[TrainingPlan, TopicRange], Prefetcher],
    ) -> None:
        self._create_plan = create_plan
        self._start_prefetcher = start_prefetcher
        self._prefetcher: Prefetcher | None = None
        self._seek(whole, whole, 0)

    def _seek(self, whole: TopicRange, remaining: TopicRange, epoch: int) -> None:
        self.close()
        self._whole = whole
        self.epoch = epoch
        self._plan = self._create_plan(remaining, whole, epoch)
        self._step = 0  # The number of the plan's batches that have been yielded.

    def _remaining(self) -> TopicRange:
        return self._whole.part(self._plan.remaining_after(self._step))

    def __len__(self) -> int:
        """Returns the number of batches that remain in this epoch. It is the same on every rank."""
        return self._plan.steps - self._step

    def __iter__(self) -> Iterator[Any]:
        """Yields the remaining batches of this epoch.

        It raises the errors of `Consumer.poll` and of `collate`. After an error, a new loop continues after the last
        batch that was yielded.
        """
        while len(self):
            try:
                if self._prefetcher is None:
                    self._plan = self._create_plan(self._remaining(), self._whole, self.epoch)
                    self._step = 0
                    self._prefetcher = self._start_prefetcher(self._plan, self._whole)
                batch = self._prefetcher.take()
            except BaseException:
                self.close()  # After Ctrl-C, a batch may have been taken but not yielded.
                raise
            self._step += 1
            yield batch
        if not self._plan.drop_last and (omitted := self._remaining()):
            log.warning(
                "Epoch %d omitted %r, because there were too few records to give every worker another batch.",
                self.epoch,
                omitted,
            )
        self._seek(self._whole, self._whole, self.epoch + 1)

    def state_dict(self) -> dict[str, Any]:
        """Returns the position after the last yielded batch, as a dict that can be serialized as JSON.

        The state is the same on all ranks if they have taken the same number of batches, so call this method between
        training steps.
        """
        whole = self._whole.to_dict()
        remaining = self._remaining().to_dict()
        return {"format": _STATE_FORMAT, "epoch": self.epoch, "whole": whole, "left": remaining}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resumes from the result of `state_dict`, even with a different number of workers or batch size.

        The range in the state replaces the iterator's range, so the batches have the columns that the topic had when
        that range was created.

        Raises:
            ConfigError: The state is invalid or belongs to a different topic.
        """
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
        if (whole.topic, whole.topic_id) != (self._whole.topic, self._whole.topic_id):
            raise ConfigError(f"The state belongs to {whole!r}, not to {self._whole!r}.")
        self._seek(whole, remaining, epoch)

    def close(self) -> None:
        """Stops the prefetch thread and closes its connections. A new loop starts them again."""
        prefetcher, self._prefetcher = self._prefetcher, None
        if prefetcher is not None:
            prefetcher.close()

    def __enter__(self) -> TrainIterator:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<TrainIterator over {self._whole!r}, epoch {self.epoch}, {len(self)} batches left>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("A TrainIterator cannot be pickled. Create one in each worker from the same TopicRange.")


# Planning


class TrainingPlan:
    """Divides offsets into shards, and each shard into batches.

    The plan counts offsets instead of records, so compaction does not change it. Batches then have fewer records.

    Args:
        slices: The offsets that have not been consumed, in the order in which they will be read.
        ranks: The number of ranks.
        shards_per_rank: The number of shards that each rank reads.
        batch_size: The number of offsets that each shard contributes to a batch.
        drop_last: Whether to omit incomplete batches.
        gaps: Offsets without records, which `slices` omits. The results include a gap where it joins two slices.

    Attributes:
        steps: The number of batches of every rank. None of them is empty. The offsets that remain afterwards are fewer
            than the ranks, or with `drop_last` fewer than a full batch for every rank.
    """

    def __init__(
        self,
        slices: Iterable[Slice],
        ranks: int,
        shards_per_rank: int,
        batch_size: int,
        drop_last: bool = False,
        gaps: Iterable[Slice] = (),
    ) -> None:
        self._slices = list(slices)
        self._gaps = set(gaps)
        self._slice_ends = list(accumulate(end - start for _, start, end in self._slices))
        self._ranks = ranks
        self._shards = ranks * shards_per_rank
        self.drop_last = drop_last
        self._batch_size = batch_size
        # The first `_longer_shards` shards have one more offset than the others.
        self._shard_length, self._longer_shards = divmod(self._slice_ends[-1] if self._slices else 0, self._shards)
        if drop_last:
            self.steps = self._shard_length // batch_size
        else:
            # The additional offsets can form a step of their own if every rank has one of them.
            self.steps = -(-(self._shard_length + (self._longer_shards >= ranks)) // batch_size)

    def shards_of(self, rank: int) -> range:
        """Returns the shards of a rank. The ranks take turns, so that the longer shards are spread evenly."""
        return range(rank, self._shards, self._ranks)

    def shard(self, shard: int) -> list[Slice]:
        """Returns the offsets of all batches of a shard, in order."""
        start, end = self._bounds(shard)
        return self._select(start, min(end, start + self.steps * self._batch_size))

    def batch(self, shard: int, step: int) -> list[Slice]:
        """Returns the offsets that a shard contributes to a step. Steps are numbered from 0."""
        start, end = self._bounds(shard)
        return self._select(start + step * self._batch_size, min(end, start + (step + 1) * self._batch_size))

    def remaining_after(self, steps: int) -> list[Slice]:
        """Returns the offsets of all shards that have not been consumed after a number of steps."""
        bounds = map(self._bounds, range(self._shards))
        return [part for start, end in bounds for part in self._select(start + steps * self._batch_size, end)]

    def _bounds(self, shard: int) -> Interval:
        start = shard * self._shard_length + min(shard, self._longer_shards)
        return start, start + self._shard_length + (shard < self._longer_shards)

    def _select(self, start: int, end: int) -> list[Slice]:
        """Returns the offsets between two indexes into the concatenation of the slices."""
        selected: list[Slice] = []
        number = bisect_right(self._slice_ends, start)
        while start < end:
            partition, _, end_offset = self._slices[number]
            index_to_offset = end_offset - self._slice_ends[number]
            stop = min(end, self._slice_ends[number])
            first = start + index_to_offset
            if selected and selected[-1].partition == partition and (partition, selected[-1].end, first) in self._gaps:
                first = selected.pop().start
            selected.append(Slice(partition, first, stop + index_to_offset))
            start = stop
            number += 1
        return selected


def shuffle_blocks(remaining: TopicRange, whole: TopicRange, seed: int, epoch: int) -> list[Slice]:
    """Returns the remaining offsets as blocks, in an order that depends only on `whole`, `seed` and `epoch`."""
    total = whole.offsets
    size = max(1, min(_SHUFFLE_BLOCK_RECORDS, total // _MIN_SHUFFLE_BLOCKS), -(-total // _MAX_SHUFFLE_BLOCKS))
    blocks = [
        Slice(partition, max(start, number * size), min(end, (number + 1) * size))
        for partition, start, end in remaining
        for number in range(start // size, -(-end // size))
    ]

    def sort_key(block: Slice) -> tuple[bytes, int]:
        name = f"{seed} {epoch} {block.partition} {block.start // size}"
        return blake2b(name.encode(), digest_size=8).digest(), block.start

    return sorted(blocks, key=sort_key)


def shards_per_rank(batch_size: int) -> int:
    """Returns the number of shards that a rank reads when it shuffles. The number divides the batch size."""
    return next(count for count in range(min(_MAX_SHARDS_PER_RANK, batch_size), 0, -1) if batch_size % count == 0)


# Reading


def _read_batches(
    reader: RangeReader,
    whole: TopicRange,
    plan: TrainingPlan,
    shards: Sequence[int],
    schema: pa.Schema,
    names: MetadataColumns,
) -> Iterator[pa.Table]:
    """Yields one table for each step of the plan, with the records of the given shards."""
    positions = (names.partition, names.offset)
    columns = [*(name for name in schema.names if name not in positions), *positions]
    cursors = {
        shard: _ShardCursor(_read_slices(reader, whole, plan.shard(shard), columns, shared=len(shards) > 1))
        for shard in shards
    }
    for step in range(plan.steps):
        tables = [
            table.select(schema.names)
            for shard, cursor in cursors.items()
            for part in plan.batch(shard, step)
            for table in cursor.take(part)
        ]
        yield copy_unsafe_slices(concat_tables(tables)) if tables else pa.Table.from_batches([], schema)


def _read_slices(
    reader: RangeReader, whole: TopicRange, slices: Iterable[Slice], columns: Sequence[str], *, shared: bool
) -> Iterator[pa.Table]:
    """Yields the records of the slices. The last of `columns` is the offset.

    If other shards share the reader, this function starts a new read for each table.
    """
    for partition, start, end in slices:
        while start < end:
            tables = reader.read(whole.part([Slice(partition, start, end)]), columns)
            if not shared:
                yield from tables
                break
            table = next(tables, None)
            tables.close()
            if table is None:  # Compaction has removed the rest of the slice.
                break
            start = table[columns[-1]][-1].as_py() + 1
            yield table


class _ShardCursor:
    """Divides the tables of a shard at the boundaries of its batches.

    Args:
        tables: The shard's records in order. The last two columns are the partition and the offset. No table spans
            two slices.
    """

    def __init__(self, tables: Iterator[pa.Table]) -> None:
        self._tables = tables
        self._table: Any = None
        self._next_row = 0
        self._partition = -1
        self._offsets: npt.NDArray[np.int64] = np.empty(0, np.int64)

    def take(self, part: Slice) -> Iterator[pa.Table]:
        """Yields the records of the next part of the shard. There may be none if the topic is compacted."""
        partition, start, end = part
        while self._table is not None or self._advance():
            table = self._table
            row = self._next_row
            offsets = self._offsets
            if self._partition != partition or not start <= offsets[row] < end:
                return  # The next record belongs to a later part.
            stop = int(np.searchsorted(offsets, end))
            self._table = None if stop == len(offsets) else table
            self._next_row = stop
            yield table.slice(row, stop - row)
            if self._table is not None or offsets[-1] == end - 1:
                return

    def _advance(self) -> bool:
        self._table = next(self._tables, None)
        self._next_row = 0
        if self._table is None:
            return False
        self._partition = self._table.column(-2)[0].as_py()
        self._offsets = self._table.column(-1).to_numpy()
        return True


class Prefetcher:
    """Runs an iterator on a background thread.

    The thread stops when this object is closed or garbage-collected, and when the process exits. For that reason the
    thread must not hold a reference to this object.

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
            closed.set()
            free_slots.release()
            interrupt()
            # The garbage collector can call this function on the background thread itself.
            if thread is not threading.current_thread() and thread.ident is not None:
                thread.join(_CLOSE_TIMEOUT_S)

        thread = threading.Thread(target=run, name="rayqueue-prefetch", daemon=True)
        self._stop = weakref.finalize(self, stop)
        thread.start()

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
