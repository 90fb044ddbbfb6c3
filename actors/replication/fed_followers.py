"""The followers that one partition feeds while it leads: each has a subscription on the stream of its process."""

from __future__ import annotations

from rayqueue.actors.replication.follow_stream import FeedSubscription
from rayqueue.actors.replication.fresh_batches import fresh_batches
from rayqueue.replication import events as ev
from rayqueue.storage.log import Log, LogBatch


class FedFollowers:
    """All methods belong to the actor's loop."""

    def __init__(self) -> None:
        self._fed: list[FeedSubscription] = []

    def answer(self, effect: ev.Feed | ev.RefuseFollow | ev.StopFeeding) -> None:
        """Tells a follower what the machine says to it."""
        subscription: FeedSubscription = effect.ref
        match effect:
            case ev.Feed(offset=offset):
                self._fed.append(subscription)
                subscription.stream.feed(subscription, offset)
            case ev.RefuseFollow():
                subscription.stream.refuse(subscription, effect)
            case ev.StopFeeding():
                self._fed.remove(subscription)
                subscription.stream.stop(subscription)

    def written(self, batches: list[LogBatch], log: Log) -> None:
        """Feeds what has just been appended to the log."""
        if self._fed:
            fresh = fresh_batches(batches, log if any(one.stream.reads_files for one in self._fed) else None)
            for subscription in self._fed:
                subscription.stream.on_written(subscription, fresh)

    def committed(self) -> bool:
        """Tells the high watermark to followers at which a consumer waits for it; returns whether others are left.
        Those hear of it with the next batch, or soon: to tell them at once would cost a message and a wake-up for each
        record, of no use to anybody."""
        left = False
        for subscription in self._fed:
            if subscription.watched:
                subscription.stream.on_news(subscription)
            else:
                left = True
        return left

    def tell(self) -> None:
        """Tells all what they have not been told."""
        for subscription in self._fed:
            subscription.stream.on_news(subscription)
