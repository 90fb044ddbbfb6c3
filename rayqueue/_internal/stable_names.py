"""Keeps the name under which a class was released after the class has moved to another module.

A pickle names a class by its module. Pickles cross Ray between neighbouring releases, and a queue stores them. The
*stable name* of a class is therefore its path in the first release that pickled it. Two rules apply:

* This release can import every stable name, although the module may no longer exist.
* `Portable` and the queue's handles write only stable names, so the previous release can read their pickles.

When you move or rename such a class, add it to `_MOVED`. If its whole module moves, add that to `_MOVED_MODULES`. The
same applies to a function that another node calls. `tests/formats` fails if a published name is missing.
"""

# Decision: `_internal/stable_names.py` lists the classes that an earlier release pickled or documented under another
#   path. An import hook resolves those paths, and `Portable` and the queue's handles write them. The old modules do not
#   exist as files.
# Reason: Ray and queues keep pickles across an upgrade, and both releases must read them. Release 0.6 writes these
#   paths. Empty modules at the old paths would show a reader two layouts.
# Cost: A type checker does not find the old paths.

from __future__ import annotations

import importlib.util
import pkgutil
import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

# Each entry contains the module of the stable names, the present module, and the names of the classes.
_MOVED = [
    ("rayqueue.client.share.async_queue", "rayqueue.aio.queue", ["Queue"]),
    ("rayqueue.client.share.queue_handle", "rayqueue.client.queue.handle", ["QueueHandle"]),
    (
        "rayqueue.format.schema_changes",
        "rayqueue.format.schema.schema_changes",
        [
            "AddField",
            "DropField",
            "MakeOptional",
            "RenameField",
            "ReorderFields",
            "SchemaDefinition",
            "SchemaUpdate",
            "WidenField",
        ],
    ),
    ("rayqueue.server.coordination.drains", "rayqueue.server.controller.drains", ["RemoveBroker"]),
    (
        "rayqueue.server.coordination.metadata",
        "rayqueue.metadata.records",
        ["BrokerRecord", "CoordinatorRecord", "ReplicaActorRecord", "SettingsRecord"],
    ),
    ("rayqueue.server.coordination.recovery", "rayqueue.server.controller.recovery", ["QuorumRecovery"]),
    ("rayqueue.server.coordination.settings", "rayqueue.server.controller.settings", ["StartSettings"]),
    ("rayqueue.server.raft.messages", "rayqueue.metadata.voter", ["Voter"]),
    ("rayqueue.stage.status", "rayqueue.health.stages", ["StageStatus"]),
    ("rayqueue.stage.supervisor_handle", "rayqueue.stage.control.supervisor_handle", ["SupervisorName"]),
]

# The present name of each module that has moved as a whole, by its former name.
_MOVED_MODULES = {
    "rayqueue.actors.actor": "rayqueue.actors.runtime.actor",
    "rayqueue.actors.coordinator_directory": "rayqueue.actors.runtime.coordinator_directory",
    "rayqueue.actors.cpus": "rayqueue.actors.runtime.cpus",
    "rayqueue.actors.final_uploads": "rayqueue.actors.deployment.final_uploads",
    "rayqueue.actors.process": "rayqueue.actors.runtime.process",
    "rayqueue.actors.restore": "rayqueue.actors.deployment.restore",
    "rayqueue.actors.supervisor": "rayqueue.actors.runtime.supervisor",
}
_FORMER_MODULES = {present: former for former, present in _MOVED_MODULES.items()}


def stable_name(kind: Callable[..., Any]) -> tuple[str, str]:
    """Returns the module and the name by which every release knows a class or a function."""
    for former_module, present_module, names in _MOVED:
        if kind.__module__ == present_module and kind.__qualname__ in names:
            return former_module, kind.__qualname__
    return _FORMER_MODULES.get(kind.__module__, kind.__module__), kind.__qualname__


class StableReference:
    """Stands for a class or a function in a pickle. The receiver gets its own one, which has the stable name."""

    def __init__(self, kind: Callable[..., Any]) -> None:
        self._name = ":".join(stable_name(kind))

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, (self._name,)


def reduce_by_stable_name(instance: object, state: dict[str, Any]) -> tuple[Any, ...]:
    """Implements `__reduce__` for an instance of a class that has moved."""
    return object.__new__, (StableReference(type(instance)),), state


def by_stable_name(kind: Callable[..., Any]) -> Any:
    """Returns a `StableReference` if a class or a function has moved. Any other one is pickled as usual."""
    return kind if stable_name(kind) == (kind.__module__, kind.__qualname__) else StableReference(kind)


class _FormerModules:
    """Imports the modules that exist only in stable names. Python uses it after it has failed to find a file."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        for former_module in (*_MOVED_MODULES, *(entry[0] for entry in _MOVED)):
            if f"{former_module}.".startswith(f"{name}."):
                return importlib.util.spec_from_loader(name, self, is_package=name != former_module)  # type: ignore[arg-type]
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        """Makes Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        if present := _MOVED_MODULES.get(module.__name__):
            sys.modules[module.__name__] = importlib.import_module(present)  # The import returns this entry.
        else:
            vars(module)["__getattr__"] = partial(_moved_class, module.__name__)


def _moved_class(module: str, name: str) -> Any:
    for former_module, present_module, names in _MOVED:
        if module == former_module and name in names:
            return getattr(importlib.import_module(present_module), name)
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


def make_importable() -> None:
    """Lets this process import the stable names whose modules no longer exist."""
    sys.meta_path.append(_FormerModules())
