"""The directories in which a replica sets records aside, and the rule that decides whether it may delete them.

A replica never deletes acknowledged records that only it may have. Before it gives up a log or the end of a log whose
records it cannot vouch for, it puts the files into a *quarantine*. A quarantine is *pending* until `find_lost_offset`
has compared it with the present log. It is then either deleted, or *kept* until the operator removes it::

    partitions/orders-<topic id>-0/                             the log
    partitions/orders-<topic id>-0.quarantine/                  a pending quarantine
    partitions/orders-<topic id>-0.2.quarantine/                a later one
    partitions/orders-<topic id>-0.3.kept-from-50.quarantine/   the log lacks its records from offset 50 on
"""

# Decision: The name of the directory records that a quarantine is kept.
# Reason: A rename needs no free space, and it survives a restart and a reassignment.
# Cost: The name holds only the first offset that the log lacks.
#
# Decision: After an event that can lose committed records, a replica sets aside the records that the leader lacks, and
#   then follows that leader. The status reports them until the operator removes them. An unclean election is such an
#   event too.
# Reason: The new leader may already have assigned the same offsets again, so no automatic merge is correct. Stopping
#   the partition instead would turn a loss of some records into an outage.
# Cost: A replica cannot always tell whether a record was acknowledged, so it sometimes keeps records that were not. A
#   replica that was reassigned while it was down has no log to compare with. Nor has a replica that returns behind the
#   leader's start. Both keep their whole logs if the metadata has recorded a loss since.

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import re
import threading
from collections.abc import Iterator
from operator import attrgetter
from typing import NamedTuple

from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import BatchHeader
from rayqueue.common.format.log.checkpoint import (
    CHECKPOINT_FILE,
    Checkpoint,
    encode_checkpoint,
    marker_path,
    offset_path,
    read_checkpoint,
)
from rayqueue.common.format.log.segment import DATA_SUFFIX, InvalidMessage, SegmentScanner
from rayqueue.common.format.log.segment_file import SegmentFile, segment_offsets
from rayqueue.common.util.files import FileSystem, replace_file, storage_errors, sync_file
from rayqueue.errors import CorruptLog
from rayqueue.server.storage.journal_replay import JournalReplay
from rayqueue.server.storage.log import DELETED_SUFFIX, Log, delete_log, remove_directory, remove_marker

logger = logging.getLogger(__name__)

QUARANTINE_SUFFIX = ".quarantine"
KEPT_INFIX = ".kept-from-"

_NAME = re.compile(
    rf"(?P<log>.+?)(\.(?P<number>\d+))?({re.escape(KEPT_INFIX)}(?P<offset>\d+))?{re.escape(QUARANTINE_SUFFIX)}"
)
_COPY_BYTES = 1 << 20


class Quarantine(NamedTuple):
    """The name of a quarantine.

    Attributes:
        log_directory: The directory of the log from which its files stem.
        number: Distinguishes the quarantines of one log. A later one has a higher number.
        lost_offset: For a kept quarantine, the first of its offsets that the log may lack. Otherwise None.
    """

    log_directory: str
    number: int
    lost_offset: int | None = None

    @property
    def is_kept(self) -> bool:
        return self.lost_offset is not None

    @property
    def path(self) -> str:
        number = f".{self.number}" if self.number > 1 else ""
        kept = f"{KEPT_INFIX}{self.lost_offset}" if self.is_kept else ""
        return f"{self.log_directory}{number}{kept}{QUARANTINE_SUFFIX}"

    @staticmethod
    def parse(path: str) -> Quarantine | None:
        """Returns the quarantine that has a path, or None if the path is that of something else."""
        match = _NAME.fullmatch(path)
        if match is None:
            return None
        lost_offset = None if match["offset"] is None else int(match["offset"])
        return Quarantine(match["log"], int(match["number"] or 1), lost_offset)


