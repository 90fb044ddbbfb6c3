"""Finds the actors of a cluster by their names, and calls them.

A client needs this module to find its cluster through Ray, so it imports no class of the servers. A handle can be stale
and a call can hang, so every call has a timeout, and no safety rule depends on one.
"""

from __future__ import annotations

import re
import time
import warnings
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import ray
import ray.exceptions

from rayqueue.common.protocol.api import RELEASES_WITHOUT_HANDSHAKE
from rayqueue.common.protocol.features import THIS_RELEASE, Release, outdated_cluster_error
from rayqueue.common.ray import private
from rayqueue.common.ray.plain_data import from_plain, to_plain
from rayqueue.common.ray.ray_client import on_cluster
from rayqueue.common.util.commands import DEFAULT_CLUSTER, advised, name_argument
from rayqueue.common.util.error_text import first_line
from rayqueue.errors import (
    BrokerNotAvailable,
    ClusterNotRunning,
    ConfigError,
    RayQueueError,
    RequestTimeout,
    UnsupportedVersion,
)

NAMESPACE = "rayqueue"
CALL_TIMEOUT_S = 10.0
# A new actor whose process has exited this many times counts as unable to start.
MAX_FAILED_STARTS = 3
# The limit for one attempt to get the overview. The active coordinator may hang and be replaced in the meantime.
OVERVIEW_ATTEMPT_S = 2.0
OVERVIEW_RETRY_DELAY_S = 0.05

_CLUSTER_NAME = re.compile(r"[a-zA-Z0-9._-]{1,100}")
_ACTOR_NAME = re.compile(r"[^/]+/(coordinator|broker)-(\d+)(?:/(groups|replica|console)(?:-(\d+))?)?")


class ActorName(NamedTuple):
    """The parts of an actor's name.

    Attributes:
        role: "coordinator", "broker", "replica", "groups" or "console".
        member_id: The id of the coordinator or broker.
        number: The number of a replica actor, or -1.
    """

    role: str
    member_id: int
    number: int

    @classmethod
    def parse(cls, name: str) -> ActorName:
        """Splits a name that `actor_names` returned."""
        match = _ACTOR_NAME.fullmatch(name)
        assert match is not None, name
        return cls(match[3] or match[1], int(match[2]), int(match[4] or -1))


class WaitingStart(NamedTuple):
    """A call of `rayqueue.start` that waits for nodes or restores a backup. See `actors.deployment.waiting_start`.

    Attributes:
        process: The process that has made the call, such as "process 4711 on host head-1".
        data_dir: The data directory of the call, which may start with `~`.
        node_selector: The argument of the call.
        reason: What the call is waiting for, in full sentences.
    """

    process: str
    data_dir: str
    node_selector: dict[str, str] | None
    reason: str


def check_cluster_name(name: str) -> None:
    """Raises `ConfigError` if `name` is not a valid cluster name."""
    if not isinstance(name, str) or not _CLUSTER_NAME.fullmatch(name) or name in (".", ".."):
        hint = " To connect to an address, use bootstrap_servers or --bootstrap-servers." if ":" in str(name) else ""
        raise ConfigError(
            f"Invalid cluster name {name!r}. A name has 1 to 100 letters, digits, dots, underscores or hyphens.{hint}"
        )


def _all_actor_names() -> list[str]:
    actors = ray.util.list_named_actors(all_namespaces=True)
    return sorted(one["name"] for one in actors if one["namespace"] == NAMESPACE and _ACTOR_NAME.fullmatch(one["name"]))


def actor_names(cluster: str) -> list[str]:
    """Returns the names of a cluster's actors."""
    return [name for name in _all_actor_names() if name.startswith(cluster + "/")]


def cluster_names() -> list[str]:
    """Returns the names of the clusters that have at least one actor."""
    return sorted({name.partition("/")[0] for name in _all_actor_names()})


def _cluster_actors(cluster: str) -> list[private.ActorEntry]:
    """Returns Ray's entries for the current and the former actors of a cluster."""
    prefix = cluster + "/"
    return [
        actor for actor in private.actor_table() if actor.name.startswith(prefix) and _ACTOR_NAME.fullmatch(actor.name)
    ]


