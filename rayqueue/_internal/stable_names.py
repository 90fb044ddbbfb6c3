"""Keeps the former name of a class importable after the class has moved to another module.

A pickle names a class by its module. Pickles cross Ray between neighbouring releases, and a queue stores them. This
release writes the present names, and it can import every former name, although the module may no longer exist.

When you move or rename such a class, add it to `_MOVED`. If its whole module moves, add that to `_MOVED_MODULES`. The
same applies to a function that another node calls. `tests/formats` fails if a published name is missing. The previous
release must also be able to read the new pickles, so a class needs its new name one release before it moves there.
"""

# Decision: `_internal/stable_names.py` lists the classes that an earlier release pickled or documented under another
#   path. An import hook resolves those paths. The old modules do not exist as files.
# Reason: Ray and queues keep pickles across an upgrade. Release 0.7 writes these paths. Empty modules at the old paths
#   would show a reader two layouts.
# Cost: A type checker does not find the old paths.

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Sequence
from functools import partial
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

# Each entry contains the module of the former names, the present module, and the names of the classes.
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


class _FormerModules:
    """Imports the modules that exist only in former names. Python uses it after it has failed to find a file."""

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
    """Lets this process import the former names whose modules no longer exist."""
    sys.meta_path.append(_FormerModules())
