"""Every use of Ray's private API. Any release of Ray can change or remove these functions.

Each function imports what it needs when it is called. If that is missing, the function logs once what no longer works,
and returns a safe default. Its decorator also declares the names that it needs, so that a start and `rayqueue doctor`
can report a loss before it matters. `make lint` rejects Ray's private modules everywhere else.
"""

from __future__ import annotations

import functools
import logging
import os
import pkgutil
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import ray

from rayqueue.common.text.excerpts import excerpt
from rayqueue.common.util import private_pickling

log = logging.getLogger("rayqueue.cluster")


# The errors that a missing module, attribute, key or parameter causes.
_API_CHANGES = (ImportError, AttributeError, KeyError, TypeError)

ADVICE = "Upgrade rayqueue, or use an earlier version of Ray."
# These libraries take seconds to import, and Serve is an extra.
LIBRARIES = ("ray.data", "ray.serve")

# The private names that each function needs, and the consequence if one of them is missing.
_requirements: list[tuple[Sequence[str], str]] = [
    (
        [f"ray.cloudpickle.cloudpickle:{name}" for name in private_pickling.PRIVATE_NAMES],
        "A queue cannot write or read an item whose class is defined in a script.",
    )
]
# The functions whose failure this process has logged.
_reported: set[str] = set()


