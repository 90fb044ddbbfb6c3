"""The invariants that all simulated sources share. Each message starts with the name of the anomaly."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence

from rayqueue.common.protocol.ledger import PEER_PREFIX
from rayqueue.common.protocol.stage_progress import StageProgress
from rayqueue.pipelines.stages.checkpoint import Checkpoint
from rayqueue.types import TopicPartition
from tests.pipelines.sources.simulation.world import Row


def place_of(row: Row) -> tuple[str, int]:
    """Returns the file or the partition of a row, and its number."""
    origin, number = row.decode().split(":")
    return origin, int(number)


class Checker:
    """Keeps what the committed transactions have written, and checks each of them.

    Attributes:
        rows: The numbers of the rows in the target, for each file or partition.
        letters: The rows of the dead letters. None stands for the rest of a file.
        entries: The latest value of each key that a worker has written to the ledger.
        progress: The figures of each shard.
        awaited: For the shard and the offset of each open poll request, checks that its input has been committed.
        invariants: Further checks that run after each transaction.
        add_row: Checks and keeps a committed row.
    """

    def __init__(self) -> None:
        self.commits = 0
        self.rows: defaultdict[str, list[int]] = defaultdict(list)
        self.letters: list[Row | None] = []
        self.entries: dict[bytes, bytes] = {}
        self.progress: dict[int, StageProgress] = {}
        self.awaited: dict[tuple[int, int], Callable[[], None]] = {}
        self.invariants: list[Callable[[], None]] = []
        self.add_row = self._add_row

    @property
    def row_count(self) -> int:
        return sum(map(len, self.rows.values()))

    @property
    def processed_rows(self) -> int:
        """The number of rows in the target and in the dead letters."""
        return self.row_count + len(self.letters) - self.letters.count(None)

    def total(self, figure: str) -> int:
        return sum(getattr(progress, figure) for progress in self.progress.values())

    def has(self, row: Row) -> bool:
        origin, number = place_of(row)
        return number in self.rows[origin]

    def has_or_reports(self, row: Row) -> bool:
        return self.has(row) or row in self.letters

    def on_committed(
        self, checkpoint: Checkpoint, entries: Mapping[tuple[int, bytes], bytes], offsets: Sequence[TopicPartition]
    ) -> None:
        self.commits += 1
        self.letters += [letter.value for letter in checkpoint.letters]
        for result in checkpoint.results:
            for row in result.rows.column(0).to_pylist():
                self.add_row(row, result.partition)
        for (shard, key), value in entries.items():
            is_fenced = key.startswith(PEER_PREFIX) or any(offset.partition == shard for offset in offsets)
            assert is_fenced, f"unfenced entry: {key!r} has no offset"
            self.entries[key] = value
        for offset in offsets:
            self.progress[offset.partition] = StageProgress.decode(offset.metadata)
            for shard, request in list(self.awaited):
                if shard == offset.partition and request < offset.offset:
                    self.awaited.pop((shard, request))()
        for check in self.invariants:
            check()
        assert self.total("records_out") == self.row_count, "wrong figures: records_out"
        assert self.total("dead_letters") == len(self.letters), "wrong figures: dead_letters"

    def _add_row(self, row: Row, partition: int | None) -> None:
        origin, number = place_of(row)
        assert not self.has(row), f"duplicate: {row!r}"
        if row not in self.letters:  # A row that has failed arrives later.
            assert number > max(self.rows[origin], default=-1), f"reordering: {row!r}"
            assert partition is None or origin == str(partition), f"foreign row: {row!r} in partition {partition}"
        self.rows[origin].append(number)
