"""What runs in a coordinator's loop: the shell around `coordination.node`.

Effects are performed in order, with one exception: all disk writes of a turn are made at its end, after its messages
were sent. The quorum allows for that: it sends a message that promises something only once it was told that the write
behind the promise is durable.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Callable, Sequence
from random import Random
from typing import NamedTuple

from rayqueue.actors.coordination.attendance import Attendance
from rayqueue.actors.coordination.open_calls import OpenCalls
from rayqueue.actors.coordination.quorum_links import QuorumLinks
from rayqueue.actors.coordination.topic_schemas import ArrowSchemas
from rayqueue.actors.coordination.watch_hub import WatchHub
from rayqueue.config.broker import BrokerConfig
from rayqueue.coordination import node as ne
from rayqueue.coordination.controller import Call, Controller, LogMessage, Publish, Tick
from rayqueue.coordination.metadata import MetadataImage
from rayqueue.coordination.node import CoordinatorNode
from rayqueue.coordination.topics import ControllerContext
from rayqueue.errors import BrokerNotAvailable, RayQueueError, StorageError
from rayqueue.raft import messages as qe
from rayqueue.raft.messages import Membership, Voter
from rayqueue.raft.raft import RaftConfig, RaftNode
from rayqueue.raft.storage import RaftStorage
from rayqueue.validation import validate

log = logging.getLogger(__name__)

OPEN_RETRY_MS = 1_000


class LogCopy(NamedTuple):
    """An open copy of the metadata log: which it is, its disk, its links to the others, and the quorum's bounds."""

    me: Voter
    store: RaftStorage
    links: QuorumLinks
    config: RaftConfig


