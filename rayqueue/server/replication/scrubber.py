"""Reads the closed segments of a replica actor in the background, to find damage while other copies exist.

No client may ever read the old records of a follower, so damage could otherwise stay until that copy is the last one.
The model is the block scanner of HDFS.

A *pass* starts once in each `log.scrubber.interval.ms`, and checks the logs in the order of their directories. Each
*step* reads about `STEP_BYTES` on the compression's thread, past the page cache. A file in the broker's directory has
the position, so a pass continues after a restart. The metadata has the findings until they are repaired. The scrubber
checks one again if the replica does not know it, as after a restart, a truncation or the repair.

All replicas run this code on the same batches, so a false finding would make all of them suspect at once. A step
holds no lock, and a truncation, a compaction or a deletion can make it fail. Only a second read that holds the log's
lock therefore counts as a finding. After any other error, the scrubber logs it and continues with the next log.
"""

# Decision: The setting is the duration of a pass, from which the rate follows.
# Reason: The time for which damage can stay unnoticed is what the operator cares about. A fixed rate would let it grow
#   with the disk.
# Cost: Only the low priority of the thread limits the rate of a large disk with a short interval.

from __future__ import annotations

import asyncio
import logging
import os
from bisect import bisect_right
from collections.abc import Awaitable, Mapping
from functools import partial
from operator import attrgetter
from typing import NamedTuple

import msgspec

from rayqueue.common.format.log.batches import check_leading_batches
from rayqueue.common.format.log.segment import CorruptIndex, InvalidMessage, Segment
from rayqueue.common.protocol import metrics
from rayqueue.common.util.files import replace_file
from rayqueue.errors import CorruptRecord, RayQueueError
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.controller_channel import PartitionKey
from rayqueue.server.replication.log_health import Damage
from rayqueue.server.replication.partition import Partition
from rayqueue.server.storage.log import Log

logger = logging.getLogger(__name__)

STEP_BYTES = 1 << 20
MIN_BYTES_PER_S = 1 << 20  # A small cluster that runs for only some minutes each day still finishes its passes.
SAVE_INTERVAL_S = 5.0


class ScrubberState(msgspec.Struct):
    """The content of the scrubber's file. The times are in milliseconds since the epoch.

    Attributes:
        started_ms: The start of the current or the last pass, or None before the first one.
        finished_ms: The end of the last complete pass, or None.
        position: The name of a log's directory and the next offset to check in it, or None between two passes.
    """

    started_ms: int | None = None
    finished_ms: int | None = None
    position: tuple[str, int] | None = None


class Step(NamedTuple):
    """The offset after the batches that were checked, and their plain size in bytes."""

    next_offset: int
    size: int


