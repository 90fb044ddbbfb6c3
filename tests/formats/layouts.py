"""Describes the layout of everything that one release sends or stores and another release must read.

Each layout is named after its version. `snapshot.json` has the accepted layouts, and the names of those that a release
has published. A published layout never changes.
"""

from __future__ import annotations

import dataclasses
import enum
import importlib
import json
import pkgutil
import re
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

import msgspec

import rayqueue.protocol
from rayqueue.actors.actor import KnownCoordinators
from rayqueue.actors.broker import BrokerIdentity
from rayqueue.actors.coordinator_directory import CoordinatorAddresses, CoordinatorIdentity
from rayqueue.actors.partition_replica import ShutdownState
from rayqueue.config.broker import BrokerConfig
from rayqueue.format import batch_header, ipc
from rayqueue.format.log import checkpoint
from rayqueue.metadata import records as metadata_records
from rayqueue.metadata import state as metadata_state
from rayqueue.protocol.api import Api
from rayqueue.protocol.versions import NEWEST_VERSION, versioned_fields
from rayqueue.server import data_files
from rayqueue.server.controller.drains import RemoveBroker
from rayqueue.server.controller.settings import StartSettings
from rayqueue.server.coordinator_runtime.records import BarrierKey, OwnerKey, ShardOwner
from rayqueue.server.groups import records as group_records
from rayqueue.server.raft import messages as raft_messages
from rayqueue.server.raft import storage as raft_storage
from rayqueue.server.replication.producer_state import ProducerSnapshot
from rayqueue.server.share import coordinator as share_coordinator
from rayqueue.server.transactions import records as transaction_records

SNAPSHOT = Path(__file__).with_name("snapshot.json")
# An older coordinator would ignore a new field of these requests. A new method must carry it instead.
RAY_REQUESTS = (RemoveBroker, StartSettings)
JSON_FILES = (
    BrokerIdentity,
    CoordinatorAddresses,
    CoordinatorIdentity,
    KnownCoordinators,
    ShutdownState,
    data_files.StoredFeatureLevel,
)


def describe(annotation: Any, version: int = NEWEST_VERSION) -> str:
    """Returns the encoding of a type as text, without the fields of RPCs that are newer than `version`."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return describe(arguments[0], version)
    if origin in (Union, types.UnionType):
        return "|".join(sorted(describe(argument, version) for argument in arguments))
    if origin is not None:
        return f"{origin.__name__}[{', '.join(describe(argument, version) for argument in arguments)}]"
    if not isinstance(annotation, type):
        return repr(annotation)
    if issubclass(annotation, enum.Enum):
        return f"enum{[member.value for member in annotation]}"
    if issubclass(annotation, msgspec.Struct):
        return _describe_struct(annotation, version)
    if hasattr(annotation, "_fields") or dataclasses.is_dataclass(annotation):  # A named tuple has `_fields`.
        return f"({', '.join(f'{name}: {describe(hint)}' for name, hint in get_type_hints(annotation).items())})"
    return annotation.__name__


def _describe_struct(struct_type: type[msgspec.Struct], version: int) -> str:
    config, fields = struct_type.__struct_config__, versioned_fields(struct_type)
    versions = [since.version for _, since in fields]
    assert versions == sorted(versions), f"The newer fields of {struct_type.__name__} must be the last ones."
    assert not any(field.required and since.version for field, since in fields), "A newer field needs a default."
    parts = [] if config.tag is None else [f"tag {config.tag!r}"]
    parts += [f"{field.name}: {describe(field.type, version)}" for field, since in fields if since.version <= version]
    return f"({', '.join(parts)})" if config.array_like else f"{{{', '.join(parts)}}}"


def native_apis() -> list[Api[Any, Any]]:
    """Returns the declarations of all native RPCs, ordered by key."""
    names = [module.name for module in pkgutil.iter_modules(rayqueue.protocol.__path__, "rayqueue.protocol.")]
    found = {one for name in names for one in vars(importlib.import_module(name)).values() if isinstance(one, Api)}
    return sorted(found, key=lambda api: api.key)


def _tag(struct_type: type[msgspec.Struct]) -> object:
    return struct_type.__struct_config__.tag


def _layouts() -> Iterator[tuple[str, str]]:
    for api in native_apis():
        for version in range(api.min_version, api.max_version + 1):
            yield f"request {api.key} {api.name}, version {version}", describe(api.request, version)
            yield f"response {api.key} {api.name}, version {version}", describe(api.response, version)
    for request in RAY_REQUESTS:
        yield f"request {request.__name__} through Ray", describe(request)
    for record in get_args(metadata_records.Record):
        yield f"metadata record {_tag(record)}", f"level {record.required_level}: {describe(record)}"
    yield f"metadata snapshot, version {metadata_state.SNAPSHOT_VERSION}", describe(metadata_state._ImageSnapshot)
    for name, setting in BrokerConfig.all_settings().items():
        yield f"setting {name}", f"level {setting.level}: text"
    for message in get_args(raft_messages.AnyMessage):
        yield f"Raft message {_tag(message)}", describe(message)
    for name, stored in (("journal", raft_storage._JournalOp), ("snapshot", raft_messages.RaftSnapshot)):
        yield f"Raft {name}, version {raft_storage.FORMAT_VERSION}", describe(stored)
    for key in (OwnerKey, BarrierKey, *get_args(group_records.Key)):
        yield f"offsets topic key {_tag(key)!r}", describe(key)
    for value in (ShardOwner, *filter(_is_tagged, vars(group_records).values())):
        if isinstance(_tag(value), int):
            yield f"offsets topic value {value.__name__}, version {_tag(value)}", describe(value)
    for topic, module in (("share state", share_coordinator), ("transaction state", transaction_records)):
        for stored in filter(_is_tagged, vars(module).values()):
            if isinstance(_tag(stored), int):
                yield f"{topic} value {stored.__name__}, version {_tag(stored)}", describe(stored)
            else:
                yield f"{topic} key {_tag(stored)!r}", describe(stored)
    yield f"checkpoint, version {checkpoint.VERSION}", describe(checkpoint.Checkpoint)
    yield f"producer snapshot, version {checkpoint.VERSION}", describe(ProducerSnapshot)
    yield f"index entry, version {checkpoint.VERSION}", batch_header._ENTRY.format
    yield f"batch header, version {batch_header.FORMAT_VERSION}", ipc._HEADER.format
    for content in JSON_FILES:
        yield f"JSON file {content.__name__}, version {data_files.FORMAT_VERSION}", describe(content)


def _is_tagged(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, msgspec.Struct) and _tag(value) is not None


def current_layouts() -> dict[str, str]:
    """Returns the layouts of the code, by name."""
    return dict(sorted(_layouts()))


def read_snapshot() -> dict[str, Any]:
    """Returns the accepted `layouts`, the names of the `published` ones, and the highest `published_level`."""
    return json.loads(SNAPSHOT.read_text())


def broken_promises(snapshot: dict[str, Any], layouts: dict[str, str]) -> list[str]:
    """Returns the names of the layouts that a published release could not read although their version says it can."""
    broken = []
    for name, layout in layouts.items():
        level = re.match(r"level (\d+):", layout)
        if name in snapshot["published"]:
            if layout != snapshot["layouts"][name]:
                broken.append(name)
        elif level and int(level[1]) <= snapshot["published_level"]:
            broken.append(name)
    return broken
