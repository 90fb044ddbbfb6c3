"""Committing by itself: what was handed out before the last poll, now and then, on revoke and on close."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Future
from typing import NamedTuple

from rayqueue.client.consumer.core.cursor import Cursor
from rayqueue.client.groups.committer import Committer
from rayqueue.errors import RayQueueError
from rayqueue.protocol.groups import CommittedOffset

log = logging.getLogger("rayqueue.consumer")

_WARN_EVERY_MS = 30_000
# How often unchanged offsets are committed again: a coordinator deletes old offsets of a group without members.
_REFRESH_MS = 600_000


def offset_of(cursor: Cursor) -> CommittedOffset:
    """A cursor's position as it is committed."""
    assert cursor.position is not None
    return CommittedOffset(cursor.topic_id, cursor.partition, cursor.position, cursor.consumed_epoch)


class _Asked(NamedTuple):
    """The last commit of a partition that was asked for, and where its cursor stood then."""

    offset: int
    position: int


class AutoCommit:
    """Commits the reader's positions; commits nothing where it is not enabled.

    It is called at the start of a poll, when each position is just after the records that earlier calls handed out. A
    position is committed even if nothing was read there yet. Otherwise, in a group that begins at the latest record,
    the next owner of the partition would begin at a later one and skip records.

    The committer tells it of all commits, also of the user's own; it never sets one of those back by itself.

    Attributes:
        cursors: those that are read, by whatever key.
    """

    def __init__(self, committer: Committer, enabled: bool, interval_ms: int, now_ms: int) -> None:
        self.enabled = enabled
        self._committer = committer
        self._interval_ms = interval_ms
        self._due_ms = now_ms + interval_ms
        self._refresh_ms = now_ms + _REFRESH_MS
        self.cursors: Mapping[tuple[str, int], Cursor] = {}
        # What is known to be committed; or else the last commit asked for, which has not succeeded: it, or one before
        # it, may be taken at any time, even after a timeout. No partition is in both.
        self._done: dict[tuple[bytes, int], int] = {}
        self._unsure: dict[tuple[bytes, int], CommittedOffset] = {}
        self._lock = threading.Lock()  # of these two: answers come on the committer's thread
        self._asked: dict[tuple[bytes, int], _Asked] = {}
        self._under_way: Future[None] | None = None
        self._warn_ms = 0
        committer.on_asked, committer.on_done = self._note_asked, self._note_done

    def started(self, cursor: Cursor, committed: int) -> None:
        """A partition is read from where it was committed."""
        with self._lock:
            if _key(cursor) not in self._unsure:
                self._done[_key(cursor)] = committed

    def forget(self, cursor: Cursor) -> None:
        """It is not read any more."""
        with self._lock:
            self._done.pop(_key(cursor), None)
            self._unsure.pop(_key(cursor), None)
        self._asked.pop(_key(cursor), None)

    def look(self, cursors: Iterable[Cursor], now_ms: int) -> None:
        """Begins a commit in the background where one is due."""
        if not self.enabled or now_ms < self._due_ms:
            return
        self._due_ms = now_ms + self._interval_ms
        if self._under_way is not None and not self._under_way.done():
            return  # the coordinator is away, or slow: the next one has all of it
        if now_ms >= self._refresh_ms:
            self._refresh_ms = now_ms + _REFRESH_MS
            self._done.clear()
        changed = self._changed(cursors)
        if not changed:
            return
        done = self._under_way = self._committer.commit_later(list(changed.values()))
        done.add_done_callback(lambda future: self._ended(future, now_ms))

    def _ended(self, future: Future[None], now_ms: int) -> None:
        error = future.exception()
        if error is not None and now_ms >= self._warn_ms:
            self._warn_ms = now_ms + _WARN_EVERY_MS
            log.warning("Failed to commit offsets. Retrying: %s", error)

    def finish(self, cursors: Iterable[Cursor]) -> None:
        """Commits before the cursors are given up. What cannot be committed is read again by the next owner."""
        changed = self._changed(cursors) if self.enabled else {}
        if not changed:
            return
        try:
            self._committer.commit(list(changed.values()))
        except RayQueueError as error:
            names = ", ".join(f"{cursor.topic}-{cursor.partition}" for cursor in list(changed)[:10])
            log.warning(
                "Failed to commit the final offsets of %s, so some records will be read again: %s", names, error
            )

    def _note_asked(self, offsets: Sequence[CommittedOffset]) -> None:
        wanted = {_key(one): one for one in offsets}
        with self._lock:
            for key in wanted:
                self._done.pop(key, None)
            self._unsure.update(wanted)
        for cursor in self.cursors.values():
            one = wanted.get(_key(cursor))
            if one is not None and cursor.position is not None:
                self._asked[_key(cursor)] = _Asked(one.offset, cursor.position)

    def _note_done(self, offsets: Sequence[CommittedOffset]) -> None:
        with self._lock:
            for one in offsets:
                if self._unsure.get(_key(one)) is one:  # else a later commit follows
                    self._done[_key(one)] = self._unsure.pop(_key(one)).offset

    def _changed(self, cursors: Iterable[Cursor]) -> dict[Cursor, CommittedOffset]:
        return {
            cursor: offset_of(cursor)
            for cursor in cursors
            if cursor.position is not None
            and self._done.get(_key(cursor)) != cursor.position
            and not self._is_behind(cursor, cursor.position)
        }

    def _is_behind(self, cursor: Cursor, position: int) -> bool:
        """Whether the user has committed more than was handed out, and the cursor has not gone back since."""
        asked = self._asked.get(_key(cursor))
        return asked is not None and asked.position <= position < asked.offset


def _key(of: Cursor | CommittedOffset) -> tuple[bytes, int]:
    return of.topic_id, of.partition
