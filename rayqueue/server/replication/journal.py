"""The group commit of a replica actor: one fsync of its journal serves the small appends of all its logs.

The journal only saves fsyncs. A log flushes its segments for any append that the journal does not make durable,
because it is large, or because the journal is full, has failed or does not exist yet.

The space of a lap is reused after the logs with entries in it have been flushed in the background. If one of them fails
or hangs, the journal is *retired* instead. Its file stays for that log, and the other logs move to a new journal.

`storage.journal_file` has the format, and `storage.journal_replay` has the crash rules.
"""

# Decision: Small appends are also copied to a journal, as in BookKeeper. Its fsync acknowledges them, and their
#   segments are synced later.
# Reason: The fsyncs of separate files do not combine, with any number of threads. A file that is overwritten also needs
#   no commit of the file system's metadata.
# Cost: Small appends are written twice, and a journal takes up to 32 MiB. Damage to it, together with a power failure,
#   affects all of its logs.

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import time
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from rayqueue.common.format.log.checkpoint import JournalKey
from rayqueue.common.util.files import Piece
from rayqueue.common.util.retry_log import RetryLog
from rayqueue.errors import RayQueueError
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.storage.journal_file import JournalFile
from rayqueue.server.storage.journal_replay import JOURNALS_DIRECTORY, remove_unnamed_journals
from rayqueue.server.storage.log import SyncTime

logger = logging.getLogger(__name__)

MAX_LAP_BYTES = 16 << 20  # A journal has two laps, which a recovery reads.
MAX_SHARE_OF_RESERVE = 0.25  # For all journals of a broker, which can still grow when the topics have filled the disk.
FRAMES_PER_LAP = 4  # A frame has at most this share of a lap, which bounds the memory while an fsync is slow.
RELEASING_FLUSHES = 2  # The flushes that release a lap leave a thread of the write pool for those that clients await.
RETRY_S = 1.0


class Member(Protocol):
    """A log that has joined a journal, or is joining or leaving it."""

    def journal_synced(self, key: JournalKey, next_offset: int) -> None:
        """Called when the entries with this key below an offset are durable."""

    def flush_required(self) -> None:
        """Flushes the segments in the background, for appends that the journal will not make durable."""

    def journal_overdue(self, write: asyncio.Future[Any]) -> None:
        """Called when the member waits for a write that has exceeded `log.io.timeout.ms`."""

    def leave_journal(self) -> None:
        """Makes the log leave the journal in the background."""

    async def flush(self) -> bool:
        """Returns whether the segments hold everything durably that was appended before the call."""


# The key and the next offset of each member's last entry.
_LastEntries = dict[Member, tuple[JournalKey, int]]