def pending_actor_names(cluster: str) -> set[str]:
    """Returns the names of a cluster's actors whose first process has not started yet."""
    return {
        actor.name for actor in _cluster_actors(cluster) if actor.state in ("DEPENDENCIES_UNREADY", "PENDING_CREATION")
    }


def actor_pids(cluster: str) -> set[tuple[str, int]]:
    """Returns the node id and the pid of each of a cluster's actors, including those that do not respond."""
    return {(actor.node_id, actor.pid) for actor in _cluster_actors(cluster) if actor.pid and actor.state != "DEAD"}


def actor_ids(cluster: str) -> set[str]:
    """Returns Ray's ids of the current and the former actors of a cluster."""
    return {actor.actor_id for actor in _cluster_actors(cluster)}


def started_actor_names(cluster: str, earlier: Container[str]) -> list[str]:
    """Returns the names of the actors that have a process, except those whose ids are in `earlier`."""
    return [
        actor.name for actor in _cluster_actors(cluster) if actor.actor_id not in earlier and actor.state == "ALIVE"
    ]


def start_failures(cluster: str, earlier: Container[str]) -> dict[str, str]:
    """Returns the reason for each actor that Ray cannot start, by name, except those whose ids are in `earlier`."""
    failures = {}
    for actor in _cluster_actors(cluster):
        if actor.actor_id in earlier:
            continue
        if actor.start_error:
            failures[actor.name] = actor.start_error
        elif actor.restarts >= MAX_FAILED_STARTS:
            failures[actor.name] = "Its process keeps exiting. See its file in logs/ in the data directory."
    return failures


def find(name: str) -> Any | None:
    """Returns the handle of an actor, or None if there is no actor with this name. The actor may be restarting."""
    for _ in range(2):
        try:
            handle = ray.get_actor(name, NAMESPACE)
        except ValueError:
            return None
        if not private.is_dead(handle):
            return handle
        # The handle came from this process's cache. Killing the dead actor again removes it from there.
        kill(handle)
    return None


def find_each(names: Iterable[str]) -> dict[str, Any]:
    """Returns the handles of the named actors that exist, by name."""
    return {name: handle for name in names if (handle := find(name)) is not None}


def find_all(cluster: str, role: str) -> dict[str, Any]:
    """Returns the handles of a cluster's actors with one role, by name."""
    return find_each(name for name in actor_names(cluster) if ActorName.parse(name).role == role)


def waiting_start_name(cluster: str) -> str:
    """Returns the name of the actor that holds a cluster's `WaitingStart`."""
    return f"{cluster}/start"


@on_cluster
def find_waiting_start(cluster: str, timeout_s: float = CALL_TIMEOUT_S) -> WaitingStart | None:
    """Returns the start that is waiting to start a cluster, or None if there is none.

    Raises:
        RequestTimeout: There is such a start, but its actor did not respond in time.
    """
    if (handle := find(waiting_start_name(cluster))) is None:
        return None
    try:
        return WaitingStart(*result(handle.read.remote(), "that describes a waiting start", timeout_s))
    except BrokerNotAvailable:  # The start has ended since the lookup.
        return None


def invoke(handle: Any, method: str, *args: Any) -> Any:
    """Starts a call of an actor's method, and returns the reference to the response for `open_response`.

    Raises:
        UnsupportedVersion: The actor's release is so old that a caller cannot name its own.
    """
    if not hasattr(handle, "call"):
        raise outdated_cluster_error(RELEASES_WITHOUT_HANDSHAKE)
    return handle.call.remote(to_plain(THIS_RELEASE), method, to_plain(args))


def open_response(response: Any) -> Any:
    """Returns the plain result in an actor's response. Raises `UnsupportedVersion` if either release is too old."""
    if isinstance(response, str):
        raise UnsupportedVersion(response)
    release, plain_result = from_plain(response, tuple[Release, Any])
    if release.is_outdated:
        raise outdated_cluster_error(release.version)
    return plain_result


def result(reference: Any, method: str, timeout_s: float) -> Any:
    """Waits for the result of an actor call or a task. Raises the same errors as `call`."""
    with _translating_errors(method):
        return ray.get(reference, timeout=timeout_s)


