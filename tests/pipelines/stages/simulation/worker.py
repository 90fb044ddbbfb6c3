"""Runs real `WorkerStateMachine`s, with models of `StageWorker`, `CallRunner` and the supervisor."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial

from rayqueue.common.protocol.backlog import Room
from rayqueue.pipelines.stages.calls import CallDeclined, CallFailed, CallRequest, CallSuspected, Outcome
from rayqueue.pipelines.stages.checkpoint import Checkpoint, CommitOutcome
from rayqueue.pipelines.stages.failures import SUSPICION_S, CrashTracker, FailurePolicy, FailureReport, Verdict
from rayqueue.pipelines.stages.inputs.interface import ReadResult
from rayqueue.pipelines.stages.records import RESENT_LANE, Lane, record_id
from rayqueue.pipelines.stages.worker import schedule, state_machine
from rayqueue.pipelines.stages.worker.runs import Call
from rayqueue.pipelines.stages.worker.series import CallSeries
from rayqueue.pipelines.stages.worker.state_machine import (
    Action,
    AskPeer,
    CheckRoom,
    Commit,
    End,
    PrepareLetter,
    Read,
    ReleaseLanes,
    RequestVerdict,
    Rewind,
    StartCall,
    WorkerStateMachine,
)
from tests.pipelines.stages.simulation.checker import Checker, Ownership, letter_of
from tests.pipelines.stages.simulation.cluster import Group, Member
from tests.pipelines.stages.simulation.function import Function
from tests.pipelines.stages.simulation.room import Grants, RoomAccount
from tests.pipelines.stages.simulation.source import Record
from tests.pipelines.stages.simulation.world import World

OnEnd = Callable[[Outcome | None], None]


class Supervisor:
    """Keeps a worker in each slot, counts their deaths, and passes each the names of its peers.

    Attributes:
        workers: The workers that are running, by name.
        replacements: The number of workers that have ended because all their calls failed.
        failure: The last error with which a worker has failed the stage. The worker is started again nevertheless.
    """

    checks_memory = True

    def __init__(self, world: World) -> None:
        self.world = world
        self.checker = Checker(world)
        self.group = Group(world, self.checker)
        self.function = Function(world, self.checker)
        self.grants = Grants(world.scheduler, world.random)
        self.crashes = CrashTracker()
        self.policy = FailurePolicy(world.spec)
        self.replacements = 0
        self.failure: CallFailed | None = None
        self.workers: dict[str, Worker] = {}
        self._started = 0

    @property
    def is_on_trial(self) -> bool:
        return False

    def start_worker(self, slot: int) -> None:
        self._started += 1
        worker = Worker(self, slot, f"worker-{self._started}")
        self.workers[worker.name] = worker
        self.policy.on_process_started(slot)
        worker.start()
        worker.isolate()
        self._configure_soon()

    def judge(self, worker: Worker, report: FailureReport) -> Verdict:
        for other in self.workers.values():
            other.report_health()
        is_peer_calling = any(other.is_calling for other in self.workers.values() if other is not worker)
        verdict = self.policy.judge(self.world.now_s, worker.slot, report, is_peer_calling)
        if verdict is Verdict.REPLACE:
            self.checker.on_disturbance()
            self.checker.triggers.update(self._find(self.policy.triggers))
            for other in self.workers.values():
                self.world.after(self.world.latency_s(), other.isolate)
        elif verdict is Verdict.GIVE_UP:
            self.allow_letters(report.suspects)
            self.checker.unproven.update(self.world.source.logs[RESENT_LANE].records)
        return verdict

    def allow_letters(self, record_ids: Collection[int]) -> None:
        self.checker.unproven.update(self._find(record_ids))

    def _find(self, record_ids: Collection[int]) -> list[Record]:
        return [self.world.source.find(*divmod(each, 1 << 64)) for each in record_ids]

    def on_ended(self, worker: Worker, has_died: bool) -> None:
        world = self.world
        del self.workers[worker.name]
        worker.report_health()
        if has_died:
            self.crashes.worker_died(world.now_s, worker.slot)
        world.after(world.random.uniform(0, 0.5) if has_died else 0, self.group.remove, worker.member)
        world.after(world.random.uniform(0.05, 0.5), self.start_worker, worker.slot)
        self._configure_soon()

    def _configure_soon(self) -> None:
        for worker in self.workers.values():
            self.world.after(self.world.random.uniform(0, 0.3), worker.configure)


class Worker:
    """Calls `actions` only after an event and at `deadline_s`, and checks that no other call would have an effect.

    Attributes:
        announced: The records of its last announcement.
    """

    def __init__(self, supervisor: Supervisor, slot: int, name: str) -> None:
        self.slot = slot
        self.name = name
        self.announced: list[Record] = []
        self.member = Member(supervisor.world, supervisor.group, self, self._on_read)
        self._supervisor = supervisor
        self._world = supervisor.world
        self._checker = supervisor.checker
        self._machine = WorkerStateMachine(self._world.spec, self._world.source.forwards_tombstones)
        self._series = CallSeries(max_call_s=math.inf)
        self._ownership = Ownership()
        self._room = RoomAccount(supervisor.grants, self._on_room_checked)
        self._deadline_s = -math.inf
        self._blocked_events: list[Callable[[], None]] | None = None  # It is a list while a call holds the GIL.
        self._gil_held_s = -math.inf
        self._announces_batches = False
        self._local_calls: dict[int, list[Record]] = {}  # By the id of the request.
        self._guests: dict[int, OnEnd] = {}  # By the id of the request. It includes requests that wait for the GIL.
        self._revoked: Collection[Lane] = ()
        self._is_committing = False
        self._has_failed_call = False
        self._has_discarded = False  # Whether it has lost a lane, and has not rewound.

    @property
    def is_alive(self) -> bool:
        return not self.member.is_closed

    @property
    def is_calling(self) -> bool:
        """Whether it runs a call, and has had no error."""
        return bool(self._local_calls) and not self._has_failed_call

    @property
    def successful_calls(self) -> int:
        return self._machine.health.successes

    @property
    def _is_lost(self) -> bool:
        return self.member.is_lost or self._has_discarded

    def start(self) -> None:
        self._supervisor.group.join(self.member)
        self.configure()

    def configure(self) -> None:
        self._announces_batches = self._supervisor.crashes.is_suspicious(self._world.now_s)
        peers = [name for name in self._supervisor.workers if name != self.name]
        self._post(partial(self._machine.on_trial_changed, self._supervisor.is_on_trial))
        self._post(lambda: self._machine.on_peers_changed(peers))

    def isolate(self) -> None:
        policy = self._supervisor.policy
        self._post(partial(self._machine.on_isolation_changed, dict(policy.isolated), list(policy.triggers)))

    def report_health(self) -> None:
        health = self._machine.health
        self._supervisor.policy.observe(self.slot, health.successes, sorted(health.survived))

    def problem(self) -> str:
        return self._machine.problem()

    # Faults

    def stop(self) -> None:
        self._room.is_stopping = True
        self._post(self._machine.on_stop)

    def kill(self) -> None:
        self._log("dies")
        self._checker.allow_repeats(self._ownership)
        self._end(has_died=True)

    def allow_repeats(self) -> None:
        self._checker.allow_repeats(self._ownership)

    def lose_session(self) -> None:
        self._checker.allow_repeats(self._ownership)
        self.member.lose_session()

    def hold_gil(self, duration_s: float) -> bool:
        """Blocks all events for a time, and returns True, if a call is running."""
        if not self._local_calls or self._blocked_events is not None:
            return False
        self._blocked_events = []
        self._checker.on_disturbance()
        self._world.after(duration_s, self._release_gil)
        return True

    def _release_gil(self) -> None:
        events = self._blocked_events or []
        self._blocked_events = None
        if self.is_alive:
            self._gil_held_s = self._world.now_s
            self._series.pause(self._machine, self._world.now_s)
            self._machine.on_gil_held(self._world.now_s)
            for event in events:
                event()
            self._act()

    def _end(self, has_died: bool) -> None:
        self.member.is_closed = True
        for on_end in self._guests.values():
            self._world.after(self._world.latency_s(), on_end, None if has_died else CallDeclined())
        self._supervisor.on_ended(self, has_died)

    # The loop

    def _post(self, event: Callable[[], None]) -> None:
        if not self.is_alive:
            return
        if self._blocked_events is not None:
            self._blocked_events.append(event)
            return
        if self._world.now_s < self._deadline_s:
            missed = [type(action).__name__ for action in self._machine.actions(self._world.now_s)]
            assert not missed, f"missed wake-up: {self.name} could have started {missed}"
        self._series.pause(self._machine, self._world.now_s)
        event()
        self._act()

    def _act(self) -> None:
        now_s = self._world.now_s
        for action in self._machine.actions(now_s):
            self._perform(action)
        deadline_s = min(self._machine.deadline_s(now_s), self._series.resume(self._machine, now_s))
        if deadline_s != self._deadline_s and deadline_s != math.inf:
            self._world.scheduler.at(int(deadline_s * 1e6) + 1, self._wake, deadline_s)
        self._deadline_s = deadline_s

    def _resume(self) -> None:
        self._deadline_s = -math.inf
        self._post(lambda: None)

    def _wake(self, deadline_s: float) -> None:
        if deadline_s == self._deadline_s:
            self._post(lambda: None)

    def _log(self, text: str) -> None:
        self._world.trace.add(self.name, text)

    def _perform(self, action: Action) -> None:
        world = self._world
        match action:
            case Read():
                self.member.read(action)
            case CheckRoom():
                self._room.request()
            case ReleaseLanes():
                self._room.is_rebalancing = False
                self._log(f"releases {self._revoked}")
                self._checker.on_released(self._ownership, self._revoked)
                self.member.release()
                if self._supervisor.is_on_trial:  # A record that waited for a success can have hidden another failure.
                    self._world.after(0, self._resume)
            case Rewind():
                self._log("rewinds")
                self._ownership = Ownership(running=self._ownership.running)
                self._has_discarded = False
                self.member.rewind()
                world.after(world.latency_s(), self._post, self._machine.on_rewound)
            case StartCall():
                self._start_call(action)
            case AskPeer(peer):
                world.after(world.latency_s(), self._ask, peer)
            case RequestVerdict(report):
                verdict = self._supervisor.judge(self, report)
                self._log(f"gets the verdict {verdict} for {report}")
                world.after(world.latency_s(), self._post, lambda: self._machine.on_verdict(verdict, world.now_s))
            case PrepareLetter():
                world.after(world.latency_s(), self._post, partial(self._on_letter_prepared, action))
            case Commit(checkpoint):
                self._room.on_commit_started(checkpoint)
                self._commit(checkpoint)
            case End():
                self._log(f"ends with {action}")
                self._checker.on_released(self._ownership, ())
                self._supervisor.replacements += action.broken_by is not None
                if action.failure is not None:
                    self._supervisor.failure = action.failure
                    self._checker.allow_repeats(self._ownership)
                self._end(has_died=False)

    # The input

    def on_revoked(self, lanes: Collection[Lane]) -> None:
        self._log(f"must release {lanes}")
        self._room.is_rebalancing = True
        self._revoked = lanes
        self._post(partial(self._machine.on_revoked, lanes))

    def on_lost(self) -> None:
        self._log("has lost its lanes")
        self._revoked = ()
        self._has_discarded = True
        self._post(self._machine.on_lost)

    def _on_read(self, result: ReadResult) -> None:
        if result.parts and self._world.trace.on:
            self._log(f"reads {[(part.records.lane, part.records.positions.tolist()) for part in result.parts]}")
        self._post(lambda: self._machine.on_read(result, self._world.now_s))
        if result.parts and self._supervisor.checks_memory:
            self._check_memory()

    def _check_memory(self) -> None:
        """Checks that the worker holds only its limit of delayed runs, its running calls and its next batches."""
        spec = self._world.spec
        runs = schedule.MAX_DELAYED_RUNS + spec.max_workers * spec.max_batches_in_flight + 4
        limit = runs * (spec.batch_size + max(spec.batch_size, state_machine.MIN_READ_RECORDS))
        held = sum(len(run.records) for run in self._machine._schedule.buffer.all_runs())
        assert held <= limit, f"unbounded memory: {self.name} holds {held} records"

    # The output

    def _on_letter_prepared(self, action: PrepareLetter) -> None:
        record = self._world.source.find(action.run.records.lane, action.run.records.start)
        self._log(f"gives up {record}: {action.error.reason}")
        self._checker.on_letter_prepared(self._ownership, record, action.error)
        self._machine.on_letter_prepared(letter_of(record), 0, self._world.now_s)

    def _commit(self, checkpoint: Checkpoint) -> None:
        self._log(f"commits {checkpoint.positions}")
        assert not self._is_committing, "A commit has started during another one."
        for lane in [*checkpoint.positions, *checkpoint.counts]:
            assert self.member.holds(lane), f"released lane: {self.name} commits the lane {lane}"
        self._is_committing = True
        self._supervisor.group.commit(
            self.member, checkpoint, lambda outcome: self._post(partial(self._on_commit_ended, outcome))
        )

    def _on_room_checked(self, room: Room) -> None:
        self._log(f"receives {room}")
        self._post(lambda: self._machine.on_room_checked(room, self._world.now_s))

    def _on_commit_ended(self, outcome: CommitOutcome) -> None:
        self._log(f"has the outcome {outcome.name}")
        self._room.on_commit_ended(outcome)
        self._is_committing = False
        self._machine.on_commit_ended(outcome, self._world.now_s)
        if outcome is CommitOutcome.REJECTED:
            self._has_discarded = True
        if outcome is CommitOutcome.REJECTED or self._machine._phase is state_machine.Phase.ABANDONING:
            self._checker.allow_repeats(self._ownership)

    # Calls

    def _start_call(self, action: StartCall) -> None:
        """Starts the call of an action, or a further one of its series."""
        records = self._world.source.decode(action.request.batch)
        if self._world.trace.on:
            self._log(f"starts call {action.call.number} in {action.peer or 'itself'} with {records}")
        assert self._room.has_room or not self._world.spec.targets, f"no room: {self.name} starts a call"
        self._checker.on_call_started(self._ownership, records, self._is_lost)

        def on_end(outcome: Outcome | None) -> None:
            if (request := self._series.next_request(outcome, self._world.now_s)) is None:
                self._post(partial(self._on_call_ended, action.call, records, outcome))
                return
            self._checker.counts["calls in a series"] += 1
            self._checker.on_call_ended(self._ownership, records, outcome, self._is_lost)
            self._start_call(replace(action, request=request))

        if action.peer is None:
            is_careful = self._world.now_s < self._gil_held_s + SUSPICION_S
            assert not (is_careful and self._is_committing), "open transaction: a call can hold the GIL during a commit"
            self._run(action.request, records, on_end)
        else:
            assert not self._world.spec.ordered_calls
            self._checker.counts["calls in peers"] += 1
            self._world.after(self._world.latency_s(), self._send, action, records, on_end)

    def _on_call_ended(self, call: Call, records: list[Record], outcome: Outcome | None) -> None:
        self._log(f"ends call {call.number} with {getattr(outcome, 'reason', type(outcome).__name__)}")
        if outcome is None:
            self._announces_batches = True
        self._checker.on_call_ended(self._ownership, records, outcome, self._is_lost)
        self._machine.on_call_ended(self._series.end(call), outcome, self._world.now_s)

    def _ask(self, name: str) -> None:
        def respond(slots: int) -> None:
            self._world.after(self._world.latency_s(), self._post, partial(on_response, slots))

        def on_response(slots: int) -> None:
            self._machine.on_peer_responded(name, slots, self._world.now_s)

        peer = self._supervisor.workers.get(name)
        if peer is None:
            respond(0)
        else:
            peer._post(lambda: respond(peer._machine.free_slots(self._world.now_s)))

    def _send(self, action: StartCall, records: list[Record], on_end: OnEnd) -> None:
        peer = self._supervisor.workers.get(action.peer or "")
        if peer is None:
            on_end(None)
        else:
            peer._guests[id(action.request)] = on_end
            peer._post(partial(peer._run_for_peer, action.request, records))

    def _run_for_peer(self, request: CallRequest, records: list[Record]) -> None:
        def respond(outcome: Outcome | None) -> None:
            self._world.after(self._world.latency_s(), self._guests.pop(id(request)), outcome)

        def on_end(outcome: Outcome | None) -> None:
            respond(outcome)
            self._post(lambda: self._machine.on_peer_call_ended(call, outcome, self._world.now_s))

        if call := self._machine.admit_peer_call(request, self._world.now_s):
            self._run(request, records, on_end)
        else:
            respond(CallDeclined())

    def _run(self, request: CallRequest, records: list[Record], on_end: OnEnd) -> None:
        assert len(self._local_calls) < self._world.spec.max_batches_in_flight, f"{self.name} runs too many calls."
        if self._announces_batches or request.deaths or not self.announced:
            self.announced = [record for call in [*self._local_calls.values(), records] for record in call]
            ids = [record_id(record.lane, record.position) for record in self.announced]
            deaths = self._supervisor.crashes.announce(self.slot, ids)
            if deaths > request.deaths:
                self._world.after(self._world.latency_s(), self._refuse, on_end, deaths)
                return
        self._local_calls[id(request)] = records
        self._world.after(self._supervisor.function.duration_s(), self._return, request, on_end)

    def _refuse(self, on_end: OnEnd, deaths: int) -> None:
        if self.is_alive:
            on_end(CallSuspected(deaths))

    def _return(self, request: CallRequest, on_end: OnEnd) -> None:
        if not self.is_alive:
            return
        records = self._local_calls.pop(id(request))
        if self._supervisor.function.kills(records):
            self.kill()
            return
        outcome = self._supervisor.function.outcome(self.name, records)
        self._has_failed_call |= isinstance(outcome, CallFailed)
        self._checker.on_function_returned(records, outcome)
        on_end(outcome)
