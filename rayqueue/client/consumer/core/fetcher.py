"""The fetch machine: where each reader stands, what is there for it, and what to do next.

Events come in through `on_...` and the user's moves; `plan` turns the state into effects. Planning is idempotent: a
second call without an event between yields nothing. From whom a cursor reads is the business of `sources`.

    position unknown --lookups--> known, read from a source --offset out of range, buffer drained--> auto.offset.reset
         ^                                                                                                  |
         +--------------------------------------------------------------------------------------------------+
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from rayqueue.backoff import earlier
from rayqueue.client.consumer.core.cursor import Accepted, Chunk, Cursor
from rayqueue.client.consumer.core.effects import Effect, Limits, Refresh, Warn
from rayqueue.client.consumer.core.leaders import Leaders, may_pass
from rayqueue.client.consumer.core.lookups import Lookups
from rayqueue.client.consumer.core.repairs import Repairs
from rayqueue.client.consumer.core.ring import Ring
from rayqueue.client.consumer.core.sources import Sources
from rayqueue.client.consumer.core.streams import Stream
from rayqueue.errors import (
    AuthenticationError,
    CorruptRecord,
    OffsetOutOfRange,
    RayQueueError,
    StorageError,
    UnknownTopicOrPartition,
    from_code,
)
from rayqueue.protocol.controller import Endpoint, TopicInfo
from rayqueue.protocol.replica import PING, FetchPart, OffsetResult

# A position that the group's code finds out: the machine looks nothing up, and waits until the cursor is moved.
COMMITTED = "committed"
_SEEK_ADVICE = "Call seek(), or set auto.offset.reset."


class Fetcher:
    """The machine.

    Attributes:
        cursors: of everything assigned, by (topic, partition). leaders: metadata, to be read. ring: whose turn it is.
        fatal: raised by every poll. repairs: takes the events of damaged batches.
    """

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self.cursors: dict[tuple[str, int], Cursor] = {}
        self.leaders = Leaders(limits.metadata_max_age_ms)
        self.ring = Ring()
        self.fatal: RayQueueError | None = None
        self._refusal: RayQueueError | None = None
        self._failing: dict[Cursor, None] = {}
        self._passing: deque[RayQueueError] = deque(maxlen=16)
        self._lookups = Lookups()
        self._effects: list[Effect] = []
        self._sources = Sources(limits, self.leaders, self._effects)
        self.repairs = Repairs(self._sources, self._effects, self._passing.append, self.fail)

    # --- the user's moves --------------------------------------------------------------------------------------

    def assign(self, topic: str, topic_id: bytes, partition: int, start: int | str) -> Cursor:
        """Adds a partition that starts at an offset, or by a reset ("earliest", "latest", "none", "by_duration:<ms>"),
        or where it will be moved to (COMMITTED)."""
        cursor = Cursor(topic, topic_id, partition)
        self.cursors[cursor.key] = cursor
        self.seek(cursor, start)
        return cursor

    def revoke(self, key: tuple[str, int]) -> None:
        """Drops a partition."""
        cursor = self.cursors.pop(key)
        self._sources.forget(cursor)
        cursor.repairing = None
        cursor.drop_buffer()

    def seek(self, cursor: Cursor, start: int | str) -> None:
        """Moves a cursor to an offset, or by a reset."""
        self._sources.restart(cursor)
        if isinstance(start, int):
            cursor.move_to(start)
        else:
            cursor.move_by_reset(start)
        self._changed(cursor)

    def seek_committed(self, cursor: Cursor, offset: int, leader_epoch: int) -> None:
        """Moves a cursor to where its group goes on; `leader_epoch`: of the last record read, or -1."""
        # A leader with an older epoch than that may lack the record (KIP-320).
        cursor.leader_epoch = max(cursor.leader_epoch, leader_epoch)
        cursor.consumed_epoch = leader_epoch
        self.seek(cursor, offset)

    def reset_by(self, policy: str) -> None:
        """From now on, this is the policy for offsets that the leader does not have."""
        self.limits = self.limits._replace(reset=policy)

    def pause(self, cursor: Cursor) -> None:
        """Hands out nothing of the partition; what is buffered stays, and no more is asked for."""
        if not cursor.paused:
            if cursor.stream is not None:
                cursor.stream.window.held -= cursor.charged
            cursor.paused = True
            self._changed(cursor)

    def resume(self, cursor: Cursor) -> None:
        """Goes on where `pause` stopped."""
        if cursor.paused:
            if cursor.stream is not None:
                cursor.stream.window.held += cursor.charged
            cursor.paused = False
            self._changed(cursor)

    def limit(self, cursor: Cursor, end: int | None) -> None:
        """Hands out nothing at or above `end`, and from the next subscription on asks for nothing there."""
        cursor.limit = end
        asked = cursor.asked_end
        if cursor.stream is not None and asked is not None and (end is None or end > asked):
            self._sources.unsubscribe(cursor)  # the next one asks for more
        self._changed(cursor)

    def advance(self, cursor: Cursor, position: int) -> None:
        """Everything below `position` has been handed out."""
        freed = cursor.advance(position)
        stream = cursor.stream
        if stream is not None and freed and not cursor.paused:
            stream.window.held -= freed
            self._sources.touched[stream] = None
        if cursor.parked or cursor.reset_after_drain or cursor.finished:
            self._sources.changed[cursor] = None

    def _changed(self, cursor: Cursor) -> None:
        self._sources.changed[cursor] = None
        self.ring.offer(cursor)

    # --- what goes wrong ---------------------------------------------------------------------------------------

    def error(self) -> RayQueueError | None:
        """The error that a poll should raise, if any."""
        if self.fatal is not None:
            return self.fatal
        if self._passing:
            return self._passing.popleft()
        for cursor in list(self._failing):
            if cursor.error is None or self.cursors.get(cursor.key) is not cursor:
                del self._failing[cursor]
            elif not cursor.paused:
                return cursor.error
        return None

    def on_refusal(self, error: RayQueueError | None) -> None:
        """The group refuses its member: every poll raises `error`. None: it does not, or no longer."""
        if self.fatal is self._refusal:
            self.fatal = error
        self._refusal = error

    def fail(self, cursor: Cursor, error: RayQueueError) -> None:
        """The partition cannot be read on: every poll raises `error` until the user moves the cursor."""
        cursor.error = error
        self._failing[cursor] = None
        self._sources.changed[cursor] = None

    def out_of_range(self, cursor: Cursor) -> None:
        """There is nothing at `fetch_offset`. If the leader says so, what is buffered is handed out, then the reset
        policy decides. If a follower says so, that proves nothing: the cursor goes back to the leader."""
        if cursor.following:
            self._sources.leave_follower(cursor)
            return
        self._sources.unsubscribe(cursor)
        cursor.reset_after_drain = True
        self._sources.changed[cursor] = None

    def unmap(self, cursor: Cursor) -> None:
        """The mapped segments cannot be read: go on over the stream."""
        self._sources.unmap(cursor)

    # --- events: metadata, and streams ---------------------------------------------------------------------------

    def ask_for(self, topics: list[str] | None) -> None:
        """From now on, metadata of these topics is refreshed (None: of all)."""
        self.leaders.asks = topics

    def refresh_by(self, at_ms: int) -> None:
        """Metadata is to be refreshed at `at_ms` at the latest."""
        self.leaders.ask_by(at_ms)

    def on_metadata(
        self, topics: Iterable[TopicInfo], asked: list[str] | None, index: int, local_hosts: Iterable[str], now_ms: int
    ) -> None:
        """Fresh metadata of the topics `asked` for (None: of all); what is missing does not exist.

        local_hosts: of the brokers' hosts, those that may be this one.
        """
        self.leaders.replace(topics, asked, index, now_ms)
        for cursor in self.cursors.values():
            if asked is None or cursor.topic in asked:
                self._check_topic(cursor, now_ms)
        self._sources.follow_metadata(self.cursors.values(), asked, local_hosts)

    def _check_topic(self, cursor: Cursor, now_ms: int) -> None:
        """A cursor whose topic is gone fails; it is looked for again, in case the name comes back."""
        if self.leaders.exists(cursor.topic, cursor.topic_id, cursor.partition):
            return
        self.leaders.ask_by(now_ms + self.limits.backoff_ms(20))
        if not isinstance(cursor.error, UnknownTopicOrPartition):
            text = f"topic {cursor.topic!r} was deleted: unsubscribe or unassign it, or create it again"
            self.fail(cursor, UnknownTopicOrPartition(text))

    def on_refresh_failed(self, error: RayQueueError, now_ms: int) -> None:
        """No broker gave metadata."""
        self.leaders.refresh_failed(now_ms + self.limits.backoff_ms(self.leaders.failures))
        if isinstance(error, AuthenticationError):
            self.fatal = error
        self._effects.append(Warn(f"metadata cannot be had, trying on: {error}"))

    def on_outdated(self, now_ms: int) -> None:
        """The metadata that came is older than what is known: it is asked for again."""
        self.leaders.refresh_failed(now_ms)

    def on_opened(self, endpoint: Endpoint, local: bool) -> None:
        """An exchange is open. local: the replica actor's segments can be mapped here."""
        self._sources.opened(endpoint, local)

    def on_closed(self, endpoint: Endpoint, error: RayQueueError) -> None:
        """An exchange broke, or could not be opened."""
        if isinstance(error, AuthenticationError):
            self.fatal = error
        self._sources.closed(endpoint, error)

    # --- events: what came ---------------------------------------------------------------------------------------

    def on_part(self, endpoint: Endpoint, part: FetchPart, chunk: Chunk | None, size: int, now_ms: int) -> None:
        """News of a subscription, with `size` bytes of data or without.

        Data of a subscription that has been given up is dropped (it used credit all the same). A part from an older
        leader epoch than one seen before is refused: a zombie leader may lack records that the reader has been given.
        """
        stream = self._sources.heard(endpoint, size, now_ms)
        if stream is None:
            return
        cursor = stream.cursors.get(part.subscription)
        if cursor is None:
            if part.subscription == PING:
                stream.asked_ms = None
            return
        if part.error:
            self._on_error(stream, cursor, part)
            return
        if part.leader_epoch < cursor.leader_epoch:
            self._sources.give_up(cursor)
            return
        cursor.leader_epoch = part.leader_epoch
        cursor.high_watermark, cursor.log_start = part.high_watermark, part.log_start
        cursor.attempts = 0
        if part.path:
            self._on_mapped(cursor, part)
        if chunk is not None:
            self._on_data(stream, cursor, chunk)
        self.ring.offer(cursor)

    def _on_data(self, stream: Stream, cursor: Cursor, chunk: Chunk) -> None:
        outcome = cursor.accept(chunk, charged=True)
        if outcome is Accepted.GAP:
            self._effects.append(Warn(f"{cursor} was sent offset {chunk.base_offset}: fetching again"))
            self._sources.unsubscribe(cursor)
            self._sources.retry(cursor)
        elif outcome is Accepted.APPENDED:
            if not cursor.paused:
                stream.window.held += chunk.size
            if cursor.buffered >= self.limits.partition_bytes:
                self._sources.changed[cursor] = None

    def _on_mapped(self, cursor: Cursor, part: FetchPart) -> None:
        """A changed directory or generation: bytes under the old mapping may not be the log's any more."""
        cut = cursor.mapping is not None and cursor.mapping != (part.path, part.generation)
        if cursor.mapping != (part.path, part.generation):
            self._sources.drop_mapping(cursor)
            cursor.mapping = (part.path, part.generation)
        if cursor.following and cursor.fetch_offset > part.high_watermark:
            if cut:  # what was read may be among what was cut: the leader knows
                self._sources.leave_follower(cursor)
            return  # it will hear of what the leader has committed
        if 0 <= cursor.fetch_offset < part.log_start:
            self.out_of_range(cursor)
        elif cursor.fetch_offset > part.high_watermark:
            self.unmap(cursor)  # waiting to be committed, or beyond the log's end: on the stream the leader says which

    def _on_error(self, stream: Stream, cursor: Cursor, part: FetchPart) -> None:
        cursor.parked = True  # the server has ended it: nothing to remove there
        following = cursor.following
        stream.leave(cursor)
        error = from_code(part.error, part.message)
        if following:
            self._sources.leave_follower(cursor)
            self._sources.retry(cursor)
        elif 0 <= part.leader_epoch < cursor.leader_epoch:
            self._sources.retry(cursor)
        elif isinstance(error, OffsetOutOfRange):
            cursor.high_watermark, cursor.log_start = part.high_watermark, part.log_start
            self.out_of_range(cursor)
        elif isinstance(error, CorruptRecord):
            self.repairs.damaged(cursor, cursor.fetch_offset, str(error))
        elif may_pass(error):
            self._sources.retry(cursor)
        elif isinstance(error, StorageError):
            self._passing.append(error)
            self._sources.retry(cursor)
        else:
            self.fail(cursor, error)

    def on_offsets(self, number: int, answers: list[OffsetResult] | RayQueueError) -> None:
        """Offsets looked up, or why not."""
        for cursor, found in self._lookups.answered(number, answers):
            if found is None:
                self._sources.retry(cursor)
            elif isinstance(found, RayQueueError):
                self.fail(cursor, found)
            elif cursor.reset == "none":
                cursor.log_start, cursor.high_watermark = found
                self.fail(cursor, OffsetOutOfRange(f"No start offset is set for {cursor.held_range}. {_SEEK_ADVICE}"))
            else:
                cursor.attempts = 0
                cursor.reset = None
                # By a time at which nothing had been written yet: at the end.
                cursor.position = cursor.fetch_offset = found[0] if found[0] >= 0 else found[-1]
                self._changed(cursor)

    def on_end(self, cursor: Cursor, high_watermark: int) -> None:
        """The leader was asked for the log's end; on the stream it may have told a newer one."""
        cursor.high_watermark = max(cursor.high_watermark, high_watermark)
        self.ring.offer(cursor)

    # --- planning ----------------------------------------------------------------------------------------------

    def next_deadline_ms(self) -> int | None:
        """When `plan` has something to do without a further event."""
        return earlier(self.leaders.next_deadline_ms(), self._sources.next_deadline_ms())

    def may_plan(self, now_ms: int) -> bool:
        """False: `plan` would do nothing now."""
        due_ms = self.next_deadline_ms()
        return bool(self._effects) or self._sources.unsettled or (due_ms is not None and due_ms <= now_ms)

    def plan(self, now_ms: int, wall_ms: int) -> list[Effect]:
        """What to do now, in order. wall_ms: the time of day, for resets by duration."""
        sources, effects = self._sources, self._effects
        sources.look_after_followers(now_ms)
        if sources.changed:
            changed, sources.changed = sources.changed, {}
            unknown: dict[Endpoint, list[Cursor]] = {}
            for cursor in changed:
                if self.cursors.get(cursor.key) is cursor and self._may_read(cursor):
                    if cursor.position is not None:
                        sources.place(cursor, now_ms)
                    elif endpoint := sources.leader(cursor, now_ms):
                        unknown.setdefault(endpoint, []).append(cursor)
            effects += [self._lookups.ask(endpoint, cursors, wall_ms) for endpoint, cursors in unknown.items()]
        sources.talk(now_ms)
        due = self.leaders.next_deadline_ms()
        if due is not None and due <= now_ms:
            self.leaders.asking = True
            effects.append(Refresh(self.leaders.asks, self.leaders.index))
        planned = effects[:]
        effects.clear()
        return planned

    def _may_read(self, cursor: Cursor) -> bool:
        """Whether a cursor has a position, or one that is to be looked up now."""
        if cursor.error is not None:
            self._sources.unsubscribe(cursor)
            return False
        if cursor.finished:
            # Records from beyond its end would keep credit of the stream that the other partitions need.
            self._sources.unsubscribe(cursor)
            cursor.drop_buffer()
            return False
        if cursor.reset_after_drain and not cursor.buffer and not self._reset(cursor):
            return False
        return cursor.position is not None or (cursor.resolving is None and cursor.reset != COMMITTED)

    def _reset(self, cursor: Cursor) -> bool:
        """Applies `auto.offset.reset` to a cursor whose offset the leader does not have; False: it has failed."""
        if self.limits.reset == "none":
            self.fail(
                cursor, OffsetOutOfRange(f"Offset {cursor.position} is outside {cursor.held_range}. {_SEEK_ADVICE}")
            )
            return False
        self._effects.append(
            Warn(f"Offset {cursor.position} is outside {cursor.held_range}. Resetting to {self.limits.reset}.")
        )
        cursor.unmappable_epoch = -1
        cursor.move_by_reset(self.limits.reset)
        return True

    def validate(self) -> None:
        """Raises AssertionError where an invariant does not hold."""
        for cursor in self.cursors.values():
            cursor.validate()
        self._sources.validate()
