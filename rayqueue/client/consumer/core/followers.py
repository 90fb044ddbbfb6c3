"""Reading from a follower: one in sync that lies on this host, where the leader does not (KIP-392).

Its segments are mapped, and it tells its high watermark over a stream of its own; the leader's stream is read until
that one is open, so nobody waits for a follower. A cursor goes back to the leader at once when the follower refuses it,
is gone or silent, does not have its offset, or cannot be read; after a while the follower is tried again, ever later.

Only the leader knows the log's range. So an offset above the follower's high watermark is waited for, and one below its
log's start is asked of the leader: each replica deletes old segments in its own time.
"""

from __future__ import annotations

from collections.abc import Mapping

from rayqueue.backoff import doubled
from rayqueue.client.consumer.core.cursor import Cursor
from rayqueue.client.consumer.core.effects import Limits
from rayqueue.client.consumer.core.leaders import Leaders
from rayqueue.client.consumer.core.streams import Stream
from rayqueue.protocol.controller import Endpoint

ASK_MS = 300  # a follower that is read from is asked so often whether it lives
SILENT_MS = 1_000  # one that does not answer for so long is left
AGAIN_MS = 5_000  # a follower that was left is tried again after so long, then after twice that
AGAIN_MS_MAX = 300_000
REMOTE_MAX = 1_024


class Followers:
    """Which follower to read from, and when not to.

    Args:
        leaders: what metadata says. streams: those that there are.

    Attributes:
        local_hosts: hosts that may be this one, by their address: what listens there is worth a look.
        read: streams of followers that cursors read from.
        left: cursors that went back to their leader, and when they may try a follower again; None: to be set.
    """

    def __init__(self, limits: Limits, leaders: Leaders, streams: Mapping[Endpoint, Stream]) -> None:
        self._limits = limits
        self._leaders = leaders
        self._streams = streams
        self._remote: set[Endpoint] = set()  # found not to lie on this host
        self.local_hosts: set[str] = set()
        self.read: dict[Stream, None] = {}
        self.left: dict[Cursor, int | None] = {}

    def nearer(self, cursor: Cursor) -> Endpoint | None:
        """A follower in sync whose segments can be mapped, or perhaps can; None where the leader's can as well."""
        if not self._limits.mapped or cursor in self.left or cursor.leader_epoch <= cursor.unmappable_epoch:
            return None
        followers = self._leaders.followers(cursor.topic_id, cursor.partition)
        if not followers:
            return None
        leader, _ = self._leaders.of(cursor.topic_id, cursor.partition)
        if leader is None or self._may_be_local(leader):
            return None
        return next((one for one in followers if self._may_be_local(one)), None)

    def _may_be_local(self, endpoint: Endpoint) -> bool:
        stream = self._streams.get(endpoint)
        if stream is not None and stream.opened:
            return stream.local
        return endpoint not in self._remote and endpoint.host in self.local_hosts

    def found_remote(self, endpoint: Endpoint) -> None:
        """Its files cannot be read here, whatever its address looks like."""
        if len(self._remote) >= REMOTE_MAX:
            self._remote.clear()
        self._remote.add(endpoint)

    # --- time --------------------------------------------------------------------------------------------------

    def next_deadline_ms(self) -> int | None:
        """When there is somebody to ask, to give up, or to try again."""
        due = [at for at in self.left.values() if at is not None]
        for stream in self.read:
            due.append(stream.ask_ms if stream.asked_ms is None else stream.asked_ms + SILENT_MS)
        return min(due, default=None)

    def silent(self, now_ms: int) -> list[Endpoint]:
        """Those that were asked whether they live, and have not answered in time."""
        return [s.endpoint for s in self.read if s.asked_ms is not None and now_ms >= s.asked_ms + SILENT_MS]

    def to_ask(self, now_ms: int) -> list[Endpoint]:
        """Those that are read from, and are to be asked now whether they live."""
        asked = []
        for stream in list(self.read):
            read = self._streams.get(stream.endpoint) is stream and any(c.following for c in stream.cursors.values())
            if not read:
                del self.read[stream]
                stream.asked_ms = None
            elif stream.asked_ms is None and now_ms >= stream.ask_ms:
                stream.asked_ms, stream.ask_ms = now_ms, now_ms + ASK_MS
                asked.append(stream.endpoint)
        return asked

    def to_try_again(self, now_ms: int) -> list[Cursor]:
        """Cursors that may go to a follower again."""
        again = []
        for cursor, again_ms in list(self.left.items()):
            if again_ms is None:
                self.left[cursor] = now_ms + doubled(AGAIN_MS, cursor.departures, AGAIN_MS_MAX)
                cursor.departures += 1
            elif now_ms >= again_ms:
                del self.left[cursor]
                again.append(cursor)
        return again