def _if_missing[**P, T](default: Any, consequence: str, *names: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Makes a function return `default` if Ray lacks the private API that it uses.

    Args:
        default: The result in that case.
        consequence: The guarantee that the user then loses, as a sentence.
        names: The private names that the function uses, in the form `module:attribute` or `module:Class.attribute`.
    """
    _requirements.append((names, consequence))

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @functools.wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
            try:
                return function(*args, **kwargs)
            except _API_CHANGES as error:
                if function.__name__ not in _reported:
                    _reported.add(function.__name__)
                    log.warning(
                        "Ray %s lacks a private API that rayqueue uses (%s: %s). %s %s",
                        ray.__version__,
                        type(error).__name__,
                        error,
                        consequence,
                        ADVICE,
                    )
                return default

        return wrapper

    return decorate


def lost_guarantees() -> Iterator[str]:
    """Yields a description of each guarantee that is lost because the installed Ray lacks a private name.

    The check omits the `LIBRARIES` that this process has not imported. It calls nothing, so a function whose arguments
    or result have changed is reported only when it is used.
    """
    skipped = tuple(library for library in LIBRARIES if library not in sys.modules)
    for names, consequence in _requirements:
        if missing := [name for name in names if not name.startswith(skipped) and not _exists(name)]:
            yield f"Ray {ray.__version__} lacks {', '.join(missing)}. {consequence}"


def _exists(name: str) -> bool:
    module, _, path = name.partition(":")
    owner_path, _, attribute = path.rpartition(".")
    try:
        owner = pkgutil.resolve_name(f"{module}:{owner_path}")
        # A class does not have the attributes of its instances, but the code of its constructor names them.
        return hasattr(owner, attribute) or attribute in owner.__init__.__code__.co_names
    except _API_CHANGES:
        return False


# Actors, nodes and jobs


class ActorEntry(NamedTuple):
    """An actor in Ray's table, which also contains the dead actors.

    Attributes:
        state: Ray's name of the state, such as "PENDING_CREATION", "ALIVE" or "DEAD".
        pid: The id of its process, or 0 if it has never had one.
        start_error: The error of its constructor or of its runtime environment, or "".
    """

    actor_id: str
    name: str
    state: str
    node_id: str
    pid: int
    restarts: int
    start_error: str


@_if_missing(
    (),
    "A shutdown does not wait until the processes have exited, the status does not show which actors are pending, and "
    "an upgrade reports an actor that cannot start only after its timeout.",
    "ray._private.state:actors",
)
def actor_table() -> tuple[ActorEntry, ...]:
    """Returns the actors of all jobs."""
    from ray._private.state import actors

    entries = []
    for actor_id, actor in actors().items():
        entry = ActorEntry(
            actor_id=actor_id,
            name=actor["Name"],
            state=actor["State"],
            node_id=actor["Address"]["NodeID"],
            pid=actor["Pid"],
            restarts=int(actor["NumRestarts"]),
            start_error=_start_error(actor["DeathCause"]),
        )
        entries.append(entry)
    return tuple(entries)


def _start_error(cause: Any) -> str:
    if cause.HasField("creation_task_failure_context"):
        traceback = cause.creation_task_failure_context.formatted_exception_string
        return excerpt(traceback.strip().rpartition("\n")[2])
    if cause.HasField("runtime_env_failed_context"):
        return excerpt(cause.runtime_env_failed_context.error_message)
    return ""


@_if_missing(
    (),
    "The status does not report the servers that Ray has restarted.",
    "ray._private.state:state._connect_and_get_accessor",
    "ray._raylet:GlobalStateAccessor.get_actor_info",
    "ray._raylet:GlobalStateAccessor.get_worker_info",
    "ray.core.generated.common_pb2:WorkerExitType",
    "ray.core.generated.gcs_pb2:ActorTableData",
    "ray.core.generated.gcs_pb2:WorkerTableData",
    "ray.actor:ActorHandle._ray_actor_id",
)
def former_processes(handle: Any) -> Sequence[tuple[int, str, str]]:
    """Returns the time in milliseconds, the type and the message of each exit of an actor. Ray keeps the last ten."""
    from ray._private.state import state
    from ray.core.generated.common_pb2 import WorkerExitType  # type: ignore[attr-defined]
    from ray.core.generated.gcs_pb2 import ActorTableData, WorkerTableData  # type: ignore[attr-defined]

    tables = state._connect_and_get_accessor()
    actor = ActorTableData.FromString(tables.get_actor_info(handle._ray_actor_id) or b"")
    exits = []
    for incarnation in actor.previous_incarnations:
        worker = WorkerTableData.FromString(tables.get_worker_info(ray.WorkerID(incarnation.worker_id)) or b"")
        if worker.end_time_ms:
            exits.append((worker.end_time_ms, WorkerExitType.Name(worker.exit_type), worker.exit_detail))
    return exits


@_if_missing(
    False,
    "The first call to an actor that has been replaced can fail.",
    "ray._private.state:actors",
    "ray.actor:ActorHandle._ray_actor_id",
)
def is_dead(handle: Any) -> bool:
    """Returns whether the actor of a handle has died and will not be restarted."""
    from ray._private.state import actors

    return actors(handle._ray_actor_id.hex()).get("State") == "DEAD"


@_if_missing(
    "",
    "A worker of a stage loses its partitions during a long call that holds the GIL.",
    "ray.actor:ActorHandle._ray_actor_id",
)
def actor_id_of(handle: Any) -> str:
    """Returns the id of a handle's actor, in the form of `job_and_actor_ids`."""
    return handle._ray_actor_id.hex()


@_if_missing(
    False,
    "A stage can report a lack of resources while a worker imports its modules.",
    "ray._private.state:actors",
    "ray.actor:ActorHandle._ray_actor_id",
)
def has_process(handle: Any) -> bool:
    """Returns whether Ray has given an actor its resources and a process. Its constructor can still be running."""
    from ray._private.state import actors

    return bool(actors(handle._ray_actor_id.hex()).get("Pid"))


@_if_missing(
    "",
    "A stage does not report a node that cannot start processes in its runtime environment.",
    "ray._private.state:actors",
    "ray.actor:ActorHandle._ray_actor_id",
)
def starting_node_id(handle: Any) -> str:
    """Returns the node that Ray has asked for an actor's process, or "" unless the actor waits for a process."""
    from ray._private.state import actors

    actor = actors(handle._ray_actor_id.hex())
    is_pending = actor.get("State") == "PENDING_CREATION" and not actor["Pid"]
    return actor["Address"]["NodeID"] if is_pending else ""


@_if_missing(
    (),
    "A stage does not notice that the free resources for a worker are spread over several nodes.",
    "ray._private.state:available_resources_per_node",
)
def available_resources_by_node() -> Sequence[dict[str, float]]:
    """Returns the free resources of each node."""
    from ray._private.state import available_resources_per_node

    return list(available_resources_per_node().values())


@_if_missing(
    None,
    "The supervisor of a stage does not log its decisions.",
    "ray._private.worker:global_worker.node",
    "ray._private.node:Node.get_logs_dir_path",
)
def log_directory() -> Path | None:
    """Returns the directory of Ray's log files on this node."""
    from ray._private.worker import global_worker

    node: Any = global_worker.node
    return Path(node.get_logs_dir_path())


@_if_missing(
    {},
    "A broker does not move its replicas away while Ray drains its node, and SIGTERM is no clean end.",
    "ray._private.state:state.get_draining_nodes",
)
def draining_nodes() -> dict[str, int]:
    """Returns the deadline of each draining node by its id, in milliseconds since the epoch. 0 is no deadline."""
    from ray._private.state import state

    return state.get_draining_nodes()


@_if_missing(
    True,
    "The cluster does not shut down cleanly if only Ray's head gets SIGTERM.",
    "ray._private.state:state.get_system_config",
)
def has_persistent_gcs() -> bool:
    """Returns whether Ray survives a restart of its head. The caller must run on the head."""
    from ray._private.state import state

    storage = state.get_system_config().get("gcs_storage", os.environ.get("RAY_gcs_storage", "memory"))  # noqa: SIM112
    return storage != "memory" or bool(os.environ.get("RAY_REDIS_ADDRESS"))


@_if_missing(
    frozenset(),
    "A cluster in a local Ray instance listens on the network and requires a token.",
    "ray._private.state:jobs",
)
def driver_pids() -> frozenset[int]:
    """Returns the process ids of the drivers of all jobs."""
    from ray._private.state import jobs

    return frozenset(job["DriverPid"] for job in jobs())


# The output of actors

# Ray writes lines with these prefixes to the log files, for its own log monitor.
LOG_MARKERS = (":job_id:", ":actor_name:", ":task_name:", ":task_attempt_start:", ":task_attempt_end:")


class ActorProcess(NamedTuple):
    """The process of an actor. The times are in milliseconds since the epoch, and `ended_ms` is None while it runs."""

    actor_id: str
    worker_id: str
    node_id: str
    host: str
    pid: int
    started_ms: int
    ended_ms: int | None


@_if_missing(
    (),
    "'rayqueue stage logs' finds no workers.",
    "ray._private.state:state._connect_and_get_accessor",
    "ray._raylet:GlobalStateAccessor.get_actor_table",
    "ray.core.generated.gcs_pb2:ActorTableData",
)
def owned_actors(namespace: str, is_owner: Callable[[str], bool]) -> Sequence[ActorProcess]:
    """Returns the actors that were created by an actor whose name meets a condition. Either of them can be dead."""
    from ray._private.state import state
    from ray.core.generated.gcs_pb2 import ActorTableData  # type: ignore[attr-defined]

    actors = [ActorTableData.FromString(row) for row in state._connect_and_get_accessor().get_actor_table(None, None)]
    owners = set()
    for actor in actors:
        if actor.ray_namespace == namespace and is_owner(actor.name):
            owners.add(actor.address.worker_id)
            owners.update(incarnation.worker_id for incarnation in actor.previous_incarnations)
    processes = []
    for actor in actors:
        # An actor that has only waited for resources has no process.
        if actor.owner_address.worker_id in owners and actor.pid:
            process = ActorProcess(
                actor_id=actor.actor_id.hex(),
                worker_id=actor.address.worker_id.hex(),
                node_id=actor.address.node_id.hex(),
                host=actor.address.ip_address,
                pid=actor.pid,
                started_ms=actor.start_time,
                ended_ms=actor.end_time or None,
            )
            processes.append(process)
    return processes


def start_reading_output(node_id: str, worker_ids: Sequence[str], max_bytes: int) -> Any:
    """Starts a task that returns the ends of the log files on a node, by the worker's id and the file's suffix.

    The task needs the same private names as `log_directory`, and fails without them.
    """

    # Ray pickles a nested function by value, so it also runs on a node that has another release of rayqueue, or none.
    def read_output() -> dict[str, dict[str, bytes]]:
        from ray._private.worker import global_worker

        node: Any = global_worker.node
        tails: dict[str, dict[str, bytes]] = {worker_id: {} for worker_id in worker_ids}
        for worker_id, files in tails.items():
            for path in Path(node.get_logs_dir_path()).glob(f"worker-{worker_id}-*"):
                with path.open("rb") as file:
                    file.seek(max(0, path.stat().st_size - max_bytes))
                    files[path.suffix] = file.read(max_bytes)
        return tails

    task: Any = ray.remote(num_cpus=0, max_retries=0, label_selector={"ray.io/node-id": node_id})(read_output)
    return task.remote()


# The connection of this process


@_if_missing(False, "rayqueue does not work through Ray Client.", "ray.util.client:ray.is_connected")
def uses_ray_client() -> bool:
    """Returns whether this process is connected through Ray Client."""
    from ray.util.client import ray as client

    return client.is_connected()


@_if_missing(
    None,
    "The end of a program that has started Ray does not shut the cluster down cleanly.",
    "ray._private.worker:_global_node",
    "ray._private.worker:disconnect",
    "ray._private.node:Node.is_head",
)
def call_before_own_ray_stops(function: Callable[[], None]) -> None:
    """Makes `ray.shutdown` call a function first, if this process has started the connected Ray instance.

    Ray also calls `ray.shutdown` when the program exits. It has no public hook for this.
    """
    from ray._private import worker

    if worker._global_node is None or not worker._global_node.is_head():
        return
    disconnect = worker.disconnect
    pid = os.getpid()

    def call_and_disconnect(exiting_interpreter: bool = False) -> None:
        worker.disconnect = disconnect
        try:
            if os.getpid() == pid:  # The instance does not belong to a forked child.
                function()
        except (Exception, KeyboardInterrupt) as error:  # Ray must stop in any case.
            log.warning("Ray stops before rayqueue has shut down cleanly: %r", error)
        disconnect(exiting_interpreter)

    if disconnect.__module__ != __name__:
        worker.disconnect = call_and_disconnect


@_if_missing(
    None,
    "A connection to a Ray instance that has been killed fails only after several minutes.",
    "ray._private.services:canonicalize_bootstrap_address",
    "ray._private.services:find_gcs_addresses",
)
def default_address() -> str | None:
    """Returns the address to which `ray.init("auto")` connects. Raises `ConnectionError` if there is none."""
    from ray._private.services import canonicalize_bootstrap_address, find_gcs_addresses

    if hasattr(find_gcs_addresses, "cache_clear"):  # Ray remembers the instances of this machine after they have ended.
        find_gcs_addresses.cache_clear()
    return canonicalize_bootstrap_address("auto")


@_if_missing(
    0.0,
    "A stage cannot be deployed from a script that has changed a constant of one of its modules.",
    "ray._private.services:psutil",
)
def process_start_s() -> float:
    """Returns the time at which this process started, in seconds since the epoch."""
    from ray._private.services import psutil  # type: ignore[attr-defined]

    return float(psutil.Process().create_time())


@_if_missing(
    {},
    "A program can join the Ray instance of another program, and then ends with that program.",
    "ray._private.services:psutil",
    "ray._private.utils:read_ray_address",
)
def instances_of_programs() -> dict[str, int]:
    """Returns the Ray instances that `ray.init` has started on this machine, without connecting to them.

    Returns:
        The id of the process that has started each instance, by the address of the instance.
    """
    from ray._private.services import psutil  # type: ignore[attr-defined]
    from ray._private.utils import read_ray_address

    instances = {}
    processes = {str(process.pid): process.info for process in psutil.process_iter(["name", "cmdline", "ppid"])}
    for process in processes.values():
        words = (process["cmdline"] or []) if process["name"] == "raylet" else []
        options = dict(word.partition("=")[::2] for word in words)
        address, session = options.get("--gcs-address"), Path(options.get("--session_dir", ""))
        # `ray start` publishes the address. The name of a session ends with the id of the process that has started it.
        if address and os.access(session, os.R_OK) and address != read_ray_address(str(session.parent)):
            starter = session.name.rpartition("_")[2]
            is_driver = any(session.glob(f"logs/python-core-driver-*_{starter}.log"))
            # `ray.init` creates that log only a moment after the raylet, when other programs can already connect.
            parent = processes.get(starter) if starter == str(process["ppid"]) else None
            is_initializing = parent is not None and "start" not in (parent["cmdline"] or [])
            if is_driver or is_initializing:
                instances[address] = int(starter)
    return instances


@_if_missing(
    "",
    "A client in a forked child finds only a cluster that its parent has found before the fork.",
    "ray._private.worker:_global_node",
    "ray._private.node:Node.gcs_address",
)
def connected_address() -> str:
    """Returns the address of the connected Ray cluster, or "" with Ray Client. It also works in a forked child."""
    from ray._private.worker import _global_node

    return "" if _global_node is None else _global_node.gcs_address


@_if_missing(
    None,
    "A connection to Ray replaces the application's handler of SIGTERM.",
    "ray._private.ray_constants:RAY_DISABLE_FAILURE_SIGNAL_HANDLER",
    "ray._private.utils:set_sigterm_handler",
)
def disable_signal_handlers(restore: ExitStack) -> None:
    """Keeps `ray.init` from installing its handlers in Python and in C++, until the stack is closed."""
    from ray._private import ray_constants, utils

    for module, name, replacement in (
        (ray_constants, "RAY_DISABLE_FAILURE_SIGNAL_HANDLER", True),
        (utils, "set_sigterm_handler", lambda _: None),
    ):
        restore.callback(setattr, module, name, getattr(module, name))
        setattr(module, name, replacement)


@_if_missing(
    False,
    "Under 'uv run', a stage gets the packages of the project only if the program calls ray.init() itself.",
    "ray._private.ray_constants:RAY_ENABLE_UV_RUN_RUNTIME_ENV",
    "ray._private.runtime_env.uv_runtime_env_hook:_get_uv_run_cmdline",
)
def is_uv_hook_active() -> bool:
    """Returns whether a plain `ray.init` would upload the current directory, and start its workers with `uv run`."""
    from ray._private import ray_constants
    from ray._private.runtime_env.uv_runtime_env_hook import _get_uv_run_cmdline

    return bool(ray_constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV and _get_uv_run_cmdline())


@_if_missing(
    None,
    "Under 'uv run', every connection to Ray uploads the current directory.",
    "ray._private.ray_constants:RAY_ENABLE_UV_RUN_RUNTIME_ENV",
)
def disable_uv_hook(restore: ExitStack) -> None:
    """Makes `ray.init` ignore `uv run`, until the stack is closed. Ray reads its variable only when it is imported."""
    from ray._private import ray_constants

    name = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"
    restore.callback(setattr, ray_constants, name, getattr(ray_constants, name))
    setattr(ray_constants, name, False)


@_if_missing(
    None,
    "'rayqueue start' cannot create Ray's authentication token. Run 'ray get-auth-token --generate'.",
    "ray._private.authentication.authentication_token_setup:ensure_token_if_auth_enabled",
)
def ensure_auth_token() -> None:
    """Creates ~/.ray/auth_token if Ray requires a token and the user has none.

    Ray 2.61 enables token authentication by default. `ray.init()` creates the token for a new local instance, but
    `ray start` does not. An existing token and the user's RAY_AUTH_* variables are left unchanged.
    """
    from ray._private.authentication.authentication_token_setup import ensure_token_if_auth_enabled

    ensure_token_if_auth_enabled(create_token_if_missing=True)


@_if_missing(
    None,
    "A cluster in a local Ray instance listens on the network and requires a token, and 'rayqueue shutdown' leaves "
    "that instance running.",
    "ray._private.worker:_global_node",
    "ray._private.node:Node.get_session_dir_path",
)
def session_directory() -> Path | None:
    """Returns the directory of the connected Ray instance on this node, or None if this process has none."""
    from ray._private.worker import _global_node

    return None if _global_node is None else Path(_global_node.get_session_dir_path())


@_if_missing(
    ("", ""),
    "The description of a group does not show the Ray jobs and actors of its members.",
    "ray._private.worker:global_worker.connected",
    "ray._private.worker:Worker.actor_id",
    "ray._private.worker:Worker.current_job_id",
)
def job_and_actor_ids() -> tuple[str, str]:
    """Returns the ids of this process's job and actor. Each is "" if there is none, or if Ray Client is in use."""
    from ray._private.worker import global_worker

    if not global_worker.connected:
        return "", ""
    actor_id = "" if global_worker.actor_id.is_nil() else global_worker.actor_id.hex()
    return global_worker.current_job_id.hex(), actor_id


@_if_missing("", "The console has no links to Ray's dashboard.", "ray._private.worker:get_dashboard_url")
def dashboard_url() -> str:
    """Returns the URL of Ray's dashboard, or "" if it does not run."""
    from ray._private.worker import get_dashboard_url

    address = get_dashboard_url() or ""
    return f"http://{address}" if address and "://" not in address else address


# Ray's key-value store, which lives as long as the Ray cluster


@_if_missing(
    None,
    "Ray cannot restart the supervisor of a stage whose function or arguments are large.",
    "ray.experimental.internal_kv:_internal_kv_get",
    "ray.experimental.internal_kv:_internal_kv_put",
)
def store_value(key: bytes, value: bytes) -> Callable[[bytes], bytes | None] | None:
    """Stores a value, and returns the function of Ray that reads it, so that a pickle can refer to that function."""
    from ray.experimental.internal_kv import _internal_kv_get, _internal_kv_put

    _internal_kv_put(key, value)
    return _internal_kv_get


@_if_missing(
    None,
    "The large arguments of a stage stay in Ray's memory after the stage has ended.",
    "ray.experimental.internal_kv:_internal_kv_del",
)
def delete_value(key: bytes) -> None:
    """Deletes a value if it exists."""
    from ray.experimental.internal_kv import _internal_kv_del

    _internal_kv_del(key)


# Ray Serve


@_if_missing(
    False,
    "A replica of Serve takes tasks before `reconfigure` has applied its user_config.",
    "ray.serve.context:ReplicaContext._deployment_config",
)
def has_user_config(replica_context: Any) -> bool:
    """Returns whether the deployment of a replica has a `user_config`."""
    return replica_context._deployment_config.user_config is not None


@_if_missing(
    False, "A replica of Serve takes tasks before it is ready.", "ray.serve._private.task_consumer:TaskConsumerWrapper"
)
def is_adapter_of(owner: Any, adapter: Any) -> bool:
    """Returns whether `@task_consumer` has created an adapter for a deployment's object."""
    from ray.serve._private.task_consumer import TaskConsumerWrapper

    return isinstance(owner, TaskConsumerWrapper) and vars(owner)["_adapter"] is adapter


# Ray Data


@_if_missing(
    False,
    "An error of read_topic fails its task as a whole, so Ray Data cannot retry or skip it.",
    "ray._private.worker:global_worker.connected",
    "ray._raylet:CoreWorker.get_current_task_attempt_number",
)
def is_first_attempt() -> bool:
    """Returns whether this process is connected to Ray, and Ray runs the current task for the first time."""
    from ray._private.worker import global_worker

    worker: Any = global_worker
    return worker.connected and worker.core_worker.get_current_task_attempt_number() == 0


@_if_missing(
    None,
    "Dataset.count() reads the whole topic.",
    "ray.data:Dataset._cache",
    "ray.data:Dataset._logical_plan",
    "ray.data.dataset:_ExecutionCache.set_num_rows",
    "ray.data.dataset:_ExecutionCache.set_size_bytes",
)
def declare_size(dataset: Any, rows: int, size_bytes: int) -> None:
    """Stores the size of a dataset whose size Ray Data would find only by executing it."""
    dataset._cache.set_num_rows(dataset._logical_plan.dag, rows)
    dataset._cache.set_size_bytes(dataset._logical_plan.dag, size_bytes)


@_if_missing(
    None,
    "A write that keeps the partitions leaves preserve_order set on the dataset that you have passed.",
    "ray.data:Dataset.copy",
)
def copy_with_own_context(dataset: Any) -> Any:
    """Returns a copy of a dataset, whose `DataContext` can change without affecting the original."""
    from ray.data import Dataset

    return Dataset.copy(dataset, _deep_copy=True)


@_if_missing(
    None,
    "Executing a dataset through Ray Client fails with Ray's own error, which gives no advice.",
    "ray.data._internal.execution.execution_callback:ExecutionCallback",
    "ray.data:DataContext.custom_execution_callback_classes",
)
def check_before_execution(dataset: Any, check: Callable[[], None]) -> None:
    """Makes Ray Data call a function before it executes a dataset. An exception ends the execution."""
    from ray.data._internal.execution.execution_callback import ExecutionCallback

    class Check(ExecutionCallback):  # Ray Data creates an instance before each execution.
        def __init__(self) -> None:
            check()

    context = dataset.context
    context.custom_execution_callback_classes = [*context.custom_execution_callback_classes, Check]


@_if_missing(
    (),
    "A write does not reject a list in retry_exceptions, with which Ray can lose rows.",
    "ray.data:Dataset._logical_plan",
    "ray.data._internal.logical.operators.map_operator:AbstractUDFMap",
    "ray.data._internal.logical.operators.map_operator:Project.post_order_iter",
)
def operators_with_retry_lists(dataset: Any) -> Sequence[str]:
    """Returns the names of a dataset's transformations whose `retry_exceptions` is a list of the user's exceptions."""
    return _with_retry_lists(dataset._logical_plan.dag.post_order_iter())


@_if_missing(
    (),
    "Outside UTC, a write rejects the times of files and tables whose zone Ray Data has removed.",
    "ray.data:Dataset._logical_plan",
)
def known_schemas(dataset: Any) -> Sequence[Any]:
    """Returns the schemas that Ray Data knows for the steps of a dataset, including its sources."""
    schemas = (operator.infer_schema() for operator in dataset._logical_plan.dag.post_order_iter())
    return [schema for schema in schemas if schema is not None]


@_if_missing(
    (),
    "A write keeps the order of a compacted topic's changes only if they are the first dataset of a union.",
    "ray.data:Dataset._logical_plan",
)
def datasources(dataset: Any) -> Sequence[Any]:
    """Returns the datasources that a dataset reads. A materialized dataset has none."""
    operators = dataset._logical_plan.dag.post_order_iter()
    return [operator.datasource for operator in operators if hasattr(operator, "datasource")]


@_if_missing(
    None,
    "A stream does not reject a list in retry_exceptions, with which Ray can lose rows.",
    "ray.data._internal.execution.execution_callback:ExecutionCallback.on_execution_step",
    "ray.data:DataContext.custom_execution_callback_classes",
)
def check_retries_of_executions(dataset: Any, check: Callable[[Any, Sequence[str]], None]) -> None:
    """Makes Ray Data call a function when it starts to execute a dataset, or one that is derived from it.

    The function receives the `DataContext` and the result of `operators_with_retry_lists`. An exception ends the
    execution.
    """
    from ray.data._internal.execution.execution_callback import ExecutionCallback

    class Check(ExecutionCallback):
        has_run = False

        # After an exception in `before_execution_starts`, Ray Data would not release the resources of the execution.
        def on_execution_step(self, executor: Any) -> None:
            if not self.has_run:
                self.has_run = True
                _check_execution(executor, check)

    context = dataset.context
    context.custom_execution_callback_classes = [*context.custom_execution_callback_classes, Check]


@_if_missing(
    None,
    "A stream does not reject a list in retry_exceptions, with which Ray can lose rows.",
    "ray.data._internal.execution.streaming_executor:StreamingExecutor._topology",
    "ray.data._internal.execution.streaming_executor:StreamingExecutor._data_context",
    "ray.data._internal.execution.interfaces:PhysicalOperator._logical_operators",
    "ray.data._internal.logical.operators.map_operator:AbstractUDFMap",
    "ray.data._internal.logical.operators.map_operator:Project",
)
def _check_execution(executor: Any, check: Callable[[Any, Sequence[str]], None]) -> None:
    operators = []
    for fused in executor._topology:
        operators += fused._logical_operators
    check(executor._data_context, _with_retry_lists(operators))


def _with_retry_lists(operators: Iterable[Any]) -> list[str]:
    from ray.data._internal.logical.operators.map_operator import AbstractUDFMap, Project

    transformations: tuple[type[Any], ...] = (AbstractUDFMap, Project)
    names = []
    for operator in operators:
        if isinstance(operator, transformations):
            retried = operator.ray_remote_args.get("retry_exceptions")
            # Ray Data adds `RaySystemError` to the option of every task.
            if isinstance(retried, (list, tuple)) and set(retried) - {ray.exceptions.RaySystemError}:
                names.append(operator.name)
    return names
