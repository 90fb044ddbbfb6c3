"""Decides when a worker may use a shard of the ledger, when it polls, and which offsets it commits. It does no I/O.

A transaction contains rows, the ledger's entries for those rows, and an offset for each shard that it changes. These
rules make the rows exact:

* The group accepts an offset only from the owner of its partition (KIP-447), so a former owner commits nothing.
* A new owner learns its position in a partition only after all transactions with an offset for it have ended. It then
  looks up the high watermark, and reads the committed records from the start of the partition up to there. It therefore
  sees every committed entry. The last stable offset would hide those that follow a former owner's open transaction.
* The source's state includes steps that are not committed. If one of them may be lost, the worker releases all shards
  and loads them again.

The offset does not influence what a source reads. It is the position that the worker had reached in the ledger before
the last poll whose input is committed. A client can therefore write a request, and wait until the offset has passed it.
"""

# Decision: Each file or Kafka partition belongs to one partition of the ledger. Every transaction commits an offset for
#   the partitions that it changes.
# Reason: The group then divides the work and fences former owners, as it does for other stages. The figures, the
#   permissions and the commands also apply unchanged. The servers know nothing about sources.
# Cost: Every worker lists all files, and a hash divides a few large files unevenly. The first deployment fixes the
#   number of shards.
# Rejected: An enumerator that hands out splits, as in Flink. It would be a second coordinator with its own fencing.

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from rayqueue.common.protocol.ledger import PEER_PREFIX, REQUEST_PREFIX
from rayqueue.common.protocol.stage_progress import StageProgress
from rayqueue.common.protocol.stages import join_targets
from rayqueue.pipelines.sources.source import Shard, SourceState, Step
from rayqueue.pipelines.stages.checkpoint import Checkpoint, Counts
from rayqueue.pipelines.stages.spec import StageSpec


class _Poll(NamedTuple):
    """A poll, and the position in the ledger before it."""

    number: int
    position: int


@dataclass
class _OwnedShard:
    """A partition of the ledger that the worker owns.

    Attributes:
        offset: The group's offset after the steps so far.
        progress: The metadata of that offset.
        end: The high watermark of the partition at the time at which the worker has acquired it.
        is_loading: Whether the worker is still reading up to `end`. The source does not know the shard until then.
        records: The latest value for each key that the worker has loaded, and has not passed to the source yet.
        polls: The polls whose input is not complete yet.
    """

    offset: int
    progress: StageProgress
    end: int
    is_loading: bool = True
    records: dict[bytes, bytes] = field(default_factory=dict)
    polls: deque[_Poll] = field(default_factory=deque)


