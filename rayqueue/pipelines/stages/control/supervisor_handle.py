"""Finds the supervisors of stages in Ray, and sends messages to them.

Each deployment has its own supervisor, so that the old one keeps running while the new one starts. The actor's name
identifies the deployment, so even a supervisor that does not respond can be attributed to its stage.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import ray

from rayqueue.common.ray import environments, private
from rayqueue.common.ray.ray_client import on_cluster
from rayqueue.common.util.error_text import last_line
from rayqueue.errors import RayQueueError, RequestTimeout, StageFailed, StageNotFound, UnsupportedVersion
from rayqueue.pipelines.stages.control import stored_spec
from rayqueue.pipelines.stages.messages import StatusResponse, SupervisorState, from_fields, message
from rayqueue.pipelines.stages.spec import StageSpec

NAMESPACE = "rayqueue-stages"
# A supervisor that does not respond within this time is killed when its stage is stopped or replaced.
RESPONSE_TIMEOUT_S = 30.0
# A call raises these errors if the supervisor has ended, cannot start or does not respond.
UNREACHABLE = (StageNotFound, StageFailed, RequestTimeout)


class SupervisorName(NamedTuple):
    """Identifies a deployment. The name of its supervisor in Ray is a JSON array of the fields."""

    name: str
    group_id: str
    cluster_id: str
    deployment_id: str

    @staticmethod
    def of(spec: StageSpec) -> SupervisorName:
        return SupervisorName(spec.name, spec.group_id, spec.cluster_id, spec.deployment_id)

    @staticmethod
    def parse(actor_name: str) -> SupervisorName | None:
        """Reverses `actor_name`. Returns None for any other name, because any program can use the namespace."""
        try:
            fields = json.loads(actor_name)
        except ValueError:
            return None
        if not isinstance(fields, list) or len(fields) != len(SupervisorName._fields):
            return None
        return SupervisorName(*fields)

    @property
    def actor_name(self) -> str:
        return json.dumps(self)

    def is_same_stage(self, other: SupervisorName) -> bool:
        """Returns whether two deployments store their progress in the same group."""
        return self.group_id == other.group_id and self.cluster_id == other.cluster_id


def actor_names() -> list[str]:
    """Returns the names of all actors in the namespace of the supervisors."""
    actors: Any = ray.util.list_named_actors(all_namespaces=True)
    return [actor["name"] for actor in actors if actor["namespace"] == NAMESPACE]


def find_supervisors(is_wanted: Callable[[SupervisorName], bool]) -> list[SupervisorHandle]:
    """Returns the supervisors whose names meet a condition."""
    found = []
    for actor_name in actor_names():
        name = SupervisorName.parse(actor_name)
        if name is not None and is_wanted(name) and (supervisor := SupervisorHandle.find(name)) is not None:
            found.append(supervisor)
    return found


def find_others(own: SupervisorName) -> list[SupervisorHandle]:
    """Returns the supervisors of the other deployments of a stage."""
    return find_supervisors(lambda name: name.is_same_stage(own) and name != own)


def supersede_candidates(own: SupervisorName, stored_id: str, timeout_s: float) -> None:
    """Keeps the earlier deployments that still wait for their workers from replacing this one later.

    `stored_id` is the deployment in the stage's entry, which keeps running.
    """
    for supervisor in find_others(own):
        if supervisor.name.deployment_id != stored_id:
            with suppress(*UNREACHABLE, UnsupportedVersion):  # The new supervisor kills one that does not respond.
                supervisor.call("supersede", timeout_s, deployment_id=own.deployment_id)


class SupervisorHandle:
    """Calls a supervisor, which can run another release. The calls raise the errors in `UNREACHABLE`."""

    def __init__(self, name: SupervisorName, actor: Any) -> None:
        self.name = name
        self._actor = actor

    @staticmethod
    def find(name: SupervisorName) -> SupervisorHandle | None:
        try:
            return SupervisorHandle(name, ray.get_actor(name.actor_name, NAMESPACE))
        except ValueError:
            return None

    def describe(self) -> SupervisorState:
        return from_fields(SupervisorState, self.call("describe"))

    def status(self) -> StatusResponse:
        return from_fields(StatusResponse, self.call("status"))

    def stop(self, timeout_s: float) -> StatusResponse | None:
        """Lets the workers commit, and ends the supervisor. Returns None if it had ended or did not respond."""
        response = None
        with suppress(*UNREACHABLE):
            fields = self.call("stop", timeout_s + RESPONSE_TIMEOUT_S, timeout_s=timeout_s)
            response = from_fields(StatusResponse, fields)
        self.kill()
        return response

    def check_environment(self, runtime_env: environments.RuntimeEnv | None) -> None:
        """Ends the supervisor and raises `StageFailed` if it waits for a process that its node cannot start."""
        if node_id := _starting_node_id(self.name):
            try:
                environments.check_node(node_id, runtime_env)
            except RayQueueError as error:
                if _starting_node_id(self.name):  # Otherwise it has started during the check.
                    self.kill()
                    raise StageFailed(f"Failed to start the supervisor of the stage. {error}") from error

    def kill(self) -> None:
        """Ends the supervisor and its workers immediately."""
        ray.kill(self._actor)
        stored_spec.forget(self.name.deployment_id)

    def call(self, kind: str, response_timeout_s: float = RESPONSE_TIMEOUT_S, /, **arguments: Any) -> Any:
        """Sends a message, and returns the response."""
        # If this release cannot load the actor's class, Ray gives the handle methods that take only keywords.
        return _result(self._actor.handle.remote(message=message(kind, **arguments)), response_timeout_s)


@on_cluster
def _starting_node_id(name: SupervisorName) -> str:
    try:
        return private.starting_node_id(ray.get_actor(name.actor_name, NAMESPACE))
    except ValueError:  # The supervisor has ended.
        return ""


def _result(reference: Any, timeout_s: float) -> Any:
    try:
        # In an async actor, `ray.get` prints a warning, even on another thread than that of the event loop.
        return reference.future().result(timeout_s)
    except ray.exceptions.RayTaskError as error:
        if isinstance(error.cause, RayQueueError):
            raise type(error.cause)(str(error.cause)) from error
        raise StageFailed(f"The supervisor of the stage has failed: {last_line(error)}\n{error}") from error
    except TimeoutError:
        raise RequestTimeout(f"The supervisor of the stage did not respond within {timeout_s:g} s.") from None
    except ray.exceptions.RuntimeEnvSetupError as error:
        raise StageFailed(f"Failed to install the runtime_env of the stage: {last_line(error)}\n{error}") from None
    except ray.exceptions.RayActorError as error:
        if error.actor_init_failed:
            raise StageFailed(f"Failed to start the stage: {last_line(error)}\n{error}") from error
        raise StageNotFound("The stage has been stopped, or the process that started it has exited.") from error
