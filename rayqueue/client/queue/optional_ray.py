"""What a queue takes from Ray if Ray is installed, and the replacements for a light client.

Ray contains a copy of cloudpickle. An item that was pickled by value names the copy that has pickled it, so
`unpickle` translates these names to the copy that this process uses.
"""

# Decision: A light client installs `requirements-client.txt`, and then rayqueue with `--no-deps`. Without Ray, a queue
#   uses the package cloudpickle, and each reader translates between the names of that package and those of Ray's copy.
# Reason: pip has no extra that removes a dependency. A second distribution would share its modules with the first one,
#   and making Ray an extra would break `pip install .` for most users.
# Cost: `pip check` reports the omitted packages. An item that needs Ray or pandas stops a light consumer until another
#   consumer has taken it, because a dead letter would blame the item.

from __future__ import annotations

import importlib
import io
import pickle
import queue
import sys
from types import ModuleType
from typing import TYPE_CHECKING, Any

from rayqueue._internal.dependencies import PANDAS, RAY, Dependency, Package

__all__ = ["Empty", "Full", "Pickler", "is_connected_to_ray", "is_object_ref", "resolve", "unpickle"]

_CLOUDPICKLE = Dependency("", "", (Package("cloudpickle>=3.1", "cloudpickle"),))
_CLOUDPICKLE_COPIES = ("ray.cloudpickle", "cloudpickle")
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
        return importlib.import_module("ray.cloudpickle")
    return None if _CLOUDPICKLE.problem() else importlib.import_module("cloudpickle")


_cloudpickle = _import_cloudpickle()
Pickler: Any = pickle.Pickler if _cloudpickle is None else _cloudpickle.CloudPickler


def is_connected_to_ray() -> bool:
    """Returns whether this process has a connection to Ray."""
    return _HAS_RAY and ray.is_initialized()


def is_object_ref(item: Any) -> bool:
    """Returns whether an item is a `ray.ObjectRef`."""
    return _HAS_RAY and isinstance(item, ray.ObjectRef)


def resolve(item: Any) -> Any:
    """Returns the value of an `ObjectRef`, and any other item unchanged."""
    return ray.get(item) if is_object_ref(item) else item


class _TranslatingUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        for copy in _CLOUDPICKLE_COPIES:
            if f"{module}.".startswith(f"{copy}."):
                if _cloudpickle is None:
                    raise ModuleNotFoundError("No module named 'cloudpickle'", name="cloudpickle")
                return super().find_class(_cloudpickle.__name__ + module.removeprefix(copy), name)
        return super().find_class(module, name)


def unpickle(data: bytes) -> Any:
    """Returns the item in a pickle.

    Raises:
        MissingDependency: The item needs a package of a full installation, which this one lacks.
    """
    try:
        return _load(data)
    except ModuleNotFoundError as error:
        if (dependency := _EXPECTED_PACKAGES.get(_missing_package(error))) is not None:
            dependency.named("The next item of the queue").require()
        raise


def _load(data: bytes) -> Any:
    try:
        return pickle.loads(data)
    except ModuleNotFoundError as error:
        if _missing_package(error) not in ("ray", "cloudpickle"):
            raise
    return _TranslatingUnpickler(io.BytesIO(data)).load()


def _missing_package(error: ModuleNotFoundError) -> str:
    return (error.name or "").partition(".")[0]
