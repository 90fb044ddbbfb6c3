"""One random run of the simulation of releases.

A user deploys good and broken versions, rolls them back and stops them, one command after the other. Meanwhile scripts,
supervisors and workers die, and requests are lost or late. The faults then heal, and the stage must settle on one
version. Each message starts with the name of the anomaly.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from random import Random
from unittest.mock import patch

from msgspec.structs import replace

from rayqueue.common.protocol.stages import Release, StageEntry, UpdateStageRequest
from rayqueue.errors import ConfigError, GroupNotEmpty, RequestTimeout, StageFailed, StageNotFound
from rayqueue.pipelines.stages.control.rollout import LEASE_S, PREEMPTION_BACKOFF_S
from rayqueue.pipelines.stages.control.supervisor import MAX_FAILED_STARTS, log
from rayqueue.pipelines.stages.deployment import deploy
from rayqueue.pipelines.stages.spec import StageSpec
from tests.pipelines.stages.simulation.control.actors import Code, Ray
from tests.pipelines.stages.simulation.control.coordinator import (
    GROUP,
    MAX_LATENESS_S,
    NETWORK_FAULTS,
    Client,
    Coordinator,
)
from tests.pipelines.stages.simulation.control.processes import Process
from tests.simulation.framework import Injected, Nemesis, Result, Scheduler, Trace, increase, problem_of

COMMANDS = 6
MAX_KINDS = 4
MAX_COMMAND_S = 120.0
MAX_RECOVERY_S = PREEMPTION_BACKOFF_S + 100
# The final state must last for this time.
SETTLED_S = 5.0
ROLLBACK = "rollback"
STOP = "stop"


@dataclass
class Command:
    """A call of the user.

    Attributes:
        name: `ROLLBACK`, `STOP`, or the id and the label of a deployment.
        outcome: "returned", "died", the name of an error, or "" during the call.
        ended_s: From this time on, the product can know that the call has ended.
        is_stored: Whether the coordinator has applied it.
        version: The version that must run if the command is the last one, and has returned.
    """

    name: str
    process: Process
    started_s: float
    outcome: str = ""
    ended_s: float = math.inf
    is_stored: bool = False
    has_failed_trial: bool = False
    version: str = ""

    @property
    def is_in_effect(self) -> bool:
        return self.is_stored and not self.has_failed_trial

    def overrides(self, deployment: Command) -> bool:
        """A stop or a rollback is concurrent with a deployment whose script still seems to be alive."""
        return self.started_s > (deployment.ended_s if self.name in (STOP, ROLLBACK) else deployment.started_s)


class Simulation:
    """One run.

    Args:
        seed: Determines everything that happens.
        trace: Whether to keep a trace. It does not change the run.
        kinds: The kinds of faults. By default, the seed selects some. With "none", there are no faults.
    """

    def __init__(self, seed: int, trace: bool = False, kinds: Sequence[str] = ()) -> None:
        self._seed = seed
        random = self._random = Random(seed)
        scheduler = self._scheduler = Scheduler(random)
        self._trace = Trace(scheduler, trace)
        self._workers = random.choice((1, 1, 2))
        has_room = random.random() < 0.5
        self._coordinator = Coordinator(scheduler, random, self._on_update)
        self._ray = Ray(scheduler, random, self._trace, self._coordinator, self._workers * (2 if has_room else 1))
        self._counts: Counter[str] = Counter({"runs with room" if has_room else "runs without room": 1})
        self._commands: list[Command] = []
        self._release = Release()
        self._lineage: list[str] = []  # The deployments since the stage was last not running.
        self._killed_workers = 0
        faults = self._faults()
        chosen = list(kinds) or random.sample(list(faults), random.randint(1, MAX_KINDS))
        self._trace.add("settings", f"{self._workers} workers, {self._ray.free_gpus} GPUs, faults {chosen}")
        chosen_faults = {kind: faults[kind] for kind in chosen}
        gap_us = random.choice((4_000_000, 12_000_000))
        self._nemesis = Nemesis(scheduler, random, self._trace, chosen_faults, gap_us, 15_000_000)

    @property
    def _now_s(self) -> float:
        return self._scheduler.now_us / 1e6

    def run(self) -> Result:
        """Runs all phases. A failure of the simulated code is reported in the result."""
        with self._tracing_log(), self._ray.installed():
            problem = problem_of(self._trace, self._give_commands, self._recover)
        return Result(
            simulation="stage-releases",
            seed=self._seed,
            problem=problem,
            counts=dict(self._counts),
            faults=self._nemesis.in_effect,
            events=self._scheduler.steps,
            virtual_s=self._now_s,
            trace=self._trace.lines,
        )

    @contextmanager
    def _tracing_log(self) -> Iterator[None]:
        """Sends the product's log to the trace."""

        def add(_: int, text: str, args: tuple[object, ...]) -> None:
            self._trace.add(self._ray.current_name(), text % args)

        with patch.multiple(log, _log=add, isEnabledFor=lambda level: self._trace.on and level >= logging.INFO):
            yield

    def _wait(self, seconds: float, until: Callable[[], bool] = lambda: False) -> bool:
        return self._scheduler.run(int((self._now_s + seconds) * 1e6), until)

    # The user

    def _give_commands(self) -> None:
        random = self._random
        self._deploy(Code.GOOD)
        self._nemesis.start()
        for _ in range(random.randint(1, COMMANDS)):
            self._wait(random.uniform(0, random.choice((0.1, 3, 20))))
            choice = random.choice([*Code, Code.GOOD, Code.GOOD, ROLLBACK, ROLLBACK, STOP])
            client = Client(self._coordinator)
            if choice == ROLLBACK:
                self._call(ROLLBACK, partial(client.rollback, GROUP, random.choice((1, 60))))
            elif choice == STOP:
                self._call(STOP, partial(client.stop, GROUP, 10_000))
            else:
                self._deploy(Code(choice))
        self._wait(random.uniform(0, 10))

    def _deploy(self, code: Code) -> None:
        name = f"v{len(self._ray.code) + 1}"
        self._ray.code[name] = code
        self._trace.add("user", f"{name} has the code '{code.value}'")
        workers = {"min_workers": self._workers, "max_workers": self._workers, "actor_options": {"num_gpus": 1}}
        spec = StageSpec(print, "source", ("target",), GROUP, name=GROUP, deployment_id=name, version=name, **workers)
        self._call(name, partial(deploy, spec))

    def _call(self, name: str, call: Callable[[], object]) -> None:
        """Runs a command in a script, and waits for its end."""

        def script() -> None:
            try:
                call()
                self._end(command, "returned")
            except (ConfigError, GroupNotEmpty, RequestTimeout, StageFailed, StageNotFound) as error:
                self._trace.add("user", str(error))
                self._end(command, type(error).__name__)

        self._trace.add("user", f"begins {name}")
        command = Command(name, self._ray.create_process(), self._now_s, version=name)
        self._commands.append(command)
        command.process.start_thread(script)
        if not self._wait(MAX_COMMAND_S, lambda: bool(command.outcome)):
            self._nemesis.heal()  # Constant faults can prevent any progress.
        assert command.outcome or self._wait(MAX_COMMAND_S, lambda: bool(command.outcome)), (
            f"stall: {name} does not return"
        )

    def _end(self, command: Command, outcome: str) -> None:
        self._trace.add("user", f"{command.name}: {outcome}")
        self._counts[f"{'deployment' if command.name in self._ray.code else command.name} {outcome}"] += 1
        command.outcome = outcome
        command.ended_s = self._now_s + (LEASE_S if outcome in ("died", "RequestTimeout") else 0)

    # The checks

    def _on_update(self, request: UpdateStageRequest, before: StageEntry | None) -> None:
        entry = self._coordinator.entry
        release = self._coordinator.release
        if entry is None:
            return
        current_id = entry.deployment.deployment_id
        if release != self._release:
            self._trace.add("cluster", f"previous={release.previous_id!r}, {replace(release, previous=None)}")
        if before is None or before.deployment.deployment_id != current_id:
            self._trace.add("cluster", f"stores {current_id}")
            self._counts["returns" if request.is_return else "replacements"] += 1
            self._on_stored(current_id, request, before)
        elif entry.stop_timeout_ms != before.stop_timeout_ms:
            self._trace.add("cluster", f"stores the stop of {current_id}")
            self._last(STOP).is_stored = True
            self._lineage.clear()
        elif request.change is not None and release.wants_previous > self._release.wants_previous:
            self._last(ROLLBACK).is_stored = True
            self._last(ROLLBACK).version = release.previous_id
        if release.is_on_trial and release.failure_of(current_id):
            self._last(current_id).has_failed_trial = True
        self._release = release

    def _last(self, name: str) -> Command:
        return next(command for command in reversed(self._commands) if command.name == name)

    def _on_stored(self, deployment_id: str, request: UpdateStageRequest, before: StageEntry | None) -> None:
        is_stopped = before is not None and before.stop_timeout_ms is not None
        has_failed = before is not None and before.report.state == "failed"
        expects_no_stop = request.is_return or request.replaces_running
        assert not (is_stopped and expects_no_stop), f"undone command: {deployment_id} has not seen the stop"
        if request.is_return:
            assert self._release.wants_previous, f"undone command: {deployment_id} returns without a request"
            return
        command = self._last(deployment_id)
        later = [other.name for other in self._commands if other.is_in_effect and other.overrides(command)]
        assert not later, f"undone command: {deployment_id} is stored after {later}"
        assert not command.is_stored, f"undone command: {deployment_id} is stored for the second time"
        command.is_stored = True
        # A deployment has no trial if it replaces a failed one, or if its call has found no running one.
        if has_failed or not self._ray.predecessors[deployment_id]:
            self._lineage.clear()
        self._lineage.append(deployment_id)

    def _recover(self) -> None:
        self._trace.add("phase", "recovery")
        self._nemesis.heal()
        self._wait(MAX_LATENESS_S)
        deadline_s = self._now_s + MAX_RECOVERY_S
        settled_s = self._now_s
        while self._now_s < settled_s + SETTLED_S:
            self._wait(1)
            if problem := self._final_problem():
                assert self._now_s < deadline_s, problem
                settled_s = self._now_s

    def _final_problem(self) -> str:
        """Returns why the present state must not be the last one, or ""."""
        status = self._coordinator.status()
        assert status is not None
        code = self._ray.code
        workers = [worker.deployment_id for worker in self._ray.workers]
        supervisors = [supervisor.deployment_id for supervisor in self._ray.supervisors.values()]
        state = f"{status.version} is {status.state}, with the workers {workers} and the supervisors {supervisors}"
        if status.state == "stopped":
            return f"leftover: {state}" if supervisors else ""
        if set(supervisors) - {status.version, *self._coordinator.release.standby_ids} or set(workers) - {
            status.version
        }:
            return f"leftover: {state}"
        if code[status.version] is not Code.GOOD:
            has_worked = any(self._ray.commits[version] for version in self._lineage)
            return f"no fallback: {state}" if has_worked else ""
        if status.state != "running" or status.is_on_trial or not status.workers == len(workers) == self._workers:
            return f"not running: {state}"
        last = self._commands[-1]
        if last.outcome == "returned" and code.get(last.version) is Code.GOOD and last.version != status.version:
            return f"lost command: {last.name} has returned, but {state}"
        if self._last(status.version).outcome == "StageFailed":
            return f"false error: its deployment has raised an error, but {state}"
        return ""

    # Faults

    def _faults(self) -> dict[str, Callable[[], Injected | None]]:
        return {
            "none": lambda: None,
            "dead script": self._kill_script,
            "restarted supervisor": self._restart_supervisor,
            "dead worker": self._kill_worker,
            "no input": self._withhold_input,
            **{fault: partial(self._disturb_network, fault) for fault in NETWORK_FAULTS},
        }

    def _kill_script(self) -> Injected | None:
        command = self._commands[-1]
        if command.outcome:
            return None
        command.process.is_alive = False
        self._end(command, "died")
        return Injected(f"killed the script of {command.name}")

    def _restart_supervisor(self) -> Injected | None:
        running = [supervisor for supervisor in self._ray.supervisors.values() if supervisor.process is not None]
        if not running:
            return None
        supervisor = self._random.choice(running)
        supervisor.restart(self._random.choice((1, 10)))
        return Injected(f"Ray restarts the supervisor of {supervisor.deployment_id}")

    def _kill_worker(self) -> Injected | None:
        """Kills so few workers that a good version must pass its trial."""
        running = [worker for worker in self._ray.workers if worker.process is not None]
        if not running or self._killed_workers == MAX_FAILED_STARTS - 1:
            return None
        self._killed_workers += 1
        worker = self._random.choice(running)
        worker.kill()
        return Injected(f"killed a worker of {worker.deployment_id}")

    def _withhold_input(self) -> Injected | None:
        if not self._coordinator.has_input:
            return None
        self._coordinator.has_input = False
        return Injected("no input", partial(setattr, self._coordinator, "has_input", True))

    def _disturb_network(self, fault: str) -> Injected:
        coordinator = self._coordinator
        coordinator.faults[fault] += 1
        proof = increase(lambda: coordinator.affected[fault], "requests")
        return Injected(fault, partial(coordinator.faults.subtract, [fault]), proof)
