"""Translates the paths by which a stored pickle names the classes and the functions of rayqueue.

A pickle has the module that defined a class when it was written. If you move a public class, or one that a public
object contains, add it here.
"""

from __future__ import annotations

import importlib
import pickle
import pkgutil
from types import ModuleType
from typing import Any

from rayqueue.common.util.private_pickling import IMPORT_MODULE

# The key is the start of a stored module's name. The first matching key applies.
_PACKAGES = {
    "rayqueue.client.share.async_queue": "rayqueue.aio.queue",
    "rayqueue.client.share.queue_handle": "rayqueue.client.queue.handle",
    "rayqueue.config": "rayqueue.common.config",
    "rayqueue.data.datasets": "rayqueue.pipelines.datasets.api",
    "rayqueue.data": "rayqueue.pipelines.datasets",
    "rayqueue.format.schema_changes": "rayqueue.common.format.schema.schema_changes",
    "rayqueue.format": "rayqueue.common.format",
    "rayqueue.health": "rayqueue.common.health",
    "rayqueue.ingest": "rayqueue.pipelines.sources",
    "rayqueue.metadata": "rayqueue.common.metadata",
    "rayqueue.protocol": "rayqueue.common.protocol",
    "rayqueue.schema_registry": "rayqueue.common.schemas",
    "rayqueue.security": "rayqueue.common.security",
    "rayqueue.stage.status": "rayqueue.common.health.stages",
    "rayqueue.stage.supervisor_handle": "rayqueue.pipelines.stages.control.supervisor_handle",
    "rayqueue.stage": "rayqueue.pipelines.stages",
}
# These names are not where the rest of their stored module is.
_NAMES = {
    ("rayqueue.health.status", "ClusterStatus"): "rayqueue.common.health.cluster_status",
    ("rayqueue.data.datasink", "write_topic"): "rayqueue.pipelines.datasets.api",
    ("rayqueue.data.datasource", "read_topic"): "rayqueue.pipelines.datasets.api",
}


def current_module(module: str, name: str) -> str:
    """Returns the module that defines what a pickle names. A module that has not moved is returned unchanged.

    For example, `rayqueue.data.topic_range` and `TopicRange` give `rayqueue.pipelines.datasets.topic_range`.
    """
    if (moved := _NAMES.get((module, name))) is not None:
        return moved
    for stored, current in _PACKAGES.items():
        if f"{module}.".startswith(f"{stored}."):
            return current + module.removeprefix(stored)
    return module


class StoredUnpickler(pickle.Unpickler):
    """Loads a pickle that any release may have written."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("pkgutil", "resolve_name"):
            return _resolve_name
        if name == IMPORT_MODULE and module.rpartition(".")[2] == "cloudpickle":
            return _import_module
        return super().find_class(current_module(module, name), name)


def _import_module(module: str) -> ModuleType | None:
    """Replaces the function with which cloudpickle loads a module. Returns None for a former module of rayqueue.

    If a function uses `rayqueue` and an attribute `config`, its pickle imports `rayqueue.config` as a precaution.
    """
    try:
        return importlib.import_module(current_module(module, ""))
    except ModuleNotFoundError as error:
        if not str(error.name).startswith("rayqueue."):
            raise
        return None


def _resolve_name(path: str) -> Any:
    """Replaces `pkgutil.resolve_name`, which a pickle can call as with "rayqueue.stage.status:StageStatus"."""
    module, colon, name = path.partition(":")
    return pkgutil.resolve_name(current_module(module, name) + colon + name)
