"""What a queue takes from Ray if Ray is installed, and the replacements for a light client."""

# Decision: A light client installs `requirements-client.txt`, and then rayqueue with `--no-deps`. Without Ray, a queue
#   uses the package cloudpickle, and each reader translates between the names of that package and those of Ray's copy.
# Reason: pip has no extra that removes a dependency. A second distribution would share its modules with the first one,
#   and making Ray an extra would break `pip install .` for most users.
# Cost: `pip check` reports the omitted packages. An item that needs Ray or pandas stops a light consumer until another
#   consumer has taken it, because a dead letter would blame the item.

from __future__ import annotations

import asyncio
import importlib
import operator
import pickle
import queue
import sys
from types import ModuleType
from typing import TYPE_CHECKING, Any

from rayqueue.common.protocol.dead_letters import error_text
from rayqueue.common.util.dependencies import PANDAS, RAY, Dependency, Package
from rayqueue.errors import MissingDependency, RequestTimeout, SerializationError

__all__ = ["Empty", "Full"]

_CLOUDPICKLE = Dependency("", "", (Package("cloudpickle>=3.1", "cloudpickle"),))
# The packages whose absence is a fault of a light installation, and not of the item.
_EXPECTED_PACKAGES = {"ray": RAY, "pandas": PANDAS, "cloudpickle": _CLOUDPICKLE}
_HAS_RAY = not RAY.problem()

if TYPE_CHECKING or _HAS_RAY:
    _excepthook = sys.excepthook
    import ray
    from ray.util.queue import Empty, Full

    sys.excepthook = _excepthook  # The first import of Ray replaces the application's hook.
else:

    class Empty(queue.Empty):
        """No item was available in time."""

    class Full(queue.Full):
        """The queue had no room in time."""


def _import_cloudpickle() -> ModuleType | None:
    if _HAS_RAY:
        return importlib.import_module("ray.cloudpickle.cloudpickle")
    return None if _CLOUDPICKLE.problem() else importlib.import_module("cloudpickle.cloudpickle")


cloudpickle: Any = _import_cloudpickle()
Pickler: Any = pickle.Pickler if cloudpickle is None else cloudpickle.Pickler


def is_connected_to_ray() -> bool:
    """Returns whether this process has a connection to Ray."""
    return _HAS_RAY and ray.is_initialized()


def is_ray_worker() -> bool:
    """Returns whether the main script of this process is Ray's, which runs tasks and actors."""
    return _HAS_RAY and str(getattr(sys.modules["__main__"], "__file__", "")).startswith(f"{ray.__path__[0]}/")


def is_object_ref(item: Any) -> bool:
    """Returns whether an item is a `ray.ObjectRef`."""
    return _HAS_RAY and isinstance(item, ray.ObjectRef)


def resolve(item: Any) -> Any:
    """Returns the value of an `ObjectRef`, and any other item unchanged."""
    return ray.get(item) if is_object_ref(item) else item


def require_package_of(error: Exception) -> None:
    """Raises `MissingDependency` if an item has failed to import a package that only a light client lacks."""
    package = (error.name or "").partition(".")[0] if isinstance(error, ModuleNotFoundError) else ""
    if (dependency := _EXPECTED_PACKAGES.get(package)) is not None:
        dependency.named("The next item of the queue").require()


class ReferencedObjects:
    """Fetches the values of the references in some items. It can run a step of a queue's call, as a driver does.

    The caller serializes the items, runs this step if references are missing, and repeats both. The values can contain
    further references.

    Attributes:
        missing: The references that `value_of` has been given since the last step, and that have no value yet.
    """

    def __init__(self) -> None:
        self.missing: list[Any] = []
        self._values: dict[Any, Any] = {}

    def value_of(self, reference: Any) -> Any:
        """Returns the value of a reference, or None after adding the reference to `missing`."""
        if not is_connected_to_ray():  # `ray.get` would start another Ray.
            raise ValueError("It contains an ObjectRef, but this process is no longer connected to Ray.")
        if reference not in self._values:
            self.missing.append(reference)
        return self._values.get(reference)

    def run(self, timeout: float | None) -> None:
        """Waits for the missing values.

        Raises:
            RequestTimeout: An object was not available in time.
            SerializationError: An object is lost, or its task has failed.
        """
        try:
            self._add(ray.get(self.missing, timeout=timeout))
        except Exception as error:
            raise _fetch_error(error) from error

    async def run_async(self, timeout: float | None) -> None:
        """Works like `run`, without blocking the event loop."""
        try:
            async with asyncio.timeout(timeout):
                self._add(await asyncio.gather(*(asyncio.wrap_future(one.future()) for one in self.missing)))
        except Exception as error:
            raise _fetch_error(error) from error

    def _add(self, values: list[Any]) -> None:
        self._values.update(zip(self.missing, values, strict=True))
        self.missing = []


def _fetch_error(error: Exception) -> Exception:
    # The error of a failed task also has the class of the task's exception.
    if isinstance(error, TimeoutError) and not isinstance(error, ray.exceptions.RayTaskError):
        return RequestTimeout(
            "The object of an ObjectRef in the item was not available in time, so the item was not added. Pass a "
            "longer timeout, or wait for the object with ray.wait() first."
        )
    return SerializationError(f"Failed to get the object of an ObjectRef in the item: {error_text(error)}")


def new_object_ref(value: Any) -> Any:
    """Returns a new reference to a value. Stored items name this function, so its module and its name must stay."""
    if not is_connected_to_ray():  # `ray.put` would start Ray.
        RAY.named("The ObjectRef in the next item of the queue").require()
        raise MissingDependency(
            "The item contains an ObjectRef, but this process is not connected to Ray. Call ray.init() before you "
            "read the item."
        )
    return ray.put(_ReturnedReference(value) if is_object_ref(value) else value)


class _ReturnedReference:
    """Is unpickled as a reference. A task can return a reference as its value, but `ray.put` does not accept one."""

    def __init__(self, reference: Any) -> None:
        self._reference = reference

    def __reduce__(self) -> tuple[Any, ...]:
        return operator.getitem, ((self._reference,), 0)