class Journal:
    """One journal with its members. All methods must be called on the event loop.

    Attributes:
        name: The name of the file.
        is_retired: Whether the journal accepts no more entries.
        members: The logs whose checkpoints may name the journal, and that are still open.
        has_closed_members: Whether a log was closed without leaving. Only the checkpoints then show if it is needed.
    """

    def __init__(self, context: ReplicaContext, file: JournalFile) -> None:
        self.name = os.path.basename(file.path)
        self.file = file
        self.is_retired = False
        self.members: dict[Member, None] = {}
        self.has_closed_members = False
        self._context = context
        self._numbers = itertools.count()
        self._max_frame_bytes = file.lap_bytes // FRAMES_PER_LAP
        self._entries: list[bytes] = []  # For the next frame.
        self._entry_bytes = 0
        self._waiting: _LastEntries = {}  # Those of the next frame.
        self._writing: _LastEntries = {}  # Those of the frame that is being written.
        self._write: asyncio.Future[SyncTime] | None = None
        self._write_started_s = 0.0
        self._lap = 0
        self._in_lap: _LastEntries = {}
        self._reported_overdue: set[Member] = set()

    def join(self, member: Member) -> JournalKey:
        """Returns the key that the log's checkpoint must have before the log adds an entry."""
        self.members[member] = None
        return JournalKey(self.name, next(self._numbers))

    def remove(self, member: Member, has_left: bool) -> None:
        """Forgets a member. Unless its checkpoint has durably left the journal, its entries are never overwritten."""
        del self.members[member]
        if not has_left:
            self.has_closed_members = True
            self.retire("a log was closed without being flushed")

    def add(self, member: Member, key: JournalKey, next_offset: int, pieces: Sequence[Piece]) -> bool:
        """Copies an entry for the next frame, and returns whether there was room for it."""
        entry = b"".join(pieces)
        if self._entry_bytes + len(entry) > self._max_frame_bytes:
            return False
        if self._write is None and not self._entries:
            # The frame then has the appends of the whole iteration, and is synced while the followers receive them.
            self._context.defer(self._context.sends, self._start_write)
        self._entries.append(entry)
        self._entry_bytes += len(entry)
        self._waiting[member] = key, next_offset
        return True

    def _start_write(self) -> None:
        if not self._entries:
            return
        entries = b"".join(self._entries)
        members = self._take_waiting()
        if not self.file.has_room(len(entries)):
            for member in members:
                member.flush_required()
            return
        context = self._context
        self._writing = members
        self._write_started_s = context.loop.time()
        self._write = context.loop.run_in_executor(context.journal_pool, self._timed_write, entries)
        self._write.add_done_callback(self._written)
        context.tick(self._check_deadline)

    def _take_waiting(self) -> _LastEntries:
        members = self._waiting
        self._entries = []
        self._entry_bytes = 0
        self._waiting = {}
        return members

    def _timed_write(self, entries: bytes) -> SyncTime:
        started_s = time.perf_counter()
        self.file.write(entries)
        return SyncTime(len(entries), time.perf_counter() - started_s)

    def _written(self, write: asyncio.Future[SyncTime]) -> None:
        members = self._writing
        self._write = None
        self._writing = {}
        self._reported_overdue.clear()
        if write.cancelled():  # The process is stopping.
            return
        try:
            self._context.sync_times.observe(*write.result())
        except OSError as error:
            self.retire(f"a write has failed ({error})")
            return
        if self.file.lap != self._lap:
            self._lap = self.file.lap
            self._context.spawn(self._release_lap(list(self._in_lap)))
            self._in_lap = {}
        self._in_lap |= members
        self._start_write()
        for member, (key, next_offset) in members.items():
            member.journal_synced(key, next_offset)

    def _check_deadline(self, now_s: float) -> bool:
        write = self._write
        if write is not None and now_s - self._write_started_s >= self._context.config.log_io_timeout_ms / 1000:
            for member in self._writing | self._waiting:
                if member not in self._reported_overdue:
                    self._reported_overdue.add(member)
                    member.journal_overdue(write)
        return write is not None

    async def _release_lap(self, members: list[Member]) -> None:
        """Flushes the logs that have entries in the previous lap, and then lets the file overwrite it."""
        context = self._context

        async def flush_some() -> None:
            while members and not self.is_retired:
                flush = context.spawn(members.pop().flush())
                await asyncio.wait([flush], timeout=context.config.log_io_timeout_ms / 1000)
                if not (flush.done() and flush.result()):
                    self.retire("a log cannot be flushed")

        await asyncio.gather(*(flush_some() for _ in range(RELEASING_FLUSHES)))
        if not self.is_retired:
            self.file.release_previous_lap()

    def retire(self, reason: str) -> None:
        """Ends the writes to this journal. Each member flushes its segments, which covers its waiting entries too."""
        if not self.is_retired:
            logger.warning("Stopped using the journal %s, because %s", self.file.path, reason)
            self.is_retired = True
            self._take_waiting()
            for member in self.members:
                member.leave_journal()


