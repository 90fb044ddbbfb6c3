"""The messages that the actors of a stage receive, and their responses.

A named stage outlives an upgrade, so the sender and the receiver of a message can run different releases. Ray also
restarts a supervisor with the installed code and its original argument. A message is therefore a dict with a version
and a kind, and it contains no class of rayqueue. A dataclass travels as a dict of its fields, so it can move, and it
can gain a field with a default. Any other change of a message needs a new version.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.errors import UnsupportedVersion
from rayqueue.pipelines.stages.spec import StageSpec

VERSION = 1

Message = dict[str, Any]
Fields = dict[str, Any]


def message(kind: str, **arguments: Any) -> Message:
    """Returns a message of the current version."""
    return {"version": VERSION, "kind": kind, "arguments": arguments}


def dispatch[T](received: Message, handlers: Mapping[str, Callable[..., T]]) -> T:
    """Calls the handler for the kind of a message, and returns its result.

    Raises:
        UnsupportedVersion: This release does not know the version or the kind of the message.
    """
    if received["version"] != VERSION or received["kind"] not in handlers:
        raise _unsupported(f"a message of version {received['version']}")
    return handlers[received["kind"]](**received["arguments"])


def fields_of(value: Any) -> Fields:
    """Returns the fields of a dataclass, without copying their values."""
    return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}


def from_fields[T](kind: type[T], fields: Fields) -> T:
    """Reverses `fields_of`, and ignores the fields that a later release has added."""
    known = _field_names(kind)
    return kind(**{name: value for name, value in fields.items() if name in known})


def spec_from_fields(fields: Fields) -> StageSpec:
    """Reverses `fields_of` for a spec. Raises `UnsupportedVersion` for an unknown field, which can change results."""
    if unknown := sorted(fields.keys() - _field_names(StageSpec)):
        raise _unsupported(f"the option {unknown[0]}")
    return StageSpec(**fields)


def _field_names(kind: Any) -> set[str]:
    return {field.name for field in dataclasses.fields(kind)}


def _unsupported(subject: str) -> UnsupportedVersion:
    return UnsupportedVersion(
        f"An actor of the stage runs rayqueue {THIS_RELEASE.version}, which does not support {subject}. Install the "
        "same release on all nodes, and deploy the stage again."
    )


class Phase(enum.StrEnum):
    """How far a supervisor has come with its deployment. It passes through the phases in a cycle."""

    # The group's entry belongs to another deployment. One worker constructs the class, and does not join the group.
    CANDIDATE = "candidate"
    # The supervisor has sent its deployment to the group coordinator, and has no response yet.
    STORING = "storing"
    # The deployment has been stored. The workers of the earlier ones finish their batches.
    REPLACING = "replacing"
    # The workers may join the group. The supervisor stays in this phase when it stops or fails.
    ACTIVE = "active"
    # Another deployment has replaced this one, which has no workers. It becomes a candidate again to return.
    STANDBY = "standby"


@dataclass(frozen=True)
class SupervisorState:
    """The response to the messages `describe` and `await_deployment`.

    Attributes:
        phase: The value of a `Phase`.
        state: The state of the stage according to this supervisor.
        reason: Why it is in that state, or "".
        connection: The settings with which a client reaches the cluster.
        is_deployed: Whether the phase is `ACTIVE` and a worker has constructed the class.
        is_blocked: Whether the deployment has been waiting for resources or a service for too long to wait for it.
        failure: The error that has ended the deployment before it was deployed or during its trial, or "".
        awaits_result: Whether the deployment is on trial, and records wait for it. Only `await_deployment` sets it.
    """

    phase: str
    state: str
    reason: str
    connection: dict[str, Any]
    is_deployed: bool
    is_blocked: bool
    failure: str
    awaits_result: bool = False

    @property
    def has_stored(self) -> bool:
        """Whether the deployment is, or has been, the one in the group's entry."""
        return self.phase in (Phase.REPLACING, Phase.ACTIVE, Phase.STANDBY)


@dataclass(frozen=True)
class StatusResponse:
    """The response to the messages `status` and `stop`.

    Attributes:
        status: The fields of a `StageStatus`.
        is_current: Whether the supervisor has stored its deployment, and knows of no later one.
        is_replaced: Whether a later deployment has replaced it, and it stays as the way back.
        failed_successor: The id of a later deployment that has failed before or during its trial, or "".
        successor_failure: The error of that deployment.
    """

    status: Fields
    is_current: bool
    is_replaced: bool = False
    failed_successor: str = ""
    successor_failure: str = ""


class PreemptionResponse(enum.StrEnum):
    """The response to the message `update_successor`. It is sent as its value."""

    # The supervisor has stopped no worker, because none was requested, or because its workers lack those resources.
    REFUSED = "refused"
    # A worker finishes its batch.
    PENDING = "pending"
    # The worker has ended.
    GRANTED = "granted"
