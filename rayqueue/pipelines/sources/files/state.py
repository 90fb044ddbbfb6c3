"""Compares each listing with the ledger's entries, and decides which file is read next. It does no I/O.

An entry belongs to a path, so neither names nor times need to be in order. `moves` has the rules for a path that has
another file than before, and `claims` collects the facts for them.

| State | The listing has another version | The listing lacks the file |
|---|---|---|
| waiting | The read starts again. | It becomes missing. If it was settling and unread, it is forgotten. |
| missing | It becomes waiting, also with the same version. | Nothing changes. |
| done, failed, changed | It becomes waiting, and keeps its position. | Nothing changes. |
| held | It stays held. | Nothing changes. |

A file becomes changed if a read finds that the rows in the target are no longer its beginning. With
`allow_overwrites`, its position returns to the start instead. A directory that cannot be read has a failed entry for as
long as the listings report it.

With `track_changes`, the absence of a file that has a record is another version. It settles and waits like any other,
and its read writes the tombstone. Without a witness, the file becomes missing instead. It then stays so until it
returns or a user decides, because a later witness may be a new file in an empty mount point.

The version of a file in an entry comes only from a listing, and the listings of a worker follow each other. An old
listing can therefore never make a file look changed. A listing changes no position. With `track_changes`, an entry has
a digest exactly if the target has a record of its file. A retry request applies once, and a failed row stays in the
entry until the target has it.
"""

# Decision: The source does not read the complete lines of a recent file that ends within a line.
# Reason: The writer may still rename the file, and in a bucket the new path could repeat those rows.
# Cost: A complete CSV file without a last line break waits for `unfinished_timeout`.
#
# Decision: With `track_changes`, the files of an empty or vanished directory are deleted only if their mount still has
#   a file of the source. Otherwise they are `missing`. A bucket counts as one directory.
# Reason: Any directory can be a mount point or lie below one. A wrong tombstone reaches every database behind the
#   topic.
# Cost: Emptying a whole mount takes one command. The source reads returned files again to compare their content.

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from rayqueue.common.protocol.dead_letters import error_text
from rayqueue.common.protocol.ledger import (
    ABSENT_VERSION,
    ANSWER_PREFIX,
    DELETED_VERSION,
    FILE_PREFIX,
    INQUIRY_PREFIX,
    LISTED_KEY,
    MOVE_PREFIX,
    RETRY_PREFIX,
    UNKNOWN_DIGEST,
    Answer,
    FileEntry,
    Inquiry,
    Mark,
    Move,
    RetryRequest,
    StoredState,
    decode_file_entry,
    decode_retry_request,
    path_in,
    path_key,
    unescape_path,
)
from rayqueue.pipelines.sources.files import moves, stores
from rayqueue.pipelines.sources.files.claims import Claims, MoveOptions, Search
from rayqueue.pipelines.sources.files.documents import Witnesses
from rayqueue.pipelines.sources.files.moves import Identity
from rayqueue.pipelines.sources.files.names import read_as_new
from rayqueue.pipelines.sources.files.read import Progress
from rayqueue.pipelines.sources.files.shards import AppliedListing, FileQueue, FileShard, WaitingFile
from rayqueue.pipelines.sources.files.stores import ListedFile
from rayqueue.pipelines.sources.source import Backlog, Shard, Step
from rayqueue.pipelines.stages.worker.failure_search import retry_delay_s

# The first delay after a failed listing or read, and the delay of the listing after a file has changed under a read.
RETRY_DELAY_S = 0.5
# Each read of a growing file starts at its beginning. The pauses between the reads limit them to this mean rate.
REREAD_BYTES_PER_S = 5 << 20
# A file that vanishes while it is settling is noticed within this time, unless other files keep the worker busy.
NOTICE_S = 60.0
# A file is read while it grows only after it has kept changing for at least this time.
MIN_GROWTH_S = 10.0
# The ledger stores the time of a bucket's last listing at this interval.
STORE_LISTED_MS = 600_000

