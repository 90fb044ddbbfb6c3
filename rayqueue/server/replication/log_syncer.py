"""Brings the appends of one log to the disk, through the journal or by a flush of its segments."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from rayqueue.common.format.ipc import LogBatch
from rayqueue.common.format.log.checkpoint import JournalKey
from rayqueue.common.util.files import Piece
from rayqueue.errors import StorageError
from rayqueue.server.replication.context import TICK_INTERVAL_S, ReplicaContext
from rayqueue.server.replication.disk_operations import DiskOperations
from rayqueue.server.replication.journal import Journal, Journals
from rayqueue.server.storage.journal_file import ENTRY_HEADER
from rayqueue.server.storage.log import Log

# Writing a larger append twice would take longer than an fsync of its segment.
MAX_JOURNALED_BYTES = 64 << 10


class LogSyncer:
    """Syncs one open log. It is a `journal.Member`, and all methods must be called on the event loop.

    Args:
        context: The services of the replica actor.
        journals: The journals of the replica actor.
        disk: The replica's disk operations.
        log: The log.
        on_synced: Called after an fsync, which may let `synced_offset` advance.
        on_error: Called when a flush has failed.

    Attributes:
        required_offset: The records below this offset must be on the disk before they are acknowledged.
        synced_offset: A power failure takes no record below this offset.
    """

    def __init__(
        self,
        context: ReplicaContext,
        journals: Journals,
        disk: DiskOperations,
        log: Log,
        on_synced: Callable[[], None],
        on_error: Callable[[StorageError], None],
    ) -> None:
        self.required_offset = 0
        self.synced_offset = log.flushed_offset
        self._context = context
        self._journals = journals
        self._disk = disk
        self._log = log
        self._on_synced = on_synced
        self._on_error = on_error
        # The journal that the log is joining, has joined or is leaving. It is leaving if `log.journal_key` is None.
        self._journal: Journal | None = None
        # Each required append is either in the journal or below `_flush_offset`, up to which a flush is due.
        self._flush_offset = 0
        self._journaled_offset = 0  # The end of the last entry that is durable.
        self._closed_without_leaving = False
        self._flush_queued = False
        self._flush_timer: asyncio.TimerHandle | None = None

    def sync_append(self, batches: Sequence[LogBatch]) -> None:
        """Starts to make the log durable up to its end, which is that of `batches`."""
        log = self._log
        # A topic that has opted out of flushing can have earlier appends for which nothing is due.
        has_gap = batches[0].header.base_offset > max(self.required_offset, log.flushed_offset)
        self.required_offset = log.end_offset
        if has_gap or not self._add_to_journal(batches):
            self.flush_required()

    def _add_to_journal(self, batches: Sequence[LogBatch]) -> bool:
        log = self._log
        pieces: list[Piece] = [b""]
        size = 0
        for batch in batches:
            pieces += batch.metadata, batch.body
            size += len(batch.metadata) + len(batch.body)
        if size > MAX_JOURNALED_BYTES:
            return False
        if self._journal is None:
            self._join_journal()
            return False
        key = log.journal_key
        segment = log.active_segment
        if key is None or key is not log.saved_journal_key:  # The log is still joining, or it is leaving.
            return False
        if segment is None or not segment.checkpointed:  # The file's name may not be durable, and a replay needs it.
            return False
        pieces[0] = ENTRY_HEADER.pack(key.number, log.end_offset, segment.base_offset, segment.size - size, size)
        return self._journal.add(self, key, log.end_offset, pieces)

    def _join_journal(self) -> None:
        self._journal = self._journals.current()
        if self._journal is not None:
            self._log.journal_key = self._journal.join(self)

    def update_synced_offset(self) -> int:
        """Advances `synced_offset`, and returns it."""
        flushed = self._log.flushed_offset
        journaled = self._journaled_offset if flushed >= self._flush_offset else 0
        self.synced_offset = max(self.synced_offset, flushed, journaled)
        return self.synced_offset

    def fit_to_log(self) -> None:
        """Adopts a truncation of the log, which may have failed."""
        log = self._log
        self.required_offset = self._flush_offset = min(self.required_offset, log.end_offset)
        self.synced_offset = min(self.synced_offset, log.end_offset)
        self._journaled_offset = 0
        if self.required_offset > log.flushed_offset or self._is_leaving:
            self.schedule_flush()

    @property
    def _is_leaving(self) -> bool:
        return self._journal is not None and self._log.journal_key is None

    # The interface of `journal.Member`

    def journal_synced(self, key: JournalKey, next_offset: int) -> None:
        if key is self._log.journal_key:  # After a truncation, the offset may belong to other records.
            self._journaled_offset = next_offset
            self._on_synced()

    def flush_required(self) -> None:
        self._flush_offset = self.required_offset
        self.schedule_flush()

    def journal_overdue(self, write: asyncio.Future[Any]) -> None:
        self._disk.watch(write, timeout_s=0)

    def leave_journal(self) -> None:
        self._log.journal_key = None
        self.flush_required()

    async def flush(self) -> bool:
        async with self._disk.lock:
            self._flush_queued = False
            log = self._log
            if log.closed or log.failed:
                return self._journal is None and not self._closed_without_leaving
            is_leaving = self._is_leaving
            try:
                await self._disk.run(log.flush)
            except StorageError as error:
                self._on_error(error)
                if not log.failed:  # The flush could not start, for example for lack of a file descriptor.
                    self._cancel_timer()
                    self.schedule_flush_in(TICK_INTERVAL_S)
                return False
            if log.last_sync.size:
                self._context.sync_times.observe(*log.last_sync)
            if is_leaving and log.saved_journal_key is None:
                self._end_membership(has_left=True)
            self._on_synced()
            return True

    # Flushing and closing

    def schedule_flush(self) -> None:
        """Runs one flush for all batches that are appended until it starts."""
        self._cancel_timer()
        if not self._flush_queued:
            self._flush_queued = True
            self._context.spawn(self.flush())

    def schedule_flush_in(self, delay_s: float) -> None:
        """Calls `schedule_flush` after a delay, unless such a call is already planned."""
        if self._flush_timer is None:
            self._flush_timer = self._context.loop.call_later(delay_s, self.schedule_flush)

    def _cancel_timer(self) -> None:
        if self._flush_timer is not None:
            self._flush_timer.cancel()
            self._flush_timer = None

    def _end_membership(self, has_left: bool) -> None:
        journal = self._journal
        self._journal = None
        if journal is not None:
            self._closed_without_leaving = not has_left
            journal.remove(self, has_left)

    async def close(self, must_flush: bool) -> None:
        """Closes the log. The caller must hold the disk's lock.

        Args:
            must_flush: Without it, the log is flushed only if it has to leave a journal.

        Raises:
            StorageError: The flush has failed. The log is closed anyway.
        """
        log = self._log
        self._cancel_timer()
        try:
            await self._disk.run(log.close if must_flush or self._journal is not None else log.abort)
        finally:
            self._end_membership(has_left=not log.failed and log.saved_journal_key is None)
