"""From whom each cursor reads: its leader, or a follower that is nearer; and the streams to them.

leader unknown --metadata--> stream opening --open--> subscribed --pause, full--> parked
     ^                                                 |      ^                     |
     +---------- closed, not leader, stale ------------+      +-- resume, drained --+
"""

from __future__ import annotations

from collections.abc import Iterable

from rayqueue.backoff import earlier
from rayqueue.client.consumer.core.cursor import Cursor
from rayqueue.client.consumer.core.effects import Close, DropMapping, Effect, Limits, Open, Send, Warn
from rayqueue.client.consumer.core.followers import Followers
from rayqueue.client.consumer.core.leaders import Leaders
from rayqueue.client.consumer.core.streams import SILENCE_MAX_MS, SILENCE_MS, Stream
from rayqueue.errors import AuthenticationError, BrokerNotAvailable, RayQueueError
from rayqueue.protocol.api import MAX_LONG_LIST
from rayqueue.protocol.controller import Endpoint
from rayqueue.protocol.replica import FetchPartition, FetchRequest

# In every failover a new process answers at the leader's address before the metadata names it, and refuses: that is
# worth a warning only after so many attempts, which take some three seconds by default.
QUIET_ATTEMPTS = 10


class Sources:
    """The streams, and who reads on which.

    Args:
        leaders: what metadata says.
        effects: takes what is to be done.

    Attributes:
        changed: cursors to be placed by the next plan. touched: streams on which something may have to be said.
    """

    def __init__(self, limits: Limits, leaders: Leaders, effects: list[Effect]) -> None:
        self._limits = limits
        self._leaders = leaders
        self._effects = effects
        self._streams: dict[Endpoint, Stream] = {}
        self.followers = Followers(limits, leaders, self._streams)
        self.changed: dict[Cursor, None] = {}
        self.touched: dict[Stream, None] = {}
        self._leaderless: dict[Cursor, None] = {}  # waiting for metadata
        self._sweep = False  # streams may have become idle
        self._listen_ms: int | None = None  # when to look which streams are silent; None: there is none
        self._numbers = 0

    # --- where a cursor reads --------------------------------------------------------------------------------------

    def place(self, cursor: Cursor, now_ms: int) -> None:
        """Has a cursor with a position read from where it should, or not at all."""
        wants = cursor.wants_data and not self._full(cursor)
        if wants and not cursor.following and (nearer := self.followers.nearer(cursor)):
            near = self._stream(nearer)
            if near.opened:
                self.unsubscribe(cursor)
                self._subscribe(near, cursor)
                return
            near.waiting[cursor] = None  # it is placed again when that is open
        stream = cursor.stream
        if stream is not None:
            if wants and cursor.parked:
                stream.leave(cursor)
                self._subscribe(stream, cursor)
            elif not wants and not cursor.parked and cursor.subscription is not None:
                stream.remove.append(cursor.subscription)
                cursor.parked = True
                self.touched[stream] = None
        elif wants and (endpoint := self.leader(cursor, now_ms)):
            found = self._stream(endpoint)
            if found.opened:
                self._subscribe(found, cursor)
            else:
                found.waiting[cursor] = None

    def _full(self, cursor: Cursor) -> bool:
        """A partition alone on its stream is bounded by the credit; among others by the partition's own bound."""
        if cursor.parked:
            return cursor.buffered * 2 > self._limits.partition_bytes
        shared = cursor.stream is not None and len(cursor.stream.cursors) > 1
        return shared and cursor.buffered >= self._limits.partition_bytes

    def leader(self, cursor: Cursor, now_ms: int) -> Endpoint | None:
        """The leader's address; unknown or older than one already seen: wait for fresh metadata."""
        leader, epoch = self._leaders.of(cursor.topic_id, cursor.partition)
        if leader is not None and epoch >= cursor.leader_epoch:
            cursor.leader_epoch = epoch
            return leader
        self._leaderless[cursor] = None
        wait = self._limits.backoff_ms(cursor.attempts - 1) if cursor.attempts else 0
        cursor.attempts += 1
        self._leaders.ask_by(now_ms + wait)
        return None

    def _stream(self, endpoint: Endpoint) -> Stream:
        """The stream to a replica actor, which may still be opening."""
        found = self._streams.get(endpoint)
        if found is None:
            found = self._streams[endpoint] = Stream(endpoint)
            self._effects.append(Open(endpoint))
        return found

    def _subscribe(self, stream: Stream, cursor: Cursor) -> None:
        self._numbers += 1
        cursor.subscription, cursor.stream = self._numbers, stream
        stream.cursors[self._numbers] = cursor
        mapped = self._limits.mapped and stream.local and cursor.leader_epoch > cursor.unmappable_epoch
        leader, _ = self._leaders.of(cursor.topic_id, cursor.partition)
        if mapped and leader is not None and leader.broker_id != stream.endpoint.broker_id:
            cursor.following = True
            self.followers.read[stream] = None
        if not mapped:
            self._forget_mapping(cursor)
        cursor.asked_end = None if mapped else cursor.limit
        end = -1 if cursor.asked_end is None else cursor.asked_end
        where = cursor.topic_id, cursor.partition, cursor.fetch_offset, cursor.leader_epoch
        stream.add.append(FetchPartition(self._numbers, *where, mapped, end))
        self.touched[stream] = None

    def unsubscribe(self, cursor: Cursor) -> None:
        """Reads from nobody until it is placed again; what is buffered stays."""
        if cursor.stream is not None:
            self.touched[cursor.stream] = None
            cursor.stream.leave(cursor)
        for stream in self._streams.values():
            stream.waiting.pop(cursor, None)

    def restart(self, cursor: Cursor) -> None:
        """The cursor is moved: what was found out about mapped segments at its old place counts no more. The files may
        still hold records that were deleted meanwhile: whoever serves the partition says first where it begins."""
        self.unsubscribe(cursor)
        self.drop_mapping(cursor)
        self.followers.left.pop(cursor, None)
        cursor.unmappable_epoch = -1

    def forget(self, cursor: Cursor) -> None:
        """The cursor is gone."""
        self.unsubscribe(cursor)
        self._forget_mapping(cursor)
        for known in (self.changed, self._leaderless, self.followers.left):
            known.pop(cursor, None)
        self._sweep = True

    # --- what proves wrong -----------------------------------------------------------------------------------------

    def retry(self, cursor: Cursor) -> None:
        """What is known of the leader has proved wrong: fresh metadata first, at once, then ever later (backoff)."""
        self._leaders.forget(cursor.topic_id, cursor.partition)
        self.changed[cursor] = None

    def give_up(self, cursor: Cursor) -> None:
        """This replica is not the one to read from."""
        if cursor.following:
            self.leave_follower(cursor)
        self.unsubscribe(cursor)
        self.retry(cursor)

    def leave_follower(self, cursor: Cursor) -> None:
        """Goes on at the leader; `Followers` says when a follower is tried again."""
        self.drop_mapping(cursor)
        self.unsubscribe(cursor)
        self.followers.left[cursor] = None
        self.changed[cursor] = None

    def unmap(self, cursor: Cursor) -> None:
        """The mapped segments cannot be read: go on over the leader's stream, and if they were the leader's until there
        is a new leader epoch or a seek."""
        if cursor.following:
            self.leave_follower(cursor)
            return
        cursor.unmappable_epoch = cursor.leader_epoch
        self.drop_mapping(cursor)
        self.unsubscribe(cursor)
        self.changed[cursor] = None

    def drop_mapping(self, cursor: Cursor) -> None:
        """Takes the mapping away with what was read ahead in it."""
        if cursor.mapping is not None:
            self._forget_mapping(cursor)
            cursor.drop_buffer()

    def _forget_mapping(self, cursor: Cursor) -> None:
        if cursor.mapping is not None:
            cursor.mapping = None
            self._effects.append(DropMapping(cursor))

    # --- events ----------------------------------------------------------------------------------------------------

    def follow_metadata(self, cursors: Iterable[Cursor], asked: list[str] | None, local_hosts: Iterable[str]) -> None:
        """Fresh metadata of the topics `asked` for (None: of all)."""
        self.followers.local_hosts.update(local_hosts)
        for cursor in cursors:
            if asked is None or cursor.topic in asked:
                self._check_leader(cursor)
            if not cursor.following and self.followers.nearer(cursor):
                self.changed[cursor] = None
        self.changed.update(self._leaderless)
        self._leaderless.clear()
        self._sweep = True

    def _check_leader(self, cursor: Cursor) -> None:
        """A cursor whose leader was passed over goes on at the next one: the old one may hang, and never say so."""
        leader, epoch = self._leaders.of(cursor.topic_id, cursor.partition)
        stream = cursor.stream
        if stream is not None and cursor.following:
            if stream.endpoint not in (leader, *self._leaders.followers(cursor.topic_id, cursor.partition)):
                self.leave_follower(cursor)  # it is in sync no more
        elif stream is not None and leader not in (None, stream.endpoint) and epoch > cursor.leader_epoch:
            self.unsubscribe(cursor)
            self.changed[cursor] = None

    def opened(self, endpoint: Endpoint, local: bool) -> None:
        """An exchange is open."""
        stream = self._streams.get(endpoint)
        if stream is None:
            return
        stream.opened = True
        stream.local = local
        self._listen_ms = 0
        if not local:
            self.followers.found_remote(endpoint)
        self.changed.update(stream.waiting)
        stream.waiting.clear()
        self.touched[stream] = None

    def closed(self, endpoint: Endpoint, error: RayQueueError) -> None:
        """An exchange broke, or could not be opened. What was buffered is good; go on from its end elsewhere."""
        stream = self._streams.pop(endpoint, None)
        if stream is None:
            return
        self.touched.pop(stream, None)
        is_lasting = any(cursor.attempts >= QUIET_ATTEMPTS for cursor in stream.waiting)
        if is_lasting and not (stream.opened or error.retriable or isinstance(error, AuthenticationError)):
            self._effects.append(Warn(f"fetching from {endpoint.host}:{endpoint.port} failed, trying on: {error}"))
        for cursor in [*stream.cursors.values(), *stream.waiting]:
            following = cursor.following or cursor.stream not in (None, stream)
            if cursor.stream is stream:
                stream.release(cursor)
                if following:
                    self.leave_follower(cursor)
            elif following:  # it reads from the leader, and only wanted to go here
                self.followers.left[cursor] = None
                continue
            self.retry(cursor)

    def heard(self, endpoint: Endpoint, size: int, now_ms: int) -> Stream | None:
        """News came, with `size` bytes of data; the stream, None: it is closed."""
        stream = self._streams.get(endpoint)
        if stream is None:
            return None
        stream.heard_ms = now_ms
        if stream.patience_ms > SILENCE_MS:
            stream.patience_ms = SILENCE_MS
            self._listen_ms = 0  # it was not to be looked at again for long
        if size:
            stream.window.received(size)
            self.touched[stream] = None
        return stream

    # --- planning --------------------------------------------------------------------------------------------------

    def next_deadline_ms(self) -> int | None:
        """When there is something to do without a further event."""
        if not (self.followers.left or self.followers.read):
            return self._listen_ms
        return earlier(self._listen_ms, self.followers.next_deadline_ms())

    @property
    def unsettled(self) -> bool:
        """Whether there may be something to do before the next deadline."""
        return bool(self.changed or self.touched or self._sweep or self.followers.left or self.followers.read)

    def look_after_followers(self, now_ms: int) -> None:
        """Asks those that are read from whether they live, leaves the silent, and tries those again that were left."""
        if not (self.followers.left or self.followers.read):
            return
        for endpoint in self.followers.silent(now_ms):
            self._effects.append(Close(endpoint))
            self.closed(endpoint, BrokerNotAvailable("a follower is silent"))
        for endpoint in self.followers.to_ask(now_ms):
            self._effects.append(Send(endpoint, FetchRequest([], [], 0)))
        self.changed.update(dict.fromkeys(self.followers.to_try_again(now_ms)))

    def talk(self, now_ms: int) -> None:
        """Says what is to be said on the streams, closes idle ones, and minds the silent."""
        if self.touched:
            touched, self.touched = self.touched, {}
            for stream in touched:
                self._talk_on(stream)
        if self._sweep:
            self._sweep = False
            for stream in [s for s in self._streams.values() if not s.cursors and not s.waiting]:
                del self._streams[stream.endpoint]
                self._effects.append(Close(stream.endpoint))
        if self._listen_ms is not None and self._listen_ms <= now_ms:
            self._listen(now_ms)

    def _talk_on(self, stream: Stream) -> None:
        if not stream.opened or self._streams.get(stream.endpoint) is not stream:
            return
        limits = self._limits
        bound = min(limits.stream_bytes, max(1, len(stream.cursors)) * limits.partition_bytes)
        credit = stream.window.grant(bound)
        while len(stream.remove) > MAX_LONG_LIST:
            self._effects.append(Send(stream.endpoint, FetchRequest([], stream.remove[:MAX_LONG_LIST], 0)))
            stream.remove = stream.remove[MAX_LONG_LIST:]
        while len(stream.add) > MAX_LONG_LIST:
            self._effects.append(Send(stream.endpoint, FetchRequest(stream.add[:MAX_LONG_LIST], stream.remove, 0)))
            stream.add, stream.remove = stream.add[MAX_LONG_LIST:], []
        if credit or stream.add or stream.remove:
            self._effects.append(Send(stream.endpoint, FetchRequest(stream.add, stream.remove, credit)))
            stream.add, stream.remove = [], []

    def _listen(self, now_ms: int) -> None:
        """Asks for metadata where a stream has been silent for long; says when to look again."""
        self._listen_ms = None
        for stream in self._streams.values():
            if not stream.opened:
                continue
            if stream.heard_ms is None:
                stream.heard_ms = now_ms
            # An election takes up to 3 s when the coordinator is lost with the leader: until then, every second.
            while (due_ms := stream.heard_ms + stream.patience_ms) <= now_ms:
                self._leaders.ask_by(now_ms)
                stream.patience_ms += min(max(stream.patience_ms // 2, SILENCE_MS), SILENCE_MAX_MS)
            self._listen_ms = due_ms if self._listen_ms is None else min(self._listen_ms, due_ms)

    def validate(self) -> None:
        """Raises AssertionError where an invariant does not hold."""
        for stream in self._streams.values():
            held = sum(c.charged for c in stream.cursors.values() if not c.paused)
            assert stream.window.held == held, (stream.window.held, held)
            for number, cursor in stream.cursors.items():
                assert cursor.subscription == number and cursor.stream is stream
