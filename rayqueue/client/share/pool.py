"""Assigns the members of one network client, such as the queues of a process, to shared connections.

A *lane* is a connection to one leader together with the members that use it. It outlives its connection, because a
leader lets a member move its share session only to a newer connection. The members of a lane reconnect together.

A leader ends a share session only with its connection. After a member has left, the lane therefore closes its
connection as soon as that cannot affect the other members.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from rayqueue.client.network.client import Channel, NetworkClient, NodeConnection
from rayqueue.common.protocol.controller import Endpoint

# The leader's limit for the share sessions of one connection.
MAX_SESSIONS = 16
# A leader stops reading at 64 unanswered requests, which would hold up the renewals of the locks. On the share channel,
# each member can always send an acknowledgement, a fetch that waits and one that does not. It sends further fetches
# only while the connection has fewer than `CROWDED_REQUESTS`. On the other channels, a member has up to nine requests.
MAX_MEMBERS = {Channel.SHARE: 12, Channel.PRODUCE: 7, Channel.CONTROL: 7}
CROWDED_REQUESTS = 26
# Members begin to share when a leader has this many lanes of a channel. A few busy queues thus do not delay each other.
MIN_LANES = 4
CLOSE_CHECK_INTERVAL_S = 1.0


@dataclass(eq=False)
class Lane:
    """The members that use one connection.

    Attributes:
        members: For each member, a function that returns whether it holds locks.
        departures: The number of members that have left since the lane last closed its connection.
    """

    leader: Endpoint
    channel: Channel
    members: dict[object, Callable[[], bool]] = field(default_factory=dict)
    departures: int = 0

    @property
    def has_room(self) -> bool:
        return len(self.members) < MAX_MEMBERS[self.channel] and len(self.members) + self.departures < MAX_SESSIONS

    def has_locks(self, except_of: object = None) -> bool:
        """Returns whether the end of the connection would put a member's locks at risk."""
        others = (holds_locks for member, holds_locks in self.members.items() if member is not except_of)
        return self.channel is Channel.SHARE and any(holds_locks() for holds_locks in others)


class ConnectionPool:
    """The lanes of one network client. Call its methods under the driver's lock."""

    def __init__(self, network: NetworkClient) -> None:
        self._network = network
        self._lanes: defaultdict[tuple[Endpoint, Channel], list[Lane]] = defaultdict(list)

    def lane_with_room(self, leader: Endpoint, channel: Channel) -> Lane:
        """Returns the lane that a new member should join."""
        lanes = self._lanes[leader, channel]
        candidates = [lane for lane in lanes if lane.has_room]
        if len(lanes) < MIN_LANES or not candidates:
            return self._new_lane(leader, channel)
        return min(candidates, key=lambda lane: len(lane.members))

    def unconnected_lane(self, leader: Endpoint, channel: Channel) -> Lane:
        """Returns a lane with room whose next connection is newer than all present ones."""
        unconnected = (lane for lane in self._lanes[leader, channel] if self.connection(lane) is None)
        return next((lane for lane in unconnected if lane.has_room), None) or self._new_lane(leader, channel)

    def _new_lane(self, leader: Endpoint, channel: Channel) -> Lane:
        lane = Lane(leader, channel)
        self._lanes[leader, channel].append(lane)
        return lane

    def connection(self, lane: Lane) -> NodeConnection | None:
        """Returns the connection of a lane, or None if it has none at present."""
        return self._network.connections.get((lane.leader, lane.channel, lane))

    def leave(self, lane: Lane, member: object) -> None:
        """Removes a member from a lane, and ends its share session as soon as possible."""
        del lane.members[member]
        lane.departures += 1
        if lane.departures == 1:
            self._close_when_quiet(lane)

    def _close_when_quiet(self, lane: Lane) -> None:
        connection = self.connection(lane)
        if connection is not None:
            if connection.pending or lane.has_locks():
                self._network.scheduler.call_later(CLOSE_CHECK_INTERVAL_S, partial(self._close_when_quiet, lane))
                return
            if lane.channel is Channel.SHARE or not lane.members:
                connection.close()
        lane.departures = 0
        if not lane.members:
            self._lanes[lane.leader, lane.channel].remove(lane)