class Quarantines:
    """The quarantines in the directory of a broker.

    Any thread may read `all` and call `pending`. The other methods block, and raise `StorageError` if a file cannot be
    read or written. Each can be repeated after a crash. Only one call at a time may concern the same log.

    Args:
        files: The file system.
        parent: The directory that contains the logs.
        journals: Lets the directories share the work of reading their journal.

    Attributes:
        all: The quarantines that the last `refresh` has found, oldest first. Every change ends with a refresh.
    """

    def __init__(self, files: FileSystem, parent: str, journals: JournalReplay | None = None) -> None:
        self.all: tuple[Quarantine, ...] = ()
        self._files = files
        self._parent = parent
        self._journals = journals or JournalReplay(files)
        self._refresh_lock = threading.Lock()  # An older listing must not replace a newer one.

    def refresh(self) -> None:
        """Lists the quarantines. The operator may have removed one."""
        with self._refresh_lock, storage_errors(f"Failed to list the quarantines in {self._parent}"):
            names = self._files.list_directory(self._parent) or []
            found = (Quarantine.parse(f"{self._parent}/{name}") for name in names if name.endswith(QUARANTINE_SUFFIX))
            self.all = tuple(sorted(filter(None, found), key=attrgetter("number", "log_directory")))

    def pending(self, directory: str) -> list[Quarantine]:
        """Returns the pending quarantines of the log in `directory`, oldest first."""
        return [one for one in self.all if one.log_directory == directory and not one.is_kept]

    @contextlib.contextmanager
    def _changing(self, message: str) -> Iterator[None]:
        try:
            with storage_errors(message):
                yield
        finally:
            self.refresh()

    def _next_path(self, directory: str) -> str:
        self.refresh()
        numbers = [one.number for one in self.all if one.log_directory == directory]
        return Quarantine(directory, 1 + max(numbers, default=0)).path

    def add_log(self, directory: str) -> None:
        """Moves a log that is not open to a new quarantine, so that `Log.open` returns an empty, healthy log."""
        files = self._files
        with self._changing(f"Failed to quarantine the log in {directory}"):
            if files.list_directory(directory) is not None:
                files.replace(directory, self._next_path(directory))
            if files.list_directory(self._parent) is not None:
                files.sync_directory(self._parent)  # An earlier call may have ended between its rename and its fsync.
            # The marker goes last. Until then, the log is reported as corrupt and the caller repeats this method.
            remove_marker(files, marker_path(directory))

    def add_tail(self, log: Log, offset: int) -> None:
        """Durably copies the segments with the records from `offset` on to a new quarantine. The log is unchanged."""
        files = self._files
        path = self._next_path(log.directory)
        start = max(offset, log.start_offset)
        checkpoint = Checkpoint(log_start_offset=start, high_watermark=log.high_watermark, loss_epoch=log.loss_epoch)
        with log.lock, self._changing(f"Failed to copy the end of the log in {log.directory} to {path}"):
            log.check_open()
            files.make_directory(path)
            try:
                replace_file(files, os.path.join(path, CHECKPOINT_FILE), encode_checkpoint(checkpoint))
                for segment in log.segments:
                    if segment.next_offset > offset:
                        _copy_file(files, segment.data_path, path)
                files.sync_directory(path)
                files.sync_directory(self._parent)
            except OSError:
                files.remove_tree(path)
                raise

    def resolve(self, quarantines: list[Quarantine], log: Log | None, loss_epoch: int) -> None:
        """Keeps or deletes each of some pending quarantines. `find_lost_offset` describes the other arguments."""
        for quarantine in quarantines:
            self._replay(quarantine.path)
            lost_offset = find_lost_offset(self._files, quarantine.path, log, loss_epoch)
            if lost_offset is None:
                self._delete(quarantine)
                continue
            kept = quarantine._replace(lost_offset=lost_offset)
            with self._changing(f"Failed to rename {quarantine.path}"):
                self._files.replace(quarantine.path, kept.path)
                self._files.sync_directory(self._parent)
            logger.error("Kept %s, because the partition may lack acknowledged records that it has", kept.path)

    def _replay(self, directory: str) -> None:
        """Completes a directory with the records that only its journal may have."""
        with storage_errors(f"Failed to replay the journal of {directory}"):
            self._journals.replay_and_leave(directory, unclean=False)

    def _delete(self, quarantine: Quarantine) -> None:
        with self._changing(f"Failed to delete {quarantine.path}"):
            remove_directory(self._files, quarantine.path, quarantine.log_directory + DELETED_SUFFIX)

    def remove_replica(self, directory: str, loss_epoch: int | None) -> None:
        """Deletes a log that is not open, and its quarantines.

        Args:
            directory: The log's directory.
            loss_epoch: After a reassignment, the partition's `last_loss_epoch`. The directories that may have the only
                copy of a record are then kept. None if the topic was deleted, which deletes all of them.
        """
        if loss_epoch is not None:
            self._replay(directory)
            if find_lost_offset(self._files, directory, None, loss_epoch) is not None:
                self.add_log(directory)
        delete_log(self._files, directory, marker_path(directory))
        if loss_epoch is not None:
            self.resolve(self.pending(directory), None, loss_epoch)
            return
        for quarantine in self.all:
            if quarantine.log_directory == directory:
                self._delete(quarantine)


def _copy_file(files: FileSystem, source: str, directory: str) -> None:
    target = files.open_append(os.path.join(directory, os.path.basename(source)))
    for position in range(0, files.size(source) or 0, _COPY_BYTES):
        chunk = files.read(source, position, _COPY_BYTES)
        files.append(target, [chunk], len(chunk))
    sync_file(files, target)


