"""Runs a function inside the Ray cluster for a caller that is connected through Ray Client (`ray://`).

Such a caller has only a part of Ray's API. `on_cluster` therefore runs the function in a task on the head node.
"""

from __future__ import annotations

import functools
import pickle
from collections.abc import Callable
from typing import Any

import ray
import ray.exceptions

from rayqueue.common.ray.environments import HEAD_RESOURCE, PROGRESS_INTERVAL_S, check_node, head_node_id
from rayqueue.common.ray.private import uses_ray_client
from rayqueue.common.util.error_text import first_line
from rayqueue.common.util.version import __version__
from rayqueue.errors import BrokerNotAvailable, ConfigError, RayQueueError


def on_cluster[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Decorates a function so that it runs on the head node if the caller is connected through Ray Client."""

    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
        if not uses_ray_client():
            return function(*args, **kwargs)
        return _run_on_head(functools.partial(wrapper, *args, **kwargs))

    return wrapper


def _run_on_head[T](call: Callable[[], T]) -> T:
    # Ray pickles a nested function by value, so it also runs on a head that lacks rayqueue.
    def run(version: str, pickled_call: bytes) -> bytes | None:
        import importlib.util
        import pickle

        if importlib.util.find_spec("rayqueue") is None or importlib.import_module("rayqueue").__version__ != version:
            return None
        return pickle.loads(pickled_call)()

    remote: Any = ray.remote(num_cpus=0, max_retries=0, resources={HEAD_RESOURCE: 0.001})(run)
    task = remote.remote(__version__, pickle.dumps(functools.partial(pickled_outcome, call)))
    try:
        _, unfinished = ray.wait([task], timeout=PROGRESS_INTERVAL_S)
        if unfinished:  # The function may take any time, but Ray must be able to start its process.
            check_node(head_node_id())
        outcome = ray.get(task)
    except ray.exceptions.RayTaskError as error:
        raise RayQueueError(f"The task on Ray's head node failed: {error}") from error
    except ray.exceptions.RayError as error:
        raise BrokerNotAvailable(f"Failed to run a task on Ray's head node: {first_line(error)}") from error
    except KeyboardInterrupt, RayQueueError:
        ray.cancel(task)
        raise
    if outcome is None:
        raise ConfigError(
            f"Ray Client runs rayqueue on the head node, which does not have rayqueue {__version__}. Install "
            "it there, or add it to the runtime_env of ray.init()."
        )
    return unpickle_outcome(outcome)


def pickled_outcome(call: Callable[[], Any]) -> bytes:
    """Calls a function, and returns its pickled result or its pickled `RayQueueError`."""
    try:
        return pickle.dumps(call())
    except RayQueueError as error:
        return pickle.dumps(error)


def unpickle_outcome(outcome: bytes) -> Any:
    """Returns the result in an outcome of `pickled_outcome`, or raises its error."""
    result = pickle.loads(outcome)
    if isinstance(result, RayQueueError):
        raise result
    return result