class LedgerState:
    """The shards of one worker. All times are monotonic and in seconds.

    Args:
        spec: The stage.
        source: Receives the loaded shards and their requests.
        poll_interval_s: The time between the end of a poll and the start of the next one.
        round_robin: Selects the target's partition for the first rows without keys. Each step takes the next one.

    Attributes:
        shards: The shards that the worker owns, including those that it is loading.
    """

    def __init__(self, spec: StageSpec, source: SourceState, poll_interval_s: float, round_robin: int) -> None:
        self.shards: dict[Shard, _OwnedShard] = {}
        self._spec = spec
        self._source = source
        self._poll_interval_s = poll_interval_s
        self._round_robin = round_robin
        self._polls = 0
        self._idle_since_s: float | None = None  # The end of the last poll, once it is known.
        self._is_poll_requested = False

    # Ownership

    @property
    def is_loaded(self) -> bool:
        """Whether the worker owns shards, and has loaded all of them."""
        return bool(self.shards) and not any(owned.is_loading for owned in self.shards.values())

    def begin_loading(self, shard: Shard, offset: int, metadata: str | None, end: int) -> None:
        """Adds a shard with the group's offset and the high watermark. The caller must read it from its start."""
        # An offset that a user has reset lacks the figures.
        self.shards[shard] = _OwnedShard(offset, StageProgress.decode(metadata) or StageProgress(""), end)

    def release(self, shards: Collection[Shard]) -> None:
        """Forgets shards. The group can revoke one before the worker has begun or finished loading it."""
        for shard in shards:
            owned = self.shards.pop(shard, None)
            if owned is not None and not owned.is_loading:
                self._source.release(shard)

    def on_records(self, records: Iterable[tuple[Shard, bytes, bytes]], positions: Mapping[Shard, int]) -> None:
        """Handles committed records of the ledger. `positions` has the consumer's known positions after them."""
        for shard, key, value in records:
            owned = self.shards.get(shard)
            if owned is None:  # The partition is new, and the consumer will return to its start.
                continue
            if owned.is_loading:
                owned.records[key] = value
            elif key.startswith(REQUEST_PREFIX):  # Any other record is an entry that this worker has written.
                self._source.on_request(shard, key, value)
                self._is_poll_requested |= not key.startswith(PEER_PREFIX)
        for shard, owned in self.shards.items():
            if owned.is_loading and positions.get(shard, -1) >= owned.end:
                # A tombstone removes the entry of a deleted file.
                self._source.acquire(shard, {key: value for key, value in owned.records.items() if value is not None})
                owned.is_loading = False
                owned.records = {}
                self._is_poll_requested = True

    # Polls and offsets

    def next_poll(self, positions: Mapping[Shard, int], now_s: float) -> int | None:
        """Returns the number of a poll that must begin now, or None. Call it only while no poll is in progress."""
        # The order of the files would depend on their shards if a poll began before all of them are loaded.
        if not self.is_loaded:
            return None
        if self._idle_since_s is None:
            self._idle_since_s = now_s
        if now_s < self._idle_since_s + self._poll_interval_s and not self._is_poll_requested:
            return None
        self._polls += 1
        self._idle_since_s = None
        self._is_poll_requested = False
        for shard, owned in self.shards.items():
            last_position = owned.polls[-1].position if owned.polls else owned.offset
            if positions.get(shard, -1) > last_position:  # A client may wait for one of the new records.
                owned.polls.append(_Poll(self._polls, positions[shard]))
        return self._polls

    def complete(self, step: Step) -> Checkpoint | None:
        """Returns the work of a step with the offsets after it, or None if nothing has changed."""
        work = step.to_checkpoint(self._spec.targets[0], self._round_robin)
        self._round_robin += bool(work.results)
        changed = step.shards
        for shard, owned in self.shards.items():
            if owned.is_loading:
                continue
            offset = owned.offset
            while owned.polls and self._source.is_caught_up(shard, owned.polls[0].number):
                offset = owned.polls.popleft().position
            progress = self._next_progress(shard, owned.progress, step)
            # A changed shard needs its offset even if that is the same, because only the offset fences a former owner.
            if shard in changed or offset != owned.offset or progress != owned.progress:
                owned.offset = offset
                owned.progress = progress
                work.ledger_offsets[shard] = offset, progress.encode()
        return work if work.ledger_offsets else None

    def _next_progress(self, shard: Shard, old: StageProgress, step: Step) -> StageProgress:
        counts = step.counts.get(shard, Counts())
        backlog = self._source.backlog(shard)
        dead_letters = old.dead_letters + counts.dead_letters
        resent = old.resent + step.resent.get(shard, 0)
        if backlog.open_letters is not None:  # Files are retried instead of resent, so their entries give the figure.
            resent = max(0, dead_letters - backlog.open_letters)
        return replace(
            initial_progress(self._spec),
            records_in=old.records_in + counts.records_in - step.resent.get(shard, 0),
            records_out=old.records_out + counts.records_out,
            dead_letters=dead_letters,
            resent=resent,
            lag=backlog.lag,
            failed_files=backlog.failed_files,
            ignored_files=backlog.ignored_files,
            changed_files=backlog.changed_files,
        )


def initial_progress(spec: StageSpec) -> StageProgress:
    """Returns the metadata of a shard that has had no input."""
    return StageProgress(join_targets(spec.targets), spec.name, origin=spec.source_options["origin"])
