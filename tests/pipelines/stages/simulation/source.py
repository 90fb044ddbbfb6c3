"""The records of a simulated stage, and the results that its function returns for them."""

from __future__ import annotations

import enum
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from operator import attrgetter

import numpy as np
import pyarrow as pa

from rayqueue.pipelines.stages.calls import Result
from rayqueue.pipelines.stages.records import KEY, TOMBSTONE, Batch, Lane, Records

SHARDS = 4


class Kind(enum.Enum):
    GOOD = enum.auto()
    TOMBSTONE = enum.auto()
    BAD = enum.auto()  # The function raises an error.
    UNREADABLE = enum.auto()  # The input cannot convert it.
    UNREACHABLE = enum.auto()  # The function raises an error of the environment.
    POISON = enum.auto()  # The function raises an error, and all later calls in that process raise another one.
    KILLER = enum.auto()  # The worker that runs the function dies.


@dataclass(eq=False)
class Record:
    """A record of the source, or a resent letter.

    Attributes:
        previous: The last earlier record of the lane with the same key.
        shard: The part of the function's service that the record needs.
    """

    lane: Lane
    position: int
    kind: Kind
    key: bytes | None
    previous: Record | None
    shard: int
    produced_s: float

    def __repr__(self) -> str:
        return f"{self.lane}:{self.position}" + ("" if self.kind is Kind.GOOD else f"({self.kind.name.lower()})")

    @property
    def is_faulty(self) -> bool:
        return self.kind not in (Kind.GOOD, Kind.TOMBSTONE)


@dataclass
class Log:
    """The records of one lane. Its other positions are markers of transactions."""

    records: list[Record] = field(default_factory=list)
    end: int = 0
    last_by_key: dict[bytes | None, Record] = field(default_factory=dict)

    def between(self, start: int, end: int) -> list[Record]:
        position = attrgetter("position")
        return self.records[
            bisect_left(self.records, start, key=position) : bisect_left(self.records, end, key=position)
        ]


class Source:
    """The logs of all lanes.

    Args:
        record_size: The memory that each record claims to have, in bytes.
        targets: The targets of the stage.
        forwards_tombstones: Whether a tombstone has a result.
    """

    def __init__(self, lanes: Sequence[Lane], record_size: int, targets: Sequence[str], forwards_tombstones: bool):
        self.logs = {lane: Log() for lane in lanes}
        self.forwards_tombstones = forwards_tombstones
        self._record_size = record_size
        self._targets = targets
        self._by_place: dict[tuple[Lane, int], Record] = {}

    def append(self, lane: Lane, kind: Kind, key: bytes | None, shard: int, now_s: float) -> Record:
        log = self.logs[lane]
        record = Record(lane, log.end, kind, key, log.last_by_key.get(key), shard, now_s)
        if key is not None:
            log.last_by_key[key] = record
        log.records.append(record)
        log.end += 1
        self._by_place[lane, record.position] = record
        return record

    def find(self, lane: Lane, position: int) -> Record:
        return self._by_place[lane, position]

    def encode(self, records: Sequence[Record]) -> Records:
        """Returns records of one lane as an input passes them to the worker."""
        lane = records[0].lane
        positions = np.array([record.position for record in records], np.int64)
        table = pa.Table.from_arrays([_integers([lane] * len(records)), _integers(positions)], ["lane", "position"])
        keys = pa.array([record.key for record in records], pa.binary())
        tombstones = pa.array([record.kind is Kind.TOMBSTONE for record in records], pa.bool_())
        metadata = pa.Table.from_arrays([keys, tombstones], [KEY, TOMBSTONE])
        return Records(lane, f"source-{lane}", positions, table, metadata, self._record_size * len(records))

    def records_in(self, rows: pa.Table | pa.RecordBatch) -> list[Record]:
        """Returns the record that each row of a batch or of a result belongs to."""
        places = zip(rows.column(0).to_pylist(), rows.column(1).to_pylist(), strict=True)
        return [self._by_place[place] for place in places]

    def decode(self, batch: Batch) -> list[Record]:
        records = self.records_in(batch.table)
        assert batch.record_ids() == [(record.lane << 64) + record.position for record in records]
        return records

    def targets_of(self, record: Record) -> Sequence[str]:
        """Returns the targets in which a record has a result. The function drops some records and routes others."""
        if record.kind is Kind.TOMBSTONE:
            return self._targets if self.forwards_tombstones else ()
        if record.position % 7 == 3:
            return ()
        return self._targets if record.position % 2 else self._targets[:1]

    def results_of(self, records: Sequence[Record]) -> tuple[Result, ...]:
        results = []
        for target in self._targets:
            chosen = [record for record in records if target in self.targets_of(record)]
            if chosen:
                lanes = np.array([record.lane for record in chosen], np.int64)
                columns = [_integers(lanes), _integers([record.position for record in chosen])]
                results.append(Result(target, pa.RecordBatch.from_arrays(columns, ["lane", "position"]), lanes))
        return tuple(results)


def _integers(values: Sequence[int] | np.ndarray) -> pa.Array:
    return pa.Array.from_buffers(pa.int64(), len(values), [None, pa.py_buffer(np.asarray(values, np.int64))])
