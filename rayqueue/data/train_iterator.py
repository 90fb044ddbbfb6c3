"""Batches of a range for training workers, which can stop anywhere and go on at the exact record."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NoReturn

import pyarrow as pa

from rayqueue.client.arguments import column_names, positive
from rayqueue.client.consumer.layout import TopicLayout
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
    """Batches of a range of records, for one of several training workers.

        for epoch in range(batches.epoch, 3):
            for batch in batches:
                ...
                checkpoint["data"] = batches.state_dict()

    Each rank reads a share of its own, in order, and all get the same number of batches, so that no collective waits
    for one that has none left. What does not make another batch for every rank stays in the state, and is left out of
    this pass: fewer records than there are ranks (16 times as many with `shuffle`), or with `drop_last` fewer than a
    batch of each.

    Args:
        source: a `rayqueue.topic_range`, the same for all ranks; or a topic's name, for one worker alone: all it has.
        batch_size: records a batch, of one rank. On a compacted topic offsets count, so a batch may have fewer
            records, or none.
        rank, world_size: which worker of how many. None: as Ray Train says, or RANK and WORLD_SIZE (`torchrun`), or
            one worker alone.
        columns: those of `Consumer.consume_arrow` that are wanted, in this order; others are not decoded.
        format: "arrow": a Table; "pandas": a DataFrame; "numpy", "torch": {column: array}. Arrays may be read-only,
            tensors are the worker's own. There are tensors of numbers, truth values, times (as int64) and fixed-size
            lists of them.
        collate: makes of a batch in that format what is handed out; it runs on the thread that reads ahead.
        shuffle: reads pieces of some thousand records (of a small range, a 64th) in another order each pass, and makes
            each batch of up to 16 of them. It takes a few milliseconds a piece.
        seed: of that order; the same at all ranks.
        drop_last: whole batches only.
        prefetch: batches made ahead.
        on_missing: records that retention has taken: "error" raises OffsetOutOfRange, "earliest" leaves them out.
        **settings: `cluster`, `bootstrap_servers`, `token`, ...: see `rayqueue.AdminClient`.

    Raises:
        ConfigError: an argument is none; several workers are given a topic's name, whose end each would see elsewhere.
        SchemaMismatch: there is no such column.
        UnknownTopicOrPartition: there is no such topic, or it was deleted and created again since the range was made.
    """
    rank, world_size = this_worker(rank, world_size)
    if world_size > 1 and not isinstance(source, TopicRange):
        raise ConfigError(
            f"{world_size} workers need the same range: make it once, with rayqueue.topic_range({source!r}), and give "
            "it to all"
        )
    size, depth = positive(batch_size, "batch_size"), positive(prefetch, "prefetch")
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
    """What `rayqueue.train_iterator` returns: iterate over it, once for each pass over the data.

    There is one position. A loop that was left goes on in the next one, where it was; a loop that came to its end ends
    the pass, and the next one begins from the beginning. It may be closed, or just forgotten.

    Attributes:
        epoch: passes that have come to their end.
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
        """Batches that this pass still has, the same at every rank."""
        return self._plan.steps - self._step

    def __iter__(self) -> Iterator[Any]:
        """The batches that this pass still has.

        Raises: as `Consumer.poll`, and what `collate` raises. The position stays after the last batch handed out, and
            one can try again.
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
        """Where training is: after the last batch handed out. Plain values for JSON, equal at all ranks.

        Ranks that have taken different numbers of batches have different states: ask for it between two steps.
        """
        whole, left = self._whole.to_dict(), self._left().to_dict()
        return {"format": _FORMAT, "epoch": self.epoch, "whole": whole, "left": left}

    def _left(self) -> TopicRange:
        return self._whole.part(self._plan.left_after(self._step))

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Goes on where the run was that had this state, also with another number of ranks or another batch size.

        The range is that of the state from now on.

        Raises:
            ConfigError: it is no such state, or one of another topic.
        """
        try:
            if state["format"] != _FORMAT:
                raise ConfigError(f"this state has format {state['format']!r}, this version reads {_FORMAT}")
            whole, left = TopicRange.from_dict(state["whole"]), TopicRange.from_dict(state["left"])
            epoch = int(state["epoch"])
        except (KeyError, TypeError) as error:
            raise ConfigError(f"this is no state of a train_iterator: {error!r}") from error
        if (whole.topic, whole.topic_id) != (self._whole.topic, self._whole.topic_id):
            raise ConfigError(f"this is the state of training on {whole!r}, not on {self._whole!r}")
        self._go_to(whole, left, epoch)

    def close(self) -> None:
        """Ends the thread that reads ahead, and its connections. Iteration begins them anew."""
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
        raise TypeError("a TrainIterator is one worker's: make one in each worker, of the same topic_range")