def find_lost_offset(files: FileSystem, directory: str, log: Log | None, loss_epoch: int) -> int | None:
    """Returns the first offset from which a directory may have acknowledged records that the partition lacks.

    Every leader has all acknowledged records, unless the metadata records an event that can lose some. The directory
    has *missed* such a loss if it has not agreed with any leader since. It then may have the only copy of any record
    that `log` lacks. Otherwise only its high watermark can show that such a record was acknowledged.

    For example, a directory has the offsets 0 to 199 from leader epoch 3. The log has 0 to 49 from epoch 3, and later
    offsets from epoch 5:

    * If `loss_epoch` is 5, the result is 50. The leader of that epoch may have lost the records in a power failure.
    * If it is 7, the result is also 50. The metadata has only the last loss, so epoch 5 may have begun with one too.
    * If it is -1, the result is None. The leader of epoch 5 had all acknowledged records, so the other records were
      never committed.

    Args:
        files: The file system.
        directory: A quarantine, or a log that is not open. Any of its files can be damaged or missing.
        log: A log that is in the ISR, or None if this broker has none to compare with.
        loss_epoch: The last leader epoch that began with an event that can lose committed records, or -1.

    Returns:
        That offset, or None if the directory may be deleted.

    Raises:
        UnsupportedVersion: A newer release wrote the files.
    """
    with storage_errors(f"Failed to read {directory}"):
        checkpoint = Checkpoint()
        with contextlib.suppress(CorruptLog):  # The defaults assume that the directory has missed every loss.
            checkpoint = read_checkpoint(files, directory) or checkpoint
        has_missed_loss = checkpoint.loss_epoch < loss_epoch
        if log is None and not has_missed_loss:
            return None
        bases = segment_offsets(files.list_directory(directory) or [], DATA_SUFFIX)
        batches = _intact_batches_backwards(files, directory, bases, checkpoint.log_start_offset)
        last = next(batches, None)
        if last is None:
            return None
        start = max(checkpoint.log_start_offset, bases[0])
        has_missed_loss = has_missed_loss and last.leader_epoch < loss_epoch
        if log is None:
            return start if has_missed_loss else None
        # A salvage keeps the epochs and the offsets of the records that it gives up, and puts gap batches there.
        if has_missed_loss and (sparse_offset := _first_sparse_offset(log, start, last.last_offset)) is not None:
            return sparse_offset
        first_missing = _first_missing_batch(log, itertools.chain([last], batches), has_missed_loss)
    if first_missing is None:
        return None
    offset = max(start, first_missing.base_offset)
    is_committed = offset < checkpoint.high_watermark
    return offset if is_committed or has_missed_loss else None


def _first_sparse_offset(log: Log, first: int, last: int) -> int | None:
    """Returns the lowest offset from `first` to `last` whose segment may have gaps, or None."""
    for segment in log.segments:
        overlaps = segment.next_offset > first and segment.base_offset <= last
        if segment.sparse and overlaps:
            return max(first, segment.base_offset)
    return None


def _first_missing_batch(log: Log, backwards: Iterator[BatchHeader], has_missed_loss: bool) -> BatchHeader | None:
    """Returns the oldest batch that the log lacks. Logs with a common batch agree on all earlier ones (KIP-101)."""
    first_missing = None
    for header in backwards:
        # After a loss, the log may have deleted other records with the same offsets.
        is_deleted = header.last_offset < log.start_offset and not has_missed_loss
        if is_deleted or _contains(log, header):
            break
        first_missing = header
    return first_missing


def _contains(log: Log, header: BatchHeader) -> bool:
    """Returns whether the log has a batch, or had it before its records were deleted."""
    # A deleted batch was in the log if its leader has also written the first record whose epoch the log knows.
    first_known = min((first for _, first in log.leader_epochs), default=0)
    offset = max(header.last_offset, first_known)
    epoch = max((epoch for epoch, first in log.leader_epochs if first <= offset), default=None)
    return epoch == header.leader_epoch and header.last_offset < log.end_offset


def _intact_batches_backwards(
    files: FileSystem, directory: str, bases: list[int], start_offset: int
) -> Iterator[BatchHeader]:
    """Yields the headers of the intact batches from the last one to `start_offset`. It reads one segment at a time."""
    for base in reversed(bases):
        file = SegmentFile.find(files, offset_path(directory, base, DATA_SUFFIX))
        headers = list(_intact_batches(SegmentScanner(file.open(fills_damage=True), file.size())))
        yield from (header for header in reversed(headers) if header.last_offset >= start_offset)


def _intact_batches(scanner: SegmentScanner) -> Iterator[BatchHeader]:
    position = scanner.find_batch(ipc.PREFIX_SIZE)
    while not scanner.ends_at(position):
        try:
            scanned = scanner.batch_at(position)
        except InvalidMessage:
            scanned = None
        if scanned is not None and scanned.valid:
            yield scanned.batch.header
            position = scanned.end
        else:
            position = scanner.find_batch(position + ipc.PREFIX_SIZE)