@contextmanager
def _translating_errors(method: str) -> Iterator[None]:
    try:
        yield
    except ray.exceptions.RayTaskError as error:
        if isinstance(error.cause, RayQueueError):
            raise type(error.cause)(str(error.cause)) from error
        raise RayQueueError(f"The actor call {method} failed: {error.cause!r}") from error
    except ray.exceptions.GetTimeoutError:
        raise RequestTimeout(f"The actor call {method} timed out.") from None
    except ray.exceptions.RayError as error:
        raise BrokerNotAvailable(f"Cannot reach an actor: {first_line(error)}") from error


def first_overview(coordinators: list[Any], timeout_s: float) -> Any:
    """Calls all coordinators concurrently, and returns the plain `ClusterOverview` of the first active one.

    Raises:
        BrokerNotAvailable: No active coordinator responded in time.
        UnsupportedVersion: A coordinator runs a release that is too old.
    """
    pending = [invoke(handle, "overview") for handle in coordinators]
    deadline = time.monotonic() + timeout_s
    reason = f"No coordinator responded within {timeout_s:g} s."
    while pending:
        done, pending = ray.wait(pending, num_returns=1, timeout=max(0.0, deadline - time.monotonic()))
        if not done:
            break
        try:
            # In an async actor, `ray.get` prints a warning, even on another thread than that of the event loop.
            with _translating_errors("overview"):
                response = done[0].future().result()
        except RayQueueError as error:
            reason = str(error)
            continue
        if not isinstance(found := open_response(response), str):
            return found
        reason = found
    raise BrokerNotAvailable(reason)


@on_cluster
def overview(name: str, timeout_s: float = CALL_TIMEOUT_S) -> Any:
    """Returns the active coordinator's `ClusterOverview` as plain data, waiting for an election if necessary.

    Raises:
        ClusterNotRunning: The cluster has no coordinator.
        BrokerNotAvailable: No active coordinator responded in time.
        UnsupportedVersion: The cluster runs a release that is too old.
    """
    deadline = time.monotonic() + timeout_s
    while coordinators := find_all(name, "coordinator"):
        try:
            attempt_s = min(OVERVIEW_ATTEMPT_S, max(0.1, deadline - time.monotonic()))
            return first_overview(list(coordinators.values()), attempt_s)
        except BrokerNotAvailable:
            if time.monotonic() >= deadline:
                raise
        time.sleep(OVERVIEW_RETRY_DELAY_S)
    raise ClusterNotRunning(_explain_absence(name, max(0.1, deadline - time.monotonic())))


def _explain_absence(name: str, timeout_s: float) -> str:
    """Returns the message for a cluster without coordinators. It advises a start only if no other one is waiting."""
    try:
        waiting = find_waiting_start(name, timeout_s)
    except RequestTimeout:
        return f"The rayqueue cluster {name!r} is starting. Try again later."
    if waiting is not None:
        return (
            f"The rayqueue cluster {name!r} is not running yet, but {waiting.process} is starting it in "
            f"{waiting.data_dir}. {waiting.reason}"
        )
    others = ", ".join(map(repr, cluster_names()))
    argument = "" if name == DEFAULT_CLUSTER else repr(name)
    return (
        f"The rayqueue cluster {name!r} is not running in this Ray cluster. "
        + (f"The running clusters are {others}. Select one with cluster= or --name. " if others else "")
        + f"To start it, call rayqueue.start({argument}) or run {advised('start', name=name_argument(name))}. "
        "To restore existing data, use the same data directory as before."
    )


def is_restarted() -> bool:
    """Returns whether Ray has restarted the actor of this process."""
    with warnings.catch_warnings():  # Ray's property uses one that Ray has deprecated, and warns the user about that.
        warnings.simplefilter("ignore", DeprecationWarning)
        return bool(ray.get_runtime_context().was_current_actor_reconstructed)


def kill(handle: Any, restart: bool = False) -> None:
    """Kills an actor's process without waiting for it. Unless Ray restarts it, its name is free immediately."""
    ray.kill(handle, no_restart=not restart)
