"""A coordinator as a whole, without threads, clocks, files or sockets: the quorum's machine joined to ours.

::

    Call ──▶ machine ── Append ──▶ quorum: Propose ──▶ ... a majority has it ... ──▶ Apply ──▶ image, Replayed
                ▲                                                                     │
                └──────────────────────────── Committed ◀─────────────────────────────┘ ──▶ Publish, Answer

When this coordinator steps down, its machine is dropped, with all that it had not committed; the next active one makes
another machine from its own image. A standby keeps the image and nothing else, so it takes over without reading
anything.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import Any

import msgspec

from rayqueue.coordination import events as ev
from rayqueue.coordination.commands.result import Surroundings
from rayqueue.coordination.image import MetadataImage
from rayqueue.coordination.machine import CoordinatorMachine
from rayqueue.coordination.node_events import (
    Activated,
    Answer,
    Effect,
    Event,
    Note,
    Replayed,
    Restored,
    Snapshotted,
    WatchNews,
)
from rayqueue.coordination.quorum import events as qe
from rayqueue.coordination.quorum.leader import Leader
from rayqueue.coordination.quorum.machine import QuorumMachine
from rayqueue.coordination.quorum.messages import RECORDS, Entry
from rayqueue.coordination.quorum_tending import QuorumTending
from rayqueue.coordination.records import decode_record, encode_record
from rayqueue.errors import BrokerNotAvailable, NotController
from rayqueue.protocol.controller import MetadataRequest

_commands: msgspec.msgpack.Decoder[list[bytes]] = msgspec.msgpack.Decoder(list[bytes])
_encode = msgspec.msgpack.Encoder().encode


class CoordinatorNode:
    """See the module. Each call is answered exactly once.

    Args:
        quorum: its copy of the log, not stepped yet. around: what commands may know. address: where it listens.
        silent_ms: asked when it becomes active; see `Sessions`.

    Attributes:
        image: of what is committed.
        machine: takes commands. Invariant: it is there while the quorum's is active, and knows what is committed.
    """

    def __init__(
        self,
        quorum: QuorumMachine,
        around: Surroundings,
        address: tuple[str, int],
        silent_ms: Callable[[], Mapping[str, int]],
    ) -> None:
        self.quorum = quorum
        self.image = MetadataImage(around.config.topic_defaults)
        self.machine: CoordinatorMachine | None = None
        self._around = around
        self._address = address
        self._silent_ms = silent_ms
        self._tending = QuorumTending()
        self._tokens = count(1)
        self._calls: set[int] = set()  # that are not answered yet
        self._reads: dict[int, tuple[int, Any]] = {}  # by token: calls, and their answers, which wait for a majority
        self._changes: dict[int, str] = {}  # by token: of the membership, in words
        self._has_stepped = False  # whether `machine` is new, or has taken an event, since it was last validated
        # Within a step:
        self._now_ms = self._wall_ms = 0
        self._for_quorum: deque[qe.Event] = deque()
        self._effects: list[Effect] = []

    def step(self, event: Event, now_ms: int, wall_ms: int) -> list[Effect]:
        """Takes one event; the effects are to be performed in order.

        Raises:
            CorruptRecord: the log cannot be replayed. RuntimeError: see `_dropped`. This node is over after either.
        """
        self._now_ms, self._wall_ms, self._effects = now_ms, wall_ms, []
        match event:
            case ev.Call():
                self._call(event)
            case WatchNews():
                if self.machine is not None and self.machine.epoch == event.epoch:
                    self._step_machine(event.event)
            case ev.Tick():
                self._tick()
            case _:
                self._for_quorum.append(event)
        while self._for_quorum:
            for effect in self.quorum.step(self._for_quorum.popleft(), now_ms):
                self._from_quorum(effect)
            if self.machine is not None and self.machine.committed < self.image.end:
                self._step_machine(ev.Committed(self.image.end))
        return self._effects

    def next_deadline_ms(self) -> int | None:
        """When `Tick` is due, whatever else happens; None: never."""
        if self.machine is None:
            return self.quorum.next_deadline_ms()
        due = (self.quorum.next_deadline_ms(), self.machine.next_deadline_ms(), self._tending.due_ms)
        return min((one for one in due if one is not None), default=None)

    def refusal(self) -> NotController:
        """What a standby answers."""
        leader = self.quorum.leader
        active = f"coordinator {leader.coordinator_id} is the active one" if leader else "no coordinator is active now"
        return NotController(f"this coordinator is a standby, {active}: ask that one")

    # --- events ------------------------------------------------------------------------------------------------------

    def _call(self, call: ev.Call) -> None:
        self._calls.add(call.call)
        if self.machine is None:
            self._answer(call.call, self.refusal())
        elif not isinstance(call.request, MetadataRequest) and self._is_full():
            self._answer(call.call, BrokerNotAvailable("too many changes wait for the other coordinators: try again"))
        else:
            self._step_machine(call)

    def _is_full(self) -> bool:
        """Whether commands have to wait. The machine replays its records before the quorum sees them: what the quorum
        refused then could not be undone."""
        leader, bounds = self.quorum.role, self.quorum.config
        assert isinstance(leader, Leader)
        # The other half is left to the last command that was taken, and to records that nobody asks for: of processes
        # that are lost, and of upkeep.
        return (
            leader.uncommitted_entries >= bounds.uncommitted_entries_max // 2
            or leader.uncommitted_bytes >= bounds.uncommitted_bytes_max // 2
        )

    def _tick(self) -> None:
        self._for_quorum.append(qe.Tick())
        if self.machine is None:
            return
        deadline = self.machine.next_deadline_ms()
        if deadline is not None and deadline <= self._now_ms:
            self._step_machine(ev.Tick())
        change = self._tending.next_change(self.quorum.status(), self.machine.state, self._now_ms)
        if change is not None:
            token = next(self._tokens)
            self._changes[token] = f"the quorum of coordinators was asked to {change[0].value} ({change[1]})"
            self._for_quorum.append(qe.ChangeMembership(token, *change))

    # --- the machine's effects ---------------------------------------------------------------------------------------

    def _step_machine(self, event: ev.Event) -> None:
        assert self.machine is not None
        self._has_stepped = True
        for effect in self.machine.step(event, self._now_ms, self._wall_ms):
            match effect:
                case ev.Append(records=records):
                    payload = _encode([encode_record(record) for record in records])
                    self._for_quorum.append(qe.Propose(next(self._tokens), payload))
                case ev.Reply(response=answer) | ev.Refuse(error=answer):
                    if effect.is_read:
                        self._answer_read(effect.call, answer)
                    else:
                        self._answer(effect.call, answer)
                case _:
                    self._effects.append(effect)

    def _answer(self, call: int, answer: Any) -> None:
        self._calls.remove(call)
        self._effects.append(Answer(call, answer))

    def _answer_read(self, call: int, answer: Any) -> None:
        """Answers once a majority of the coordinators has been heard; why, is said in `machine`."""
        token = next(self._tokens)
        self._reads[token] = call, answer
        self._for_quorum.append(qe.Read(token))

    # --- the quorum's effects ----------------------------------------------------------------------------------------

    def _from_quorum(self, effect: qe.Effect) -> None:
        match effect:
            case qe.Apply(entries=entries):
                self._apply(entries)
            case qe.Restore(snapshot=snapshot):
                self.image = MetadataImage.load(snapshot.data, self._around.config.topic_defaults)
                self._effects.append(Restored(self.image.records(), self.image.end))
            case qe.TakeSnapshot(index=index):
                records = self.image.records()
                self._for_quorum.append(qe.SnapshotTaken(index, self.image.dump(records)))
                self._effects.append(Snapshotted(records))
            case qe.BecomeActive(epoch=epoch):
                self._become_active(epoch)
            case qe.StepDown(reason=reason):
                self._effects.append(effect)
                self._step_down(reason)
            case qe.ReadReady(token=token):
                self._answer(*self._reads.pop(token))
            case qe.Dropped(token=token, reason=reason):
                self._dropped(token, reason)
            case qe.Committed(token=token):
                if token in self._changes:  # of records Apply has told
                    self._effects.append(Note(f"{self._changes.pop(token)}: done"))
            case _:
                self._effects.append(effect)

    def _apply(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if entry.kind == RECORDS:
                records = _commands.decode(entry.payload)
                for data in records:
                    self.image.replay(decode_record(data))
                self._effects.append(Replayed(records))

    def _become_active(self, epoch: int) -> None:
        image = MetadataImage.load(self.image.dump(), self._around.config.topic_defaults)
        self.machine = CoordinatorMachine(self._around, image, epoch, self._address, self._now_ms, self._silent_ms())
        self._has_stepped = True
        self._effects.append(Activated(epoch, image.end))

    def _step_down(self, reason: str) -> None:
        """Callers that wait are told to ask again, though their changes may yet be committed."""
        self.machine = None
        self._reads.clear()
        self._changes.clear()
        for call in sorted(self._calls):
            self._answer(
                call, BrokerNotAvailable(f"this coordinator is no longer the active one ({reason}): ask again")
            )

    def _dropped(self, token: int, reason: str) -> None:
        if token in self._reads:
            self._answer(self._reads.pop(token)[0], NotController(f"{reason}: ask again"))
        elif token in self._changes:  # the next look asks for it again, if it is still due
            self._effects.append(Note(f"{self._changes.pop(token)}: {reason}"))
        elif self.quorum.is_active:
            # The machine counts on records that will never be committed, and no step-down drops it: it must not go on.
            raise RuntimeError(f"the quorum refused a proposal of the active coordinator: {reason}")

    def validate(self) -> None:
        """Asserts every invariant; for tests, after each event."""
        self.quorum.validate()
        assert (self.machine is not None) == self.quorum.is_active
        if self.machine is None:
            assert not self._calls and not self._reads and not self._changes
        else:
            if self._has_stepped:  # most events are the quorum's alone
                self._has_stepped = False
                self.machine.validate()
            assert (self.machine.epoch, self.machine.committed) == (self.quorum.epoch, self.image.end)