class Scrubber:
    """The scrubber of one replica actor. All methods must be called on the event loop.

    Args:
        context: The services of the replica actor.
        slot: The number of the replica actor within its broker.
        partitions: The hosted partitions. The owner keeps them up to date.
    """

    def __init__(self, context: ReplicaContext, slot: int, partitions: Mapping[PartitionKey, Partition]) -> None:
        self._context = context
        self._partitions = partitions
        self._path = os.path.join(context.directory, f"scrubber-{slot}.json")
        self._state = ScrubberState()
        self._next_save_s = 0.0
        # The plain size of the closed segments at the start of this pass, and the part of it that lies ahead.
        self._total_bytes = 0
        self._remaining_bytes = 0
        self._checked_bytes = 0
        self._findings = 0
        self._failures = 0

    def start(self) -> None:
        """Starts the task, which ends with the context. The logs should be open, because it skips the others."""
        self._context.spawn(self._run())

    def metrics(self) -> dict[str, float]:
        """Returns the figures by their names in `ProcessMetrics.named`."""
        figures: dict[str, float] = {
            metrics.SCRUBBER_BYTES: self._checked_bytes,
            metrics.SCRUBBER_FINDINGS: self._findings,
            metrics.SCRUBBER_FAILURES: self._failures,
        }
        if self._interval_ms:
            figures[metrics.SCRUBBER_PROGRESS] = 1 - self._remaining_bytes / max(1, self._total_bytes)
        if self._state.finished_ms is not None:
            figures[metrics.SCRUBBER_FINISHED_S] = self._state.finished_ms / 1000
        return figures

    @property
    def _interval_ms(self) -> int:
        return self._context.config.log_scrubber_interval_ms

    def _is_due(self) -> bool:
        state = self._state
        if state.started_ms is None or state.position is not None:
            return True
        # A clock that was set back must not delay the next pass for longer than one interval.
        return abs(self._context.wall_ms() - state.started_ms) >= self._interval_ms

    async def _run(self) -> None:
        context = self._context
        has_loaded = False
        while True:
            if self._interval_ms and not has_loaded:
                self._state = await context.loop.run_in_executor(context.compression_pool, self._load)
                has_loaded = True
            await self._check_listed_damage()
            if self._interval_ms and self._is_due():
                await self._run_pass()
            await asyncio.sleep(context.config.log_retention_check_interval_ms / 1000)

    async def _check_listed_damage(self) -> None:
        broker_id = self._context.broker_id
        for partition in [one for one in self._partitions.values() if broker_id in one.damage]:
            await self._log_failure(partition, self._check_again(partition))

    async def _check_again(self, partition: Partition) -> None:
        """Confirms or withdraws a finding that only the metadata has."""
        log, offset = partition.log, partition.damage.get(self._context.broker_id)
        if log is None or offset is None or partition.unified_log.busy or partition.health.has_damage:
            return
        result = await self._check(log, max(offset, log.start_offset))
        if isinstance(result, Damage):
            partition.health.found_damage(result)
        else:
            await partition.verify(offset, in_background=True)  # Raises for damage in the active segment.
            partition.health.report_repaired()

    async def _log_failure(self, partition: Partition, check: Awaitable[None]) -> None:
        try:
            await check
        except RayQueueError as error:
            self._failures += 1
            logger.warning("Failed to scrub partition %s: %s", partition, error)
        except Exception:  # The same fault of this code would end every replica actor of the cluster.
            self._failures += 1
            logger.exception("Failed to scrub partition %s", partition)

    async def _run_pass(self) -> None:
        """Starts or continues a pass. It returns early if the scrubber is turned off."""
        state = self._state
        if state.position is None:
            state.started_ms = self._context.wall_ms()
        first_name, first_offset = state.position or ("", 0)
        by_name = {os.path.basename(one.directory): one for one in self._partitions.values()}
        offsets = {name: first_offset if name == first_name else 0 for name in sorted(by_name) if name >= first_name}
        self._total_bytes = sum(_closed_bytes(partition.log, 0) for partition in by_name.values())
        self._remaining_bytes = sum(_closed_bytes(by_name[name].log, offset) for name, offset in offsets.items())
        for name, offset in offsets.items():
            await self._log_failure(by_name[name], self._scrub(by_name[name], name, offset))
            if not self._interval_ms:
                return
        self._remaining_bytes = 0
        state.position = None
        state.finished_ms = self._context.wall_ms()
        await self._save()

    async def _scrub(self, partition: Partition, name: str, offset: int) -> None:
        """Checks the segments of one log that are closed now, from an offset on."""
        loop = self._context.loop
        log = partition.log
        if log is None:
            return
        end = _closed_end(log)
        while (offset := max(offset, log.start_offset)) < min(end, _closed_end(log)):
            if not self._interval_ms or not partition.unified_log.is_usable(log) or partition.health.has_damage:
                return
            started_s = loop.time()
            result = await self._check(log, offset)
            if isinstance(result, Damage):
                self._findings += 1
                logger.error("The scrubber has found damage in partition %s: %s", partition, result.reason)
                partition.health.found_damage(result)
                return
            offset = result.next_offset
            self._state.position = name, offset
            self._checked_bytes += result.size
            self._remaining_bytes = max(0, self._remaining_bytes - result.size)
            if loop.time() >= self._next_save_s:
                await self._check_listed_damage()  # A pass can take days.
                await self._save()
            bytes_per_s = max(MIN_BYTES_PER_S, self._total_bytes * 1000 / max(1, self._interval_ms))
            await asyncio.sleep(max(0.0, started_s + result.size / bytes_per_s - loop.time()))

    async def _check(self, log: Log, offset: int) -> Step | Damage:
        loop, pool = self._context.loop, self._context.compression_pool
        if step := await loop.run_in_executor(pool, check_without_lock, log, offset):
            return step
        return await loop.run_in_executor(pool, check_with_lock, log, offset)

    def _load(self) -> ScrubberState:
        try:
            return msgspec.json.decode(self._context.files.read(self._path), type=ScrubberState)
        except FileNotFoundError:
            return ScrubberState()
        except (OSError, ValueError) as error:
            logger.warning("The scrubber starts a new pass, because it cannot read %s: %s", self._path, error)
            return ScrubberState()

    async def _save(self) -> None:
        """Writes the state without an fsync, because its loss only repeats some work."""
        context = self._context
        self._next_save_s = context.loop.time() + SAVE_INTERVAL_S
        write = partial(replace_file, context.files, self._path, msgspec.json.encode(self._state), durable=False)
        try:
            await context.loop.run_in_executor(context.compression_pool, write)
        except OSError as error:  # The status reports a disk that is full or fails.
            logger.debug("Failed to save the scrubber's position: %s", error)


