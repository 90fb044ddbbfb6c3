"""Recognizes a labelled deployment that repeats the running one, so that a script can deploy all stages at each run."""

from __future__ import annotations

import logging
from collections.abc import Container
from contextlib import suppress

from rayqueue.common.health.stages import INACTIVE_STATES, PAUSED_STATES, resume_advice
from rayqueue.errors import ConfigError, UnsupportedVersion
from rayqueue.pipelines.stages.control.cluster_client import StageClient
from rayqueue.pipelines.stages.control.stored_spec import Digests
from rayqueue.pipelines.stages.control.supervisor_handle import (
    UNREACHABLE,
    SupervisorHandle,
    SupervisorName,
    find_supervisors,
)
from rayqueue.pipelines.stages.messages import SupervisorState, from_fields
from rayqueue.pipelines.stages.spec import StageSpec

log = logging.getLogger("rayqueue.stage")

# A supervisor that needs longer is not healthy, so the deployment replaces it.
HEALTHY_RESPONSE_S = 5.0


def keep_if_repeated(spec: StageSpec, client: StageClient, owned: Container[SupervisorName]) -> SupervisorName | None:
    """Returns the stage's current deployment if it is healthy and equals a labelled spec, or else None.

    As any deployment does, this one ends the effect of `Stage.scale`, and leaves a paused stage paused.

    Args:
        spec: The result of `freeze`, with its group.
        client: A client of the cluster.
        owned: The stages without a name that this process has deployed. The others end with another process.

    Raises:
        ConfigError: The current deployment is active, and has the same label but other code.
    """
    current_id = client.current_deployment_id(spec.group_id)
    supervisors = {one.name.deployment_id: one for one in find_supervisors(SupervisorName.of(spec).is_same_stage)}
    if (current := supervisors.pop(current_id, None)) is None:
        return None
    try:
        fields = current.call("digests", HEALTHY_RESPONSE_S)
        state = _describe(current).state
    except (*UNREACHABLE, UnsupportedVersion):
        return None
    if fields.get("label") != spec.version or state in (*INACTIVE_STATES, "stopping"):
        return None
    wanted, running = from_fields(Digests, dict(spec.digests)), from_fields(Digests, fields)
    if not wanted.has_same_code(running):
        raise _label_conflict(spec, wanted, running)

    stage = client.find(spec.group_id)
    # The cluster has a user's pause or stop before the supervisor does.
    is_healthy = stage is not None and {state, stage.state} <= {"running", *PAUSED_STATES}
    ends_with_other_process = not spec.name and current.name not in owned
    if stage is None or not is_healthy or ends_with_other_process or wanted.whole != running.whole:
        return None
    if any(map(_may_take_over, supervisors.values())):  # Only a later deployment withdraws one that still waits.
        return None
    if stage.concurrency != (spec.min_workers, spec.max_workers):
        client.scale(spec.group_id, (spec.min_workers, spec.max_workers))
    if stage.state in PAUSED_STATES:
        log.warning("The stage %r stays paused. %s", spec.label, resume_advice(spec.label))
    return current.name


def _describe(supervisor: SupervisorHandle) -> SupervisorState:
    return from_fields(SupervisorState, supervisor.call("describe", HEALTHY_RESPONSE_S))


def _may_take_over(supervisor: SupervisorHandle) -> bool:
    with suppress(*UNREACHABLE, UnsupportedVersion):
        description = _describe(supervisor)
        return not description.has_stored and description.state not in INACTIVE_STATES
    return True  # Ray may still be starting it.


def _label_conflict(spec: StageSpec, wanted: Digests, running: Digests) -> ConfigError:
    changed = [name for name, digest in wanted.modules.items() if running.modules.get(name, digest) != digest]
    difference = f"The module {changed[0]!r}" if changed else "The function, or a variable that it uses,"
    return ConfigError(
        f"The stage {spec.label!r} already runs the version {spec.version!r} with other code. {difference} differs. "
        "Pass another version. If a value changes with each run, as does the order of a list that is made from a set, "
        "sort it, or pass it in fn_args or fn_constructor_args."
    )
