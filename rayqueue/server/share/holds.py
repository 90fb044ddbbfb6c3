"""The queues that clients keep from expiring, because they have open handles.

A *hold* belongs to a connection. It lasts until the client replaces it or the connection closes, so it also survives
a pause of the client or of this process. Holds are not stored. A new leader starts the time until the expiration again,
and receives the holds within that time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial

from rayqueue.server.network.connection import ServerConnection


@dataclass(eq=False)
class _Hold:
    """The topic ids of a connection's latest request, and the event that ends the wait of that request."""

    topic_ids: set[bytes]
    outdated: asyncio.Event = field(default_factory=asyncio.Event)


class QueueHolds:
    """The holds on the queues of one process.

    Args:
        is_led: Returns whether this process leads the queue with a topic id.
        on_release: Called with the topic id of a queue whose last hold has ended.
    """

    def __init__(self, is_led: Callable[[bytes], bool], on_release: Callable[[bytes], None]) -> None:
        self._is_led = is_led
        self._on_release = on_release
        self._by_connection: dict[ServerConnection, _Hold] = {}
        self._by_queue: dict[bytes, set[_Hold]] = {}

    def is_held(self, topic_id: bytes) -> bool:
        return topic_id in self._by_queue

    async def hold(self, connection: ServerConnection, topic_ids: Iterable[bytes], max_wait_s: float) -> list[bytes]:
        """Implements `HoldQueuesRequest`, and returns the queues that this process does not lead."""
        wanted = set(topic_ids)
        if connection.closed:
            return list(wanted)
        if connection in self._by_connection:
            self._release(connection)
        else:
            connection.on_close(partial(self._release, connection))
        hold = self._by_connection[connection] = _Hold(set(filter(self._is_led, wanted)))
        for topic_id in hold.topic_ids:
            self._by_queue.setdefault(topic_id, set()).add(hold)
        if hold.topic_ids == wanted:
            timer = asyncio.get_running_loop().call_later(max_wait_s, hold.outdated.set)
            await hold.outdated.wait()
            timer.cancel()
        return [topic_id for topic_id in wanted if not self._is_led(topic_id)]

    def queue_closed(self, topic_id: bytes) -> None:
        """Responds to the clients that hold a queue, so that they find its next leader."""
        for hold in self._by_queue.get(topic_id, ()):
            hold.outdated.set()

    def _release(self, connection: ServerConnection) -> None:
        hold = self._by_connection.pop(connection)
        hold.outdated.set()
        for topic_id in hold.topic_ids:
            self._by_queue[topic_id].remove(hold)
            if not self._by_queue[topic_id]:
                del self._by_queue[topic_id]
                self._on_release(topic_id)
