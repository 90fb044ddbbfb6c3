"""Batches of a range for training workers, which can stop anywhere and go on at the exact record."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NoReturn

import pyarrow as pa

from rayqueue.client.arguments import column_names, positive_int
from rayqueue.client.tables import TopicLayout
from rayqueue.data.batch_formats import BatchFormat, converter
from rayqueue.data.connection import Connection, connected
from rayqueue.data.positions import resolve
from rayqueue.data.prefetch import Prefetch
from rayqueue.data.reading import OnMissing, RangeReader, check_on_missing, check_same_topic
from rayqueue.data.topic_range import TopicRange
from rayqueue.data.training_batches import batches_of
from rayqueue.data.training_plan import TrainingPlan, lanes_of, shuffled
from rayqueue.data.training_worker import this_worker
from rayqueue.errors import ConfigError

_FORMAT = 1


def train_iterator(  # size: each argument is described
    source: str | TopicRange,
    batch_size: int = 256,
    *,
    rank: int | None = None,
    world_size: int | None = None,
    columns: Sequence[str] | None = None,
    format: BatchFormat = "arrow",
    collate: Callable[[Any], Any] | None = None,
    shuffle: bool = False,
    seed: int = 0,
    drop_last: bool = False,
    prefetch: int = 2,
    on_missing: OnMissing = "error",
    **settings: Any,
) -> TrainIterator:
    """Creates a resumable iterator over one training worker's share of a topic range.

    Every rank receives the same number of batches, so collective operations do not hang. To achieve this, each epoch
    omits a small remainder. The remainder is less than `world_size` records, or 16 times that with `shuffle`. With
    `drop_last`, it is less than one batch per rank.

    Args:
        source: A `TopicRange`, which must be the same on all ranks. A single worker may pass a topic name.
        batch_size: The number of records in each batch of one rank. On a compacted topic it counts offsets, so batches
            may be smaller or empty.
        rank: The rank of this worker. The default comes from Ray Train, or from the `RANK` environment variable, or is
            0.
        world_size: The number of workers. The default comes from Ray Train, or from the `WORLD_SIZE` environment
            variable, or is 1.
        columns: The columns to return, in this order. Other columns are not decoded.
        format: `"arrow"` for a `pyarrow.Table`, `"pandas"` for a DataFrame, or `"numpy"` or `"torch"` for a dict from
            column name to array. A scalar column has shape `(batch_size,)`, and a fixed-size list of length `n` has
            shape `(batch_size, n)`. NumPy arrays may be read-only. Tensors support numbers, booleans and times (as
            int64).
        collate: A function that transforms each batch. It runs on the prefetch thread.
        shuffle: Whether to read the range in a different order in each epoch. The iterator shuffles blocks of a few
            thousand records and mixes up to 16 blocks in each batch.
        seed: The seed of the shuffle. It must be the same on all ranks.
        drop_last: Whether to omit a final batch that is smaller than `batch_size`.
        prefetch: The number of batches to prepare in advance.
        on_missing: What to do if retention has deleted part of the range. `"error"` raises `OffsetOutOfRange`, and
            `"earliest"` skips the deleted records.
        **settings: Connection settings, such as `cluster`, `bootstrap_servers` and `token`.

    Raises:
        ConfigError: An argument is invalid, or `source` is a topic name and there are several workers.
        SchemaMismatch: The topic does not have one of the requested columns.
        UnknownTopicOrPartition: The topic does not exist, or was recreated after the range was resolved.
    """
    rank, world_size = this_worker(rank, world_size)
    if world_size > 1 and not isinstance(source, TopicRange):
        raise ConfigError(
            f"All {world_size} workers must read the same range. Call rayqueue.topic_range({source!r}) once and pass "
            "the result to every worker."
        )
    size, depth = positive_int(batch_size, "batch_size"), positive_int(prefetch, "prefetch")
    convert = converter(format)
    whole, schema, connection = _look_up(source, column_names(columns), on_missing, settings)

    lanes = lanes_of(size) if shuffle else 1

    def plan(left: TopicRange, whole: TopicRange, epoch: int) -> TrainingPlan:
        order = shuffled(left, whole, seed, epoch) if shuffle else left
        return TrainingPlan(order, world_size * lanes, size // lanes, drop_last)

    def make(table: pa.Table) -> Any:
        return convert(table) if collate is None else collate(convert(table))

    def read_ahead(steps: TrainingPlan) -> Prefetch[Any]:
        reader = RangeReader(connection, on_missing)
        batches = map(make, batches_of(steps, range(rank * lanes, (rank + 1) * lanes), reader, whole, schema))
        return Prefetch(batches, depth, reader.stop, reader.close)

    return TrainIterator(whole, plan, read_ahead)


def _look_up(
    source: str | TopicRange, columns: tuple[str, ...] | None, on_missing: OnMissing, settings: Mapping[str, Any]
) -> tuple[TopicRange, pa.Schema, Connection]:
    """The range, the schema of its batches, and how to reach it."""
    check_on_missing(on_missing)
    with connected(settings) as (client, connection):
        info = client.topic(source.topic if isinstance(source, TopicRange) else source, refresh=True)
        if isinstance(source, TopicRange):
            check_same_topic(source, info.topic_id)
        else:
            source = resolve(client, connection, info, "earliest", "latest", None, on_missing)
    return source, TopicLayout(info).project(columns).schema, connection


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
        plan: Callable[[TopicRange, TopicRange, int], TrainingPlan],
        read_ahead: Callable[[TrainingPlan], Prefetch[Any]],
    ) -> None:
        self._make_plan, self._read_ahead = plan, read_ahead
        self._ahead: Prefetch[Any] | None = None
        self._go_to(whole, whole, 0)

    def _go_to(self, whole: TopicRange, left: TopicRange, epoch: int) -> None:
        self.close()
        self._whole, self.epoch = whole, epoch
        self._plan = self._make_plan(left, whole, epoch)
        self._step = 0  # batches of the plan that were handed out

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
                if self._ahead is None:
                    self._plan, self._step = self._make_plan(self._left(), self._whole, self.epoch), 0
                    self._ahead = self._read_ahead(self._plan)
                batch = self._ahead.take()
            except BaseException:
                self.close()  # after Ctrl-C a batch may have been taken and not handed out
                raise
            self._step += 1
            yield batch
        self._go_to(self._whole, self._whole, self.epoch + 1)

    def state_dict(self) -> dict[str, Any]:
        """Returns the position after the last yielded batch, as a dict that can be serialized as JSON.

        The state is the same on all ranks if they have taken the same number of batches, so call this method between
        training steps.
        """
        whole, left = self._whole.to_dict(), self._left().to_dict()
        return {"format": _FORMAT, "epoch": self.epoch, "whole": whole, "left": left}

    def _left(self) -> TopicRange:
        return self._whole.part(self._plan.left_after(self._step))

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resumes from the result of `state_dict`, even with a different number of workers or batch size.

        The range in the state replaces the iterator's range.

        Raises:
            ConfigError: The state is invalid or belongs to a different topic.
        """
        try:
            if state["format"] != _FORMAT:
                raise ConfigError(
                    f"The state has format {state['format']!r}, but this version of rayqueue reads format {_FORMAT}."
                )
            whole, left = TopicRange.from_dict(state["whole"]), TopicRange.from_dict(state["left"])
            epoch = int(state["epoch"])
        except (KeyError, TypeError) as error:
            raise ConfigError(f"The value is not a result of TrainIterator.state_dict(): {error!r}") from error
        if (whole.topic, whole.topic_id) != (self._whole.topic, self._whole.topic_id):
            raise ConfigError(f"The state belongs to {whole!r}, not to {self._whole!r}.")
        self._go_to(whole, left, epoch)

    def close(self) -> None:
        """Stops the prefetch thread and closes its connections. A new loop starts them again."""
        ahead, self._ahead = self._ahead, None
        if ahead is not None:
            ahead.close()

    def __enter__(self) -> TrainIterator:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<TrainIterator over {self._whole!r}, epoch {self.epoch}, {len(self)} batches left>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("A TrainIterator cannot be pickled. Create one in each worker from the same TopicRange.")