_UNFINISHED = "The file looks unfinished. The source waits for its writer until unfinished_timeout has passed."
_CHANGING = "The file was still changing at the last listing."
_MISSING = "The file has vanished, or no longer matches the pattern. The source continues if it returns."
_MOVING = "The file seems to have moved to {path!r}, but the source has not continued it there."
_UNCONFIRMED = (
    "The listing lacks the file, but the cause may be a missing mount or a link, so the target keeps its record. Bring "
    "the file back, or retry it with rows='delete' to delete the record or with rows='none' to keep it."
)


class FileSourceState:
    """Implements `SourceState`. All times are monotonic and in seconds.

    One listing and one read can be in progress. The caller reports their outcomes to the `on_` methods.

    Args:
        matches: Returns a true value for a path that the source's pattern selects.
        unfinished_timeout_s: The time after its last change for which a file that looks unfinished waits. A file
            of lines that keeps growing is read at this interval.
        tracks_changes: Whether a deleted file gets a tombstone.
        reads_content: Whether the cost of a read depends on the size of its file.
        has_lines: Returns whether a path is that of a file of lines.
        allows_overwrites: Whether a file that no longer begins with its committed rows counts as a new one.
        move_options: None if a file is identified by its path alone.

    Attributes:
        poll: The number of the last poll that has begun.
        listing_error: Why the last listing has failed, or "".
        ignored_files: The number of ignored files that look like data, by shard. The caller sets it.
        witnesses: With `tracks_changes`, those of the last listing. The caller sets them before `on_listed`.
        elsewhere: The files that the last listing has found for each mark of its `Search`. The caller sets them too.
        listed_ms: The time at which that listing has ended, since the epoch. The caller sets it too.
        claims: Collects what is known about the unidentified files.
        queue: The waiting files whose versions are known, except for the one that is being read.
        reading: The file that is being read, or None. A new version, a request or a release cancels the read.
        read_errors: Why the store has failed the last read of each file.
        changing_since_s: The time since which each file keeps changing, in the order of the times.
    """

    def __init__(
        self,
        matches: Callable[[str], object],
        unfinished_timeout_s: float = 0.0,
        tracks_changes: bool = False,
        reads_content: bool = True,
        has_lines: Callable[[str], bool] = bool,
        allows_overwrites: bool = False,
        move_options: MoveOptions | None = None,
    ) -> None:
        self.poll = 0
        self.listing_error = ""
        self.queue = FileQueue()
        self.reading: WaitingFile | None = None
        self.read_errors: dict[WaitingFile, str] = {}
        self.changing_since_s: dict[WaitingFile, float] = {}
        self.witnesses = Witnesses([], {})
        self.elsewhere: Mapping[Mark, Sequence[ListedFile]] = {}
        self.listed_ms = 0
        self._marks = move_options.marks if move_options else None
        self._allows_overwrites = allows_overwrites
        self._tracks_changes = tracks_changes
        self._reads_content = reads_content
        self._matches = matches
        self._has_lines = has_lines
        self.ignored_files: Mapping[Shard, int] = {}
        self._unfinished_timeout_s = unfinished_timeout_s
        self._shards: dict[Shard, FileShard] = {}
        shard_count, worker_id = (move_options.shards, move_options.worker_id) if move_options else (0, "")
        self.claims = Claims(self._shards, shard_count, worker_id)
        self._listed_shards: list[FileShard] = []  # The shards at the start of the last listing.
        self._listing_failures = 0
        self._list_again_s: float | None = None

    # Shards and their entries

    def acquire(self, shard: Shard, records: Mapping[bytes, bytes]) -> None:
        files = FileShard(shard)
        self._shards[shard] = files
        self.claims.acquire(shard)
        requests = []
        for key, value in records.items():
            if key.startswith(FILE_PREFIX):
                entry = decode_file_entry(value)
                path = path_in(FILE_PREFIX, key)
                if entry.state == "done" and not entry.open_rows:  # This shortcut covers nearly all entries.
                    files.entries[path] = entry
                else:
                    self._set_entry(files, path, entry)
            elif key == LISTED_KEY:
                files.listed_ms = files.stored_listed_ms = int(value)
            else:
                requests.append((key, value))
        unfinished = list(files.unsaved)
        files.unsaved.clear()  # The ledger already has these entries.
        # After compaction, a request can precede the entry of its file.
        for key, value in requests:
            self.on_request(shard, key, value)
        for path in unfinished:
            entry = files.entries[path]
            if path.endswith("/"):
                files.directories.add(path)
            elif not (entry.committed_rows or entry.digest) and not self._matches(path):
                # The user has excluded the file. Without a version, it is read if a later pattern includes it.
                self._set_entry(files, path, entry.forgotten())
            elif entry.state == "changed" and self._allows_overwrites:  # An earlier deployment lacked the option.
                self._set_entry(files, path, replace(entry, state="waiting", error=""))

    def release(self, shard: Shard) -> None:
        for file in self._shards.pop(shard).waiting.values():
            self._forget(file)
        self.claims.release(shard)

    def on_request(self, shard: Shard, key: bytes, value: bytes) -> None:
        files = self._shards[shard]
        if key.startswith(RETRY_PREFIX):
            self._on_retry(files, path_in(RETRY_PREFIX, key), decode_retry_request(value))
        elif key.startswith(INQUIRY_PREFIX):
            self.claims.on_inquiry(shard, msgspec.json.decode(value, type=Inquiry))
        elif key.startswith(ANSWER_PREFIX):
            for file in self.claims.on_answer(msgspec.json.decode(value, type=Answer)):
                self._add_to_queue(file)
        elif key.startswith(MOVE_PREFIX):
            self._on_move(files, msgspec.json.decode(value, type=Move))

    def _on_retry(self, files: FileShard, path: str, request: RetryRequest) -> None:
        rewrites_document = self._tracks_changes and request.rows == "all" and not path.endswith("/")
        if path not in files.entries and not rewrites_document:
            return
        entry = files.entries.get(path, FileEntry("done"))  # The ledger forgets a deleted document.
        retried = entry.after(request)
        if retried is not entry:  # Each new owner also receives the requests that have been applied.
            lacks_record = rewrites_document and not entry.digest
            if lacks_record and not self._matches(path):
                retried = retried.forgotten()  # The request must not take effect under a later pattern.
            elif lacks_record:
                # A stage has failed on the tombstone. Its repetition needs no witness, as the target has no record.
                retried = replace(retried, version=entry.version or DELETED_VERSION, digest=UNKNOWN_DIGEST)
            if request.rows == "all" and entry.reported_state in ("held", "changed"):  # It is not the known file.
                retried = replace(retried, read_as=read_as_new(path, entry.read_as))
            if path in files.waiting:  # A read in progress would overwrite the entry with its own progress.
                self._forget_version(files.waiting[path])
            files.next_read_s.pop(path, None)
            self._set_entry(files, path, retried)
            if entry.held_for is not None and request.rows != "all":  # The user has confirmed the move.
                self._announce(files, entry.held_for)

    def _set_entry(self, files: FileShard, path: str, entry: FileEntry) -> None:
        if (old := files.entries.get(path)) is not None:
            files.count(old, -1)
        files.count(entry, 1)
        files.entries[path] = entry
        files.unsaved.add(path)
        if entry.state != "waiting":
            if path in files.waiting:
                self._forget(files.waiting.pop(path))
        elif path not in files.waiting:
            # If the listings of earlier polls have failed, the file may already have existed at the first of them.
            first_poll = min(self.poll, files.listed_in + 1)
            files.waiting[path] = WaitingFile(files, path, first_poll, is_continued=entry.committed_rows > 0)

    def _forget(self, file: WaitingFile) -> None:
        self._forget_version(file)
        self.changing_since_s.pop(file, None)

    def _note_change(self, file: WaitingFile, now_s: float) -> None:
        self._forget_version(file)
        self.changing_since_s.setdefault(file, now_s)
        # The writer has continued, so the end that a read of the growing file has omitted was no complete row.
        file.first_poll = max(file.first_poll, file.read_through + 1)

    def _forget_version(self, file: WaitingFile) -> None:
        """Takes a file out of the queue, and ends its read."""
        file.listed = None
        self.read_errors.pop(file, None)
        if self.reading is file:
            self.reading = None

    def is_caught_up(self, shard: Shard, poll: int) -> bool:
        files = self._shards[shard]
        # The old path of a moved file is reported until its shard has learned of the move.
        if files.listed_in < poll or self.claims.inquiries.is_confirming:
            return False
        return all(file.first_poll > poll for file in files.waiting.values())

    def backlog(self, shard: Shard) -> Backlog:
        files = self._shards[shard]
        lag = len(files.waiting) if files.listed_in else None
        return Backlog(
            lag, files.failed_files, files.open_letters, self.ignored_files.get(shard, 0), files.changed_files
        )

    def save(self, step: Step) -> None:
        """Adds the changed entries and the records for other shards to the step that has their rows and letters."""
        for files in self._shards.values():
            for path in sorted(files.unsaved):
                value: bytes | None = msgspec.json.encode(files.entries[path])
                # A forgotten file keeps its entry after a retry, so that no new owner applies that request again.
                if self._tracks_changes and files.entries[path] == FileEntry("done"):
                    del files.entries[path]
                    value = None
                step.set_entry(files.number, path_key(FILE_PREFIX, path), value)
            files.unsaved.clear()
            if files.entries and files.listed_ms > files.stored_listed_ms + STORE_LISTED_MS:
                step.set_entry(files.number, LISTED_KEY, b"%d" % files.listed_ms)
                files.stored_listed_ms = files.listed_ms
        if self.claims.save(step):
            self._list_again_at(-math.inf)

    # Listings

    def must_list_again(self, now_s: float) -> bool:
        """Returns whether to repeat the last poll's listing, because it has failed or a file has changed since."""
        return self._list_again_s is not None and now_s >= self._list_again_s

    def begin_listing(self, poll: int) -> list[Shard]:
        """Returns the shards whose files the caller must list."""
        self.poll = poll
        self._list_again_s = None
        self._listed_shards = list(self._shards.values())
        return list(self._shards)

    def search(self) -> Search:
        """Returns what the listing that has just begun must search for."""
        return self.claims.search(self._listed_shards) if self._marks else Search(set(), {})

    def on_listing_failed(self, error: str, now_s: float) -> None:
        self.listing_error = error
        self._list_again_s = now_s + retry_delay_s(RETRY_DELAY_S, self._listing_failures)
        self._listing_failures += 1

    def on_root_absent(self) -> None:
        """Reports all documents as missing. A writer can create the root again, and its files must be no witnesses."""
        self.witnesses = Witnesses([], {})
        for files in self._shards.values():
            self._find_absent(files, [], ())

    def on_listed(
        self, found: Mapping[Shard, list[ListedFile]], now_s: float, unlisted: tuple[str, ...] = ()
    ) -> list[WaitingFile]:
        """Changes the entries and the queue. Returns the files that have become missing, which need dead letters.

        The listing has no information on the files in the directories `unlisted`.
        """
        self.listing_error = ""
        self._listing_failures = 0
        listed_waiting: dict[WaitingFile, ListedFile] = {}
        missing: list[WaitingFile] = []
        applied = []
        for files in self._listed_shards:
            # If the shard has left and returned, another worker may have stored newer versions than the listing has.
            if self._shards.get(files.number) is files:
                applied.append(files)
                absent = self._find_absent(files, found[files.number], unlisted) if self._tracks_changes else []
                listed_waiting |= self._apply_listing(files, found[files.number] + absent)
                if self._tracks_changes:
                    self._update_mounts(files, found[files.number])
                files.listed_in = self.poll
                files.next_read_s = {path: due_s for path, due_s in files.next_read_s.items() if due_s > now_s}
                for file in files.waiting.values():
                    # A read in progress ends with its own error, unless it has the file open and can finish it.
                    if file not in listed_waiting and file is not self.reading and not file.path.startswith(unlisted):
                        missing.append(file)
        for file in missing:
            self._on_vanished(file, now_s)
        in_order = sorted(listed_waiting, key=lambda file: file.path)
        for file in in_order:
            self._enqueue(file, listed_waiting[file], now_s)
        if self._marks:
            listing = AppliedListing(applied, found, unlisted, self.elsewhere, self.listed_ms)
            if self._marks == "etag":
                self._note_deletions(listing, {file.shard for file in in_order})
            missing += self._advance_claims([file for file in in_order if file.entry.is_unidentified], listing, now_s)
            for files in applied if self._marks == "etag" else ():
                files.listed_ms = self.listed_ms
        return sorted((file for file in missing if file.entry.error == _MISSING), key=lambda file: file.path)

    def _find_absent(self, files: FileShard, found: list[ListedFile], unlisted: tuple[str, ...]) -> list[ListedFile]:
        """Returns the versions of the files that may have been deleted. Updates the others that a listing lacks."""
        absent = []
        for path in sorted(files.entries.keys() - {listed.path for listed in found}):
            entry = files.entries[path]
            if entry.state == "waiting" and entry.version == DELETED_VERSION:
                absent.append(ListedFile(path, DELETED_VERSION, 0))
            elif path.startswith(unlisted):
                continue
            elif not entry.digest:  # The target has nothing of the file, so it is already in step.
                if entry != entry.forgotten():
                    self._set_entry(files, path, entry.forgotten())
            elif entry.state != "waiting" and (entry.is_absent or not entry.version or not self._matches(path)):
                continue  # The absence has been reported, or the user has excluded the file.
            elif entry.version and self._matches(path) and self.witnesses.find(path, entry):
                # Some editors remove a file for a moment while they save it.
                absent.append(ListedFile(path, ABSENT_VERSION, 0, stores.SETTLE_S))
            else:
                self._set_entry(files, path, _unconfirmed(entry))
        return absent

    def _update_mounts(self, files: FileShard, found: list[ListedFile]) -> None:
        """Stores the mounts of the listed files. A file can move to another mount and keep its version."""
        for path in (listed.path for listed in found if not listed.error):
            entry, mount = files.entries[path], self.witnesses.mount_of(path)
            # An entry whose mount is only a path stays as it is until its file is read again.
            if entry.mount != mount and (entry.has_mount_from_table or entry.state == "waiting"):
                self._set_entry(files, path, replace(entry, mount=mount))

    def _on_vanished(self, file: WaitingFile, now_s: float) -> None:
        is_overdue = file.settled_s is not None and now_s > file.settled_s + NOTICE_S
        if file.entry.is_settling and not is_overdue:  # Its writer has renamed it, or has given up.
            self._set_entry(file.shard, file.path, file.entry.forgotten())
            return
        self._forget(file)
        file.claim = None
        self._note_absence(file.shard, file.path)
        new_path = self._find_new_path(file.entry)
        file.left_s = now_s if file.left_s is None else file.left_s
        if new_path is not None and now_s < file.left_s + NOTICE_S:  # The new path's shard will announce the move.
            self._list_again_at(file.left_s + NOTICE_S)
        else:
            error = _MISSING if new_path is None else _MOVING.format(path=new_path)
            self._update(file, state="missing", version="", error=error, is_settling=False)

    def _apply_listing(self, files: FileShard, found: list[ListedFile]) -> dict[WaitingFile, ListedFile]:
        """Changes the entries of the listed files, and returns those that are waiting."""
        waiting = {}
        directories = set()
        follows_moves = self._marks is not None
        for listed in found:
            path = listed.path
            entry = files.entries.get(path)
            if listed.error:
                directories.add(path)
                if entry is None or entry.version != listed.version or entry.state == "waiting":
                    self._set_entry(
                        files,
                        path,
                        FileEntry("failed", listed.version, error=listed.error, retries=entry.retries if entry else 0),
                    )
            elif (
                entry is None
                or entry.version != listed.version
                or (follows_moves and (entry.inode != listed.inode or entry.left_version))
            ):
                self._apply_change(files, entry, listed)
            if path in files.waiting:
                waiting[files.waiting[path]] = listed
        for path in files.directories - directories:
            self._set_entry(files, path, files.entries[path].forgotten())
        files.directories = directories
        return waiting

    def _apply_change(self, files: FileShard, entry: FileEntry | None, listed: ListedFile) -> None:
        file = files.waiting.get(listed.path)
        if self._is_other_file(entry, listed, file):
            if file is not None:
                file.claim, file.stale_claims, file.left_s = None, 0, None
                if listed.inode:  # The other file can have the same version, or be longer.
                    self._forget_version(file)
            arrived = moves.arrived(entry, listed, self._left_ms(files, listed.path, listed.modified_ms))
            self._set_entry(files, listed.path, _with_new_version(arrived, listed))
            return
        if entry is not None and self._marks and listed.inode and not entry.inode:
            entry = replace(entry, inode=listed.inode)
            self._set_entry(files, listed.path, entry)
        if entry is None or (entry.version != listed.version and not _has_only_grown(file, listed)):
            self._set_entry(files, listed.path, _with_new_version(entry, listed))

    def _enqueue(self, file: WaitingFile, listed: ListedFile, now_s: float) -> None:
        if file.entry.inode and not listed.inode:  # The listing has failed to get its status.
            listed = replace(listed, inode=file.entry.inode)
        if file.listed is not None:  # The file is in the queue, or is being read.
            if file.listed.version == listed.version or _has_only_grown(file, listed):
                if file.entry.is_settling and file.settled_s is not None and now_s > file.settled_s:
                    self._update(file, is_settling=False)  # It only waits for its turn, so its loss must be reported.
                return
            self._note_change(file, now_s)
        has_no_pause = now_s - self.changing_since_s.get(file, now_s) > max(self._unfinished_timeout_s, MIN_GROWTH_S)
        if has_no_pause and listed.settle_s and self._has_lines(file.path):
            listed = replace(listed, is_growing=True, settle_s=0.0)
        file.listed = listed
        file.listed_in = self.poll
        file.modified_s = now_s - listed.age_s
        file.settled_s = now_s + listed.settle_s
        if file.path in file.shard.next_read_s:
            file.settled_s = max(file.settled_s, file.shard.next_read_s[file.path])
            self.changing_since_s.pop(file, None)  # The source causes this delay, not the writer.
        self._add_to_queue(file)

    def _add_to_queue(self, file: WaitingFile) -> None:
        """Queues a listed file, unless its claim is incomplete."""
        if file.listed is None or file.settled_s is None:
            return
        due_s = file.settled_s
        if file.entry.is_unidentified:
            if file.claim is None or not file.claim.is_complete:
                return
            if self._marks == "etag" and moves.has_twin(file.claim, file.listed):
                due_s = max(due_s, file.claim.since_s + moves.COPY_WAIT_S)
        self.queue.add(file, due_s)

    def _list_again_at(self, time_s: float) -> None:
        self._list_again_s = time_s if self._list_again_s is None else min(self._list_again_s, time_s)

    # Moved files

    def _is_other_file(self, entry: FileEntry | None, listed: ListedFile, file: WaitingFile | None) -> bool:
        """Returns whether a listed file must be identified, because it may not be the one that its entry describes."""
        if self._marks is None:
            return False
        if entry is not None and entry.has_left:
            return True
        if self._marks == "inode" and not listed.inode:
            return False
        if entry is None or not entry.mark:
            return entry is None or not entry.rows  # A position without a mark can only belong to its path.
        if entry.inode:
            return entry.inode != listed.inode
        return entry.version != listed.version and not _has_only_grown(file, listed)

    def _note_absence(self, files: FileShard, path: str) -> None:
        """Lets another path continue the position of a file that a listing lacks."""
        entry = files.entries[path]
        if self._marks and entry.mark and not entry.has_left:
            self._set_entry(files, path, entry.left(self._left_ms(files, path, self.listed_ms)))

    def _left_ms(self, files: FileShard, path: str, gone_ms: int) -> int:
        """Returns the `left_ms` of a file that was gone at some time. An object may have expired long before it."""
        if self._marks == "inode":
            return gone_ms
        seen_ms = files.listed_ms if self._matches(path) else 0
        return min(gone_ms, seen_ms + moves.MAX_UNSEEN_MS)

    def _note_deletions(self, listing: AppliedListing, changed: Collection[FileShard]) -> None:
        """Stores when objects have disappeared, because no object that is written later can be one of them."""
        for files in listing.shards:
            found = listing.found[files.number]
            if files in changed or len(found) != files.listed_files:
                present = {path for path, entry in files.entries.items() if entry.version and not entry.left_version}
                for path in sorted(present.difference(listed.path for listed in found)):
                    if path not in files.waiting and self._matches(path) and not path.startswith(listing.unlisted):
                        self._note_absence(files, path)
            files.listed_files = len(found)

    def _find_new_path(self, entry: FileEntry) -> str | None:
        """Returns the selected path to which a waiting file seems to have moved."""
        for file in self.elsewhere.get(entry.mark, ()):
            may_have_grown = entry.committed_rows and not (entry.born_ns and file.born_ns)
            if self._matches(file.path) and (may_have_grown or moves.seems_same(entry, file)):
                return file.path
        return None

    def _advance_claims(self, claimants: list[WaitingFile], listing: AppliedListing, now_s: float) -> list[WaitingFile]:
        """Applies a listing to the claims and to the deferred inquiries. Returns the files that have vanished."""
        vanished: list[WaitingFile] = []

        def on_absent(paths: list[str]) -> None:
            vanished.extend(self._on_asked_and_absent(paths, now_s))

        for file in self.claims.on_listed(claimants, listing, now_s, on_absent):
            if file.claim is not None and file.claim.elsewhere is None:
                self._list_again_at(now_s)
            self._add_to_queue(file)
        return vanished

    def _on_asked_and_absent(self, paths: list[str], now_s: float) -> list[WaitingFile]:
        vanished = []
        for path in paths:
            files = self._shards[self.claims.shard_of(path)]
            if path in files.waiting:  # Its read has the file open.
                vanished.append(files.waiting[path])
                self._on_vanished(files.waiting[path], now_s)
            else:
                self._note_absence(files, path)
        return vanished

    def _announce(self, sender: FileShard, move: Move) -> None:
        shard = self.claims.shard_of(unescape_path(move.path))
        if shard in self._shards:
            self._on_move(self._shards[shard], move)
        else:
            self.claims.announce(sender.number, move)

    def _on_move(self, files: FileShard, move: Move) -> None:
        path = unescape_path(move.path)
        if path in files.entries and (entry := moves.after_move(files.entries[path], move)) != files.entries[path]:
            self._set_entry(files, path, entry)

    def on_identified(self, file: WaitingFile, identity: Identity) -> None:
        """Applies the decision about a file. If it stays `reading`, the caller continues after its new entry."""
        file.claim, file.stale_claims = None, 0
        file.is_continued = identity.entry.committed_rows > 0
        self._set_entry(file.shard, file.path, identity.applied_to(file.entry))
        for move in identity.moves:
            self._announce(file.shard, move)

    def on_birth_time(self, file: WaitingFile, born_ns: int) -> None:
        """Stores the birth time of a file, which may have reused the inode of the path's earlier file."""
        if file.entry.born_ns != born_ns:
            self._update(file, born_ns=born_ns)

    # Reads

    def has_work(self, now_s: float) -> bool:
        """Returns whether a read is in progress or can start. None starts while the store fails to list the files."""
        return self.reading is not None or (self.queue.has_due_file(now_s) and not self.listing_error)

    def begin_read(self) -> WaitingFile:
        """Returns the next file. The caller must read its listed version, and continue after its entry."""
        self.reading = self.queue.take()
        if self.reading.entry.has_stopped_source:
            self._update(self.reading, has_stopped_source=False)
        return self.reading

    def is_recent(self, file: WaitingFile, now_s: float) -> bool:
        """Returns whether a file must wait if it looks unfinished."""
        return file.is_growing or now_s < file.modified_s + self._unfinished_timeout_s

    def on_unfinished(self, file: WaitingFile) -> None:
        """Lets a recent file wait for a new version. Without one, it is read as it is after the timeout."""
        self.reading = None
        self.read_errors.pop(file, None)
        file.listed = file.listed and replace(file.listed, is_growing=False)
        file.settled_s = file.modified_s + max(self._unfinished_timeout_s, RETRY_DELAY_S)
        self.queue.add(file, file.settled_s)
        self._update(file, error=_UNFINISHED, is_settling=not file.entry.rows)

    def on_progress(self, step: Step, file: WaitingFile, progress: Progress) -> None:
        for rows in progress.rows:
            step.add_rows(file.shard.number, rows)
        if progress.rows:  # A read that only passes over the committed rows can fail at the same place again.
            self.read_errors.pop(file, None)
            self.changing_since_s.pop(file, None)
        # A move can have changed the former files since the read began.
        entry = replace(progress.entry, former=file.entry.former) if file.entry.former else progress.entry
        self._set_entry(file.shard, file.path, entry)

    def on_end_of_file(self, file: WaitingFile) -> None:
        self._end_read(file, "done", file.entry.error if file.entry.failed_rows else "")

    def on_rows_changed(self, file: WaitingFile, error: str) -> None:
        """Handles a file that no longer begins with the rows in the target. If it stays `reading`, read it again."""
        if self._allows_overwrites:
            read_as = read_as_new(file.path, file.entry.read_as)
            self._set_entry(file.shard, file.path, replace(file.entry.rewound(), read_as=read_as))
        else:
            self._end_read(file, "changed", error)

    def _end_read(self, file: WaitingFile, state: StoredState, error: str) -> None:
        if self._reads_content and file.is_continued and file.settled_s is not None:
            file.shard.next_read_s[file.path] = file.settled_s + file.entry.size / REREAD_BYTES_PER_S
        if file.is_growing and state == "done":
            # The read has omitted the file's end, so the file waits for the next listing.
            self._forget(file)
            file.read_through = file.listed_in
            self._list_again_at(file.settled_s or 0.0)
        else:
            self._update(file, state=state, error=error, is_settling=False)

    def on_file_changed(self, file: WaitingFile, now_s: float) -> None:
        """Lets the file wait for a listing, which is the only origin of a version."""
        self._note_change(file, now_s)
        if file.claim is not None:
            file.claim = None
            file.stale_claims += 1
        self._list_again_at(now_s + RETRY_DELAY_S)

    def on_not_deleted(self, file: WaitingFile) -> None:
        """Reports a file that exists although the listing lacks it, such as an ignored link."""
        self._set_entry(file.shard, file.path, _unconfirmed(file.entry))

    def on_store_failed(self, file: WaitingFile, error: str, now_s: float) -> None:
        """Tries the file again later, so that it delays no other one."""
        self.reading = None
        self.read_errors[file] = error
        self.queue.add(file, now_s + retry_delay_s(RETRY_DELAY_S, file.failures))
        file.failures += 1

    def on_unreadable(self, file: WaitingFile, error: str) -> None:
        """Gives up the rest of a file."""
        self._end_read(file, "failed", error_text(error))

    def on_source_stopped(self, file: WaitingFile, error: str) -> None:
        """Records why the source stops at a file. It keeps waiting, so the next deployment tries it again."""
        self._update(file, error=error_text(error), has_stopped_source=True)

    def _update(self, file: WaitingFile, **changes: Any) -> None:
        self._set_entry(file.shard, file.path, replace(file.entry, **changes))


def _unconfirmed(entry: FileEntry) -> FileEntry:
    return replace(entry, state="missing", version="", error=_UNCONFIRMED, is_settling=False, has_stopped_source=False)


def _has_only_grown(file: WaitingFile | None, listed: ListedFile) -> bool:
    """Returns whether the read of a growing file continues despite a new version. It would never end otherwise."""
    return file is not None and file.is_growing and listed.size > file.entry.size


def _with_new_version(entry: FileEntry | None, listed: ListedFile) -> FileEntry:
    """Returns the entry of a file that is new or has another version. It implements the module's table."""
    entry = entry or FileEntry("waiting")
    if entry.is_held:
        return replace(entry, version=listed.version, size=listed.size)
    return replace(
        entry,
        state="waiting",
        version=listed.version,
        size=listed.size,
        error=_CHANGING if entry.state == "waiting" and entry.version else "",
        # An append does not undo the user's choice to omit the earlier failed rows.
        omits_failed_rows=entry.omits_failed_rows and entry.committed_rows > 0,
        is_settling=listed.settle_s > 0 and not entry.rows,
        has_stopped_source=False,
    )
