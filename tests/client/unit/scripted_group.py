"""A consumer's group code in virtual time, for tests that play the role of the coordinator."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from rayqueue.client.consumer.hand_over import PartitionReader
from rayqueue.client.consumer.interactive import InteractiveSession
from rayqueue.common.protocol.groups import (
    AssignedTopic,
    FindGroupCoordinatorRequest,
    GroupCoordinatorAddress,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    GroupPartition,
)
from rayqueue.errors import RayQueueError
from tests.server.groups.simulation.client import GroupClient, HeartbeatConnection

TOPIC_ID = b"t" * 16


def partitions(*numbers: int) -> dict[GroupPartition, str]:
    """Returns partitions of the topic "t" in the form that the membership uses."""
    return {GroupPartition(TOPIC_ID, number): "t" for number in numbers}


class ScriptedClient(GroupClient):
    """A client whose connections open immediately. The keyword arguments are consumer settings.

    Attributes:
        address: The response to a lookup of the coordinator.
        lookups: The `failed_epoch` of each lookup.
        connections: All heartbeat connections, oldest first.
        heartbeats: All heartbeats that were sent.
        requests: The other requests that the test has not answered, with their response callbacks.
        changes: The number of calls of `on_change`.
    """

    def __init__(
        self, reader: PartitionReader | None = None, session: InteractiveSession | None = None, **settings: Any
    ) -> None:
        self.now = 0.0
        self.address: Any = GroupCoordinatorAddress(0, 1, "host", 1, "first", 1)
        self.lookups: list[int] = []
        self.connections: list[HeartbeatConnection] = []
        self.heartbeats: list[GroupHeartbeatRequest] = []
        self.requests: deque[tuple[Any, Callable[[Any], None]]] = deque()
        self.changes = 0
        settings = {"group_id": "g", "session_timeout_ms": 45_000, "heartbeat_interval_ms": 3_000, **settings}
        super().__init__(
            settings, lambda: self.now, self._send_request, self._connect, self._on_change, 0, reader, session
        )

    def _send_request(self, _: int, request: Any, on_response: Callable[[Any], None]) -> None:
        if isinstance(request, FindGroupCoordinatorRequest):
            self.lookups.append(request.failed_epoch)
            on_response(self.address)
        else:
            self.requests.append((request, on_response))

    def _connect(self, connection: HeartbeatConnection) -> None:
        self.connections.append(connection)
        connection.transmit = self.heartbeats.append
        connection.opened.set_result(None)

    def _on_change(self) -> None:
        self.changes += 1

    @property
    def connection(self) -> HeartbeatConnection:
        return self.connections[-1]

    def advance(self, seconds: float, respond: bool = False) -> None:
        """Lets time pass. With `respond`, the coordinator confirms every heartbeat."""
        end = self.now + seconds
        self.run_due()
        while self.now < end:
            sent = len(self.heartbeats)
            self.now = min(end, self.now + (self.scheduler.delay() or seconds) + 1e-9)
            self.run_due()
            if respond and len(self.heartbeats) > sent:
                self.respond(self.heartbeats[-1].member_epoch)

    def subscribe(self) -> None:
        self.membership.subscribe(["t"])
        self.run_due()

    def join(self, *numbers: int) -> None:
        """Becomes a member in epoch 1 that owns these partitions and has no unanswered heartbeat."""
        self.subscribe()
        self.respond(1, numbers)
        self.membership.acquire(partitions(*numbers))
        self.run_due()
        self.respond(1)

    def respond(self, epoch: int, assignment: Iterable[int] | None = None, **fields: Any) -> None:
        """Delivers a heartbeat response on the latest connection."""
        topics = None if assignment is None else [AssignedTopic(TOPIC_ID, "t", list(assignment))]
        fields = {"coordinator_epoch": 1, "heartbeat_interval_ms": 5_000, **fields}
        member_id = self.membership.member_id
        self.connection.receive(GroupHeartbeatResponse("g", member_id, member_epoch=epoch, assignment=topics, **fields))
        self.run_due()

    def reject(self, error: type[RayQueueError]) -> None:
        self.respond(0, error=error.code, message="The heartbeat was rejected.")

    def answer(self, response: Any) -> Any:
        """Answers the oldest request that is not a heartbeat, and returns that request."""
        self.run_due()
        request, on_response = self.requests.popleft()
        on_response(response)
        self.run_due()
        return request