class CoordinatorLoop:
    """See the module. Everything runs in the loop, but for `image`'s readers, who look between two turns.

    Args:
        config: the cluster's. address: where this coordinator listens.
        hub: to whom the committed log is published. attendance: who is heard, and told when this one becomes active.
        open_copy: opens the copy of the log; None: there is none yet.
        calls: that wait for an answer.
        applied: told the image whenever more is committed.
        standing: told what this coordinator is at present, in a word, or what keeps it from being anything.
    """

    def __init__(
        self,
        config: BrokerConfig,
        address: Callable[[], tuple[str, int]],
        hub: WatchHub,
        attendance: Attendance,
        open_copy: Callable[[], LogCopy | None],
        calls: OpenCalls,
        applied: Callable[[MetadataImage], None],
        standing: Callable[[BaseException | str], None],
    ) -> None:
        self._around = ControllerContext(config, ArrowSchemas(), lambda: uuid.uuid4().bytes)
        self._address = address
        self._hub = hub
        self._attendance = attendance
        self._open_copy = open_copy
        self._calls = calls
        self._on_applied = applied
        self._standing = standing
        self._open_ms: int | None = 0  # when to look for the copy; None: not before `reopen`
        self._stale = False  # the image has moved since `applied` was told
        self._linked: Membership | None = None  # whom the links were last kept for
        self._copy: LogCopy | None = None
        self.node: CoordinatorNode | None = None

    @property
    def machine(self) -> Controller | None:
        """What takes commands; None unless this coordinator is the active one."""
        node = self.node  # other threads ask too
        return node.controller if node else None

    @property
    def image(self) -> MetadataImage:
        """Of what is committed; empty while no copy is open."""
        return self.node.image if self.node else MetadataImage(self._around.config.topic_defaults)

    # --- turns -------------------------------------------------------------------------------------------------------

    def handle(self, taken: Sequence[ne.Event], now_ms: int, wall_ms: int) -> None:
        """A turn: takes events and does what is due."""
        try:
            if self.node is None and self._open_ms is not None and now_ms >= self._open_ms:
                self._open(now_ms, wall_ms)
            if self.node is not None:
                self._run(taken, now_ms, wall_ms)
                return
            for event in taken:
                if isinstance(event, Call):
                    self._calls.answer(event.call, self.refusal())
        except StorageError as error:
            # What the disk holds is not known: this coordinator serves nothing until it has opened its copy again.
            # Callers that wait get the error, though their changes may have been made.
            self._standing(error)
            self.close(error)
            self._open_ms = now_ms + OPEN_RETRY_MS

    def next_deadline_ms(self) -> int | None:
        """When `handle` is due, whatever else happens."""
        return self.node.next_deadline_ms() if self.node else self._open_ms

    def _open(self, now_ms: int, wall_ms: int) -> None:
        """Opens this coordinator's copy of the log, if there is one.

        Raises:
            StorageError: its disk failed, or what was promised is damaged or lost.
        """
        try:
            self._hub.start_from([], 0)
            copy = self._copy = self._open_copy()
            self._open_ms = None
            if copy is None:
                self._standing("empty")
                return
            quorum = RaftNode(copy.me, copy.store.state, copy.config, Random(), now_ms)
            self.node = CoordinatorNode(quorum, self._around, self._address(), self._attendance.silent_ms)
            self._standing(_waiting(quorum))
            self._run([], now_ms, wall_ms)
        except StorageError:
            raise
        except RayQueueError as error:
            raise StorageError(str(error)) from error

    def reopen(self) -> None:
        """The next turn looks for the copy, which has just been made."""
        self._open_ms = 0

    def close(self, why: RayQueueError) -> None:
        """Lets go of the copy; open calls fail."""
        copy, self._copy, self.node = self._copy, None, None
        self._retire()
        self._calls.fail(why)
        if copy is not None:
            copy.links.stop()
            copy.store.close()

    def refusal(self) -> RayQueueError:
        """Why this coordinator takes no commands."""
        if self.node is None and self._open_ms is not None:
            return BrokerNotAvailable("this coordinator is about to open its metadata log: try again")
        if self.node is None:
            return BrokerNotAvailable("this coordinator holds no cluster yet: rayqueue.start() makes one; try again")
        return self.node.not_controller_error()

    def _run(self, taken: Sequence[ne.Event], now_ms: int, wall_ms: int) -> None:
        """Steps the node until nothing is left to do at this time."""
        node, copy = self.node, self._copy
        assert node is not None and copy is not None
        deadline = node.next_deadline_ms()
        events = [*taken, Tick()] if deadline is not None and deadline <= now_ms else taken
        while events:
            writes: list[qe.DiskEffect] = []
            for event in events:
                for effect in node.step(event, now_ms, wall_ms):
                    if isinstance(effect, qe.Send):
                        copy.links.send(effect.message)
                    elif isinstance(effect, qe.DiskEffect):
                        writes.append(effect)
                    else:
                        self._tell(effect, node.raft)
                validate(node)
            events = [qe.Persisted(copy.store.write(writes))] if writes else []
        membership = node.raft.log.membership
        if membership is not self._linked:
            self._linked = membership
            copy.links.keep({*membership.voters, *membership.learners})
        if self._stale:
            self._stale = False
            self._on_applied(node.image)

    def _tell(self, news: ne.Notification, quorum: RaftNode) -> None:
        match news:
            case ne.Respond(call=call, response=answer):
                self._calls.answer(call, answer)
            case ne.RecordsCommitted(records=records):
                self._hub.append(records)
                self._stale = True
            case ne.SnapshotLoaded(records=records, end=end):
                self._hub.start_from(records, end)
                self._stale = True
            case ne.SnapshotCreated(records=records):
                self._hub.keep_snapshot(records)
            case ne.Halted(error=error):
                self._standing(error)
            case Publish(end=end):
                self._hub.publish(end)
            case ne.Activated(epoch=epoch, end=end):
                self._hub.serve_epoch(end, epoch)
                self._attendance.announce(epoch)
                self._standing("active")
                log.info("this coordinator is active in epoch %d, with %d records", epoch, end)
            case qe.StepDown(epoch=epoch, reason=reason):
                log.warning("this coordinator, active in epoch %d, steps down: %s", epoch, reason)
                self._retire()
                self._standing(_waiting(quorum))
            case qe.LeaderKnown(epoch=epoch, leader=leader):
                log.info("coordinator epoch %d: %s", epoch, f"{leader} leads" if leader else "nobody leads")
                if leader is not None and leader != quorum.me:
                    self._standing("standby")
            case LogMessage(level=level, message=message):
                log.log(level, "%s", message)

    def _retire(self) -> None:
        self._hub.stop_serving()
        self._attendance.retire()


def _waiting(quorum: RaftNode) -> BrokerNotAvailable:
    """Who has to be there, in words."""
    voters = sorted(voter.coordinator_id for voter in quorum.log.membership.voters)
    who = "the coordinators that there are, to join them"
    if voters:
        who = f"coordinators {', '.join(map(str, voters))}: start the nodes that hold the others' data"
    return BrokerNotAvailable(f"waits for a majority of {who}")