class Journals:
    """Creates the journals of one slot, and deletes them. All methods must be called on the event loop.

    Args:
        context: The services of the replica actor.
        slot: The number of this replica actor within its broker.
        pool_size: The number of the broker's slots.
    """

    def __init__(self, context: ReplicaContext, slot: int, pool_size: int) -> None:
        self._context = context
        self._slot = slot
        self._pool_size = pool_size
        self._directory = os.path.join(context.directory, JOURNALS_DIRECTORY)
        self._current: Journal | None = None
        self._own: dict[str, Journal] = {}  # The journals of this process that may still exist, by name.
        self._counts = itertools.count()
        self._creation: asyncio.Task[None] | None = None
        self._creation_log = RetryLog(logger)
        self._removal: asyncio.Task[None] | None = None
        self._is_closed = False

    @property
    def fill(self) -> float:
        """The share of the current journal that waits for the flush of its logs, from 0 to 1."""
        journal = self._current
        return 0.0 if journal is None or journal.is_retired else journal.file.fill

    def current(self) -> Journal | None:
        """Returns the journal that a log may join. If there is none, this starts to create one."""
        journal = self._current
        if journal is not None and not journal.is_retired:
            return journal
        if self._creation is None and not self._is_closed:
            self._creation = self._context.spawn(self._create())
        return None

    async def _create(self) -> None:
        context = self._context
        name = f"{self._slot}-{context.incarnation}-{next(self._counts)}"
        max_bytes = int(context.disk_space.known_reserve * MAX_SHARE_OF_RESERVE) // self._pool_size
        lap_bytes = min(MAX_LAP_BYTES, max_bytes // 2)
        file = JournalFile(context.files, os.path.join(self._directory, name), lap_bytes)
        journal = self._own[name] = Journal(context, file)
        try:
            if await context.loop.run_in_executor(context.journal_pool, _create_if, context.may_write_journal, file):
                self._current = journal
                self._creation_log.succeeded()
        except (OSError, RayQueueError) as error:
            message = "Failed to create the journal %s, so each log is flushed separately: %s"
            self._creation_log.failed(message, file.path, error, is_expected=False)
        journal.is_retired |= journal is not self._current
        await asyncio.sleep(RETRY_S)  # A disk that keeps failing must not make the logs join and leave without a pause.
        self._creation = None

    def schedule_removal(self) -> None:
        """Deletes the journals of this process and of its predecessors that no log needs, in the background."""
        if not self._is_closed and (self._removal is None or self._removal.done()):
            self._removal = self._context.spawn(self._try_removal())

    async def _try_removal(self) -> None:
        try:
            await self._remove_unused()
        except (OSError, RayQueueError) as error:
            logger.warning("Failed to delete the unused journals in %s: %s", self._directory, error)

    async def _remove_unused(self) -> None:
        context = self._context
        files = context.files

        async def run(function: Callable[..., Any], *arguments: Any) -> Any:
            return await context.loop.run_in_executor(context.read_pool, function, *arguments)

        for name, journal in list(self._own.items()):
            if journal.is_retired and not journal.members:
                if not journal.has_closed_members:
                    await run(files.remove, journal.file.path)
                del self._own[name]
        names = await run(files.list_directory, self._directory) or []
        # The slots of an earlier, larger pool are shared out among the present ones.
        inherited = [name for name in names if name not in self._own and _slot_of(name) % self._pool_size == self._slot]
        if inherited:
            await run(remove_unnamed_journals, files, context.directory, inherited)

    async def close(self) -> None:
        """Deletes the journals that no log needs. The logs must be closed."""
        self._is_closed = True
        for journal in self._own.values():
            journal.is_retired = True
        # The journal's thread may still be creating a file.
        await self._context.loop.run_in_executor(self._context.journal_pool, lambda: None)
        if self._removal is not None:
            await self._removal
        await self._try_removal()


def _create_if(is_allowed: Callable[[], bool], file: JournalFile) -> bool:
    if allowed := is_allowed():
        file.create()
    return allowed


def _slot_of(name: str) -> int:
    slot = name.partition("-")[0]
    return int(slot) if slot.isdecimal() else 0
