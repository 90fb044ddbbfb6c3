"""A model of Ray, whose actors are real supervisors and models of workers."""

from __future__ import annotations

import asyncio
import enum
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, patch

import ray

from rayqueue.client.admin import stages
from rayqueue.common.ray import private
from rayqueue.pipelines.stages import deployment
from rayqueue.pipelines.stages.control import cluster_client, cluster_view, pool, resources, stored_spec, supervisor
from rayqueue.pipelines.stages.control.first_offsets import FirstOffsets
from rayqueue.pipelines.stages.control.supervisor import Supervisor
from rayqueue.pipelines.stages.control.supervisor_handle import NAMESPACE
from rayqueue.pipelines.stages.messages import Fields, Message, dispatch, fields_of
from rayqueue.pipelines.stages.worker.threads import WorkerReport
from tests.pipelines.stages.simulation.control.coordinator import Client, Coordinator
from tests.pipelines.stages.simulation.control.processes import Process, Response, sleep
from tests.simulation.framework import Scheduler, Trace


class Code(enum.Enum):
    GOOD = "good"
    BROKEN_CONSTRUCTOR = "broken constructor"
    BROKEN_CALL = "broken call"  # The worker fails the deployment at its first record.
    CRASHING_CALL = "crashing call"


class Ray:
    """Runs the actors. Each worker needs one GPU.

    Attributes:
        code: How each deployment behaves, by its id.
        commits: The number of commits of each deployment.
        predecessors: The running deployment that each call of `deploy` has found, or "".
        supervisors: The supervisors that have not been killed, by name.
        workers: The workers that have not ended, including those that wait for a GPU.
    """

    def __init__(self, scheduler: Scheduler, random: Random, trace: Trace, coordinator: Coordinator, gpus: int) -> None:
        self.scheduler = scheduler
        self.random = random
        self.trace = trace
        self.coordinator = coordinator
        self.free_gpus = gpus
        self.code: dict[str, Code] = {}
        self.commits: Counter[str] = Counter()
        self.predecessors: dict[str, str] = {}
        self.supervisors: dict[str, SupervisorActor] = {}
        self.workers: list[WorkerActor] = []
        self._processes: list[Process] = []

    def create_process(self, actor: Actor | None = None) -> Process:
        process = ActorProcess(self.scheduler, actor)
        self._processes.append(process)
        return process

    def current_name(self) -> str:
        """Returns the deployment whose event loop is running, for the trace."""
        loop: Any = asyncio._get_running_loop()
        return "user" if loop is None else loop.actor.deployment_id

    def after(self, max_delay_s: float, action: Callable[..., None], *args: Any) -> None:
        self.scheduler.after(int(self.random.uniform(0.1, 1) * max_delay_s * 1e6), action, *args)

    def schedule_workers(self) -> None:
        for worker in self.workers:
            if self.free_gpus and not worker.has_gpu:
                self.free_gpus -= 1
                worker.has_gpu = True
                self.after(2, worker.start)

    def _create(self, options: dict[str, Any], start: Message) -> Actor:
        if "name" in options:
            return SupervisorActor(self, options["name"], start)
        return WorkerActor(self, start["arguments"])

    def _get_actor(self, name: str, _: str) -> SupervisorActor:
        if name not in self.supervisors:
            raise ValueError(name)
        return self.supervisors[name]

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Replaces Ray, the clock and the connections, and omits the steps that concern topics and pickles."""

        def now_s() -> float:
            return self.scheduler.now_us / 1e6

        def with_options(**options: Any) -> Any:
            return SimpleNamespace(remote=partial(self._create, options))

        def context() -> Any:
            actor = asyncio.get_running_loop().actor
            return SimpleNamespace(current_actor=actor, was_current_actor_reconstructed=actor.restarts > 0)

        def skip(*_: object) -> None:
            pass

        clock = SimpleNamespace(monotonic=now_s, sleep=sleep)
        client = Client(self.coordinator)
        worker_view = pool._Worker
        replacements: dict[Any, dict[str, Any]] = {
            ray: {
                "remote": lambda _: SimpleNamespace(options=with_options),
                "kill": lambda actor: actor.kill(),
                "get_actor": self._get_actor,
                "get_runtime_context": context,
            },
            ray.util: {
                "list_named_actors": lambda **_: [{"name": name, "namespace": NAMESPACE} for name in self.supervisors]
            },
            private: {
                "has_process": lambda actor: actor.process is not None,
                "actor_id_of": lambda _: "",
                "starting_node_id": lambda _: "",
                "log_directory": skip,
            },
            resources: {
                "fits_a_node": lambda _: True,
                "in_use": lambda _: [] if self.free_gpus else ["GPU"],
                "supervisor_placement": dict,
            },
            stored_spec: {
                "freeze": lambda spec: replace(spec, code_version=spec.version),
                "make_portable": lambda spec: (spec, 0),
                "as_argument": lambda spec, _: fields_of(spec),
                "forget": skip,
            },
            stages: {"describe_group": Coordinator.describe_group},
            cluster_client: {"is_ray_initialized": lambda: True},
            cluster_view: {"time": clock, "StageClient": lambda _: client},
            supervisor: {"time": clock, "find_first_offsets": lambda _: FirstOffsets({})},
            pool: {
                "time": clock,
                "wall_ms": lambda: int(now_s() * 1000),
                "_Worker": lambda *args: worker_view(*args, requested_s=now_s(), starting_since_s=now_s()),
            },
            deployment: {
                "time": clock,
                "StageClient": lambda _: client,
                "connect": partial(lambda metadata, _: nullcontext((metadata, {})), MagicMock()),
                "ray_session": SimpleNamespace(attach_for_stage=skip),
                "_with_source": lambda spec, *_: spec,
                **dict.fromkeys(["_check_targets", "check_restored_start", "keep_if_repeated"], skip),
                **dict.fromkeys(["_warn_of_deleted_input", "_warn_without_hold"], skip),
            },
        }
        with ExitStack() as stack:
            for module, attributes in replacements.items():
                stack.enter_context(patch.multiple(module, **attributes))
            try:
                yield
            finally:
                for process in self._processes:
                    process.close()


class ActorProcess(Process):
    def __init__(self, scheduler: Scheduler, actor: Actor | None) -> None:
        super().__init__(scheduler)
        self.actor = actor


class Actor:
    """Queues messages until it has a process. The messages of a process that dies go to the next one, if any."""

    def __init__(self, cluster: Ray, deployment_id: str) -> None:
        self.deployment_id = deployment_id
        self.handle = self
        self.process: Process | None = None
        self.is_dead = False
        self._ray = cluster
        self._handlers: dict[str, Any] = {}
        self._calls: dict[Response, Message] = {}

    def remote(self, message: Message) -> Response:
        response = Response()
        self._ray.after(0.003, self._receive, response, message)
        return response

    def _receive(self, response: Response, message: Message) -> None:
        if self.is_dead:
            response.set(ray.exceptions.RayActorError())
            return
        self._calls[response] = message
        if self.process is not None:
            self.process.create_task(self._respond(response, message)).add_done_callback(asyncio.Task.result)

    async def _respond(self, response: Response, message: Message) -> None:
        result = await dispatch(message, self._handlers)
        del self._calls[response]
        self._ray.after(0.003, response.set, result)

    def start(self) -> None:
        if not self.is_dead:
            self.process = self._ray.create_process(self)
            self.process.call_soon(self._construct)
            for response, message in list(self._calls.items()):
                self._receive(response, message)

    def _construct(self) -> None:
        raise NotImplementedError

    def kill(self) -> None:
        if not self.is_dead:
            self.is_dead = True
            self._end_process()
            for response in self._calls:
                self._ray.after(0.1, response.set, ray.exceptions.RayActorError())

    def _end_process(self) -> None:
        if self.process is not None:
            self.process.is_alive = False
            self.process = None


class SupervisorActor(Actor):
    def __init__(self, cluster: Ray, name: str, start: Message) -> None:
        super().__init__(cluster, start["arguments"]["spec"]["deployment_id"])
        self.restarts = 0
        self._name = name
        self._start = start
        cluster.supervisors[name] = self
        cluster.predecessors[self.deployment_id] = start["arguments"]["predecessor_id"]
        cluster.after(2, self.start)

    def _construct(self) -> None:
        self._handlers = dispatch(self._start, {"start": partial(Supervisor, object)}).handlers

    def restart(self, max_delay_s: float) -> None:
        self.restarts += 1
        self._end_process()
        self._ray.after(max_delay_s, self.start)

    def kill(self) -> None:
        if self._ray.supervisors.pop(self._name, None):
            self._ray.trace.add(self.deployment_id, "The supervisor ends.")
        super().kill()

    def _end_process(self) -> None:
        super()._end_process()
        for worker in self._ray.workers:
            if worker.owner is self:
                self._ray.after(0.1, worker.kill)


class WorkerActor(Actor):
    """Follows the contract of `WorkerService`. The other simulation of stages covers what happens inside it."""

    def __init__(self, cluster: Ray, arguments: Fields) -> None:
        super().__init__(cluster, arguments["spec"]["deployment_id"])
        self.owner = arguments["supervisor"]
        self.has_gpu = False
        self._report = WorkerReport()
        self._is_active = False
        self._is_stopping = False
        cluster.workers.append(self)
        cluster.schedule_workers()

    def _construct(self) -> None:
        self._handlers = {"run": self._run, "poll": self._poll, "stop": self._stop}

    async def _poll(self, is_active: bool, **_: object) -> Fields:
        self._is_active |= is_active
        return fields_of(self._report)

    async def _stop(self) -> None:
        self._is_stopping = True

    async def _run(self, is_active: bool, **_: object) -> Fields:
        self._is_active |= is_active
        failure = await self._work(self._ray.code[self.deployment_id])
        self._leave()
        return {"report": fields_of(self._report), "failure": failure, "is_fenced": False}

    async def _work(self, code: Code) -> str:
        """Returns the error with which the worker ends, or ""."""
        random = self._ray.random
        await asyncio.sleep(random.uniform(0, random.choice((0.5, 8))))
        if code is Code.BROKEN_CONSTRUCTOR:
            return "The constructor has failed."
        self._report = WorkerReport(is_constructed=True)
        while not self._is_active and not self._is_stopping:
            await asyncio.sleep(0.2)
        if not self._is_stopping:
            self._join()
            self._report = replace(self._report, is_ready=True)
        while not self._is_stopping:
            duration_s = random.uniform(0.1, 2)
            await asyncio.sleep(duration_s)
            self._report = replace(self._report, ready_s=self._report.ready_s + duration_s)
            if not self._ray.coordinator.has_input:
                continue
            if code is not Code.GOOD:
                if code is Code.CRASHING_CALL:
                    self.kill()
                    await asyncio.sleep(0)
                return "No call has succeeded."
            calls = self._report.successes + 1
            self._report = replace(self._report, successes=calls, successful_calls=calls)
            await asyncio.sleep(0.1)
            self._report = replace(self._report, has_committed_call=True)
            self._ray.commits[self.deployment_id] += 1
        return ""

    def _join(self) -> None:
        members = self._ray.coordinator.members
        others = [each.deployment_id for each in members if each.owner is not self.owner and each.owner.process]
        # A supervisor that cannot read the entry keeps its workers, which the new ones fence.
        assert not others or self._ray.coordinator.affected.total(), (
            f"two versions: {self.deployment_id} joins the group of {others}"
        )
        members.append(self)

    def _leave(self) -> None:
        if self in self._ray.coordinator.members:
            self._ray.coordinator.members.remove(self)

    def _end_process(self) -> None:
        super()._end_process()
        self._leave()
        self._ray.workers.remove(self)
        self._ray.free_gpus += self.has_gpu
        self._ray.schedule_workers()
