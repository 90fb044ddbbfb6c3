"""A follower as its leader sees it: how far it holds the log, and when it last held all of it."""

from __future__ import annotations

from rayqueue.replication import events as ev

NOTHING = -1  # it has acked nothing under this leader


class Progress:
    """One incarnation of one follower, under one leader epoch. The leader assumes nothing of a new incarnation: it may
    have lost what the earlier one had acked.

    Attributes:
        incarnation: only this one is fed, and only its acks count.
        end: below it the follower holds all the leader has. Invariant: NOTHING <= end <= the leader's written end.
        log_start: what is below it the follower has deleted.
        feed: the effect that began its present feed; None: it is not fed.
        stream: the newest of its connections over which it has asked to be fed.
        caught_up_ms: when it was last known to hold all the leader had (KIP-16, as Kafka counts it today).
    """

    __slots__ = ("_acked_ms", "_leader_end", "caught_up_ms", "end", "feed", "incarnation", "log_start", "stream")

    def __init__(self, incarnation: str, now_ms: int) -> None:
        self.incarnation = incarnation
        self.end = NOTHING
        self.log_start = 0
        self.feed: ev.Feed | None = None
        self.stream = 0
        self.caught_up_ms = now_ms
        self._acked_ms = now_ms  # of the previous ack
        self._leader_end = 2**63  # the leader's end at the previous ack

    def start_feeding(self, asked: ev.FollowFrom) -> ev.Feed:
        """The leader feeds the follower from where it has asked: the follower holds nothing above that."""
        assert self.feed is None
        self.feed = ev.Feed(asked.follower, asked.incarnation, asked.offset, asked.ref)
        self.end = min(self.end, asked.offset)
        return self.feed

    def stop_feeding(self) -> list[ev.Effect]:
        """Ends its feed, if it has one."""
        feed, self.feed = self.feed, None
        return [] if feed is None else [ev.StopFeeding(feed.follower, feed.incarnation, feed.ref)]

    def acked(self, end: int, leader_end: int, now_ms: int) -> None:
        """It holds everything below `end`."""
        self.end = max(self.end, end)
        if self.end >= leader_end:
            self.caught_up_ms = now_ms
        elif self.end >= self._leader_end:
            self.caught_up_ms = max(self.caught_up_ms, self._acked_ms)
        self._acked_ms, self._leader_end = now_ms, leader_end

    def leader_wrote(self, old_end: int, now_ms: int) -> None:
        """The leader's log has grown beyond `old_end`. A follower that held all of it up to there was caught up until
        now; no ack has said so, because without traffic a follower has nothing to ack."""
        if self.end >= old_end:
            self.caught_up_ms = now_ms

    def lags_from_ms(self, leader_end: int, lag_time_max_ms: int) -> int | None:
        """When it counts as lagging, unless it acks before; None while it holds all."""
        return None if self.end >= leader_end else self.caught_up_ms + lag_time_max_ms