def _closed_end(log: Log) -> int:
    """Returns the offset after the last closed segment."""
    active = log.active_segment
    return log.end_offset if active is None else active.base_offset


def _closed_bytes(log: Log | None, offset: int) -> int:
    """Returns the plain size of the closed segments that end above an offset."""
    if log is None:
        return 0
    return sum(one.size for one in log.segments if one is not log.active_segment and one.next_offset > offset)


# These functions block.


def check_without_lock(log: Log, offset: int) -> Step | None:
    """Checks the batches from an offset on. Returns None if they seem damaged, which any change can cause."""
    segments = log.segments
    position = bisect_right(segments, offset, key=attrgetter("next_offset"))
    if position == len(segments) or offset < segments[position].base_offset:
        return None
    try:
        return _check_batches(log, offset, segments[position])
    except CorruptIndex, CorruptRecord, OSError:
        return None


def check_with_lock(log: Log, offset: int) -> Step | Damage:
    """Checks the batches from an offset on while no file can change. It rebuilds a damaged index, as a reader does.

    Raises:
        StorageError: The files cannot be read for a reason that is no damage, such as the limit of open files.
    """
    with log.lock:
        if log.closed or not log.start_offset <= offset < _closed_end(log):
            return Step(offset, 0)  # The caller notices that these records are gone.
        try:
            return log.with_segment(offset, partial(_check_batches, log, offset))
        except CorruptRecord as error:
            return Damage(log, log.generation, offset, f"The log in {log.directory} is damaged: {error}")


def _check_batches(log: Log, offset: int, segment: Segment) -> Step:
    """Reads batches of a segment from the device, and checks their index entries and their CRCs.

    Raises:
        CorruptIndex: The index entry of the first batch is missing or damaged.
        CorruptRecord: That batch is damaged.
        OSError: A file cannot be read.
    """
    uncached = Segment.find(log.files.uncached(), log.directory, segment.base_offset)
    uncached.index = segment.index
    try:
        found = uncached.read(offset, STEP_BYTES, segment.next_offset)
    except CorruptIndex:
        raise CorruptIndex(segment) from None
    if found is None:
        raise CorruptIndex(segment)
    if offset == segment.base_offset:
        try:
            uncached.scanner(segment.size).schema()  # The rebuild of an index starts there.
        except InvalidMessage as error:
            message = f"{uncached.data_path} does not start with a schema, because {error}."
            raise CorruptRecord(message, offset=offset) from error
    return Step(check_leading_batches(found.data, found.entries), len(found.data))
