"""The API for the history of a topic's schema, and for changing it."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import msgspec
import pyarrow as pa
from aiohttp import web

from rayqueue.client.admin.schema_changes import SchemaVersion, describe_versions
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.common.format.schema.log_schema import field_tree
from rayqueue.common.metadata.responses import describe_topic
from rayqueue.common.security.acls import Operation
from rayqueue.console.context import CONTEXT
from rayqueue.console.http import json_response, read_body, read_query
from rayqueue.console.sampler import SAMPLER
from rayqueue.console.visitor import VISITOR, on_topic, requires
from rayqueue.errors import ConfigError

# A field's path with dots, or its names from the column down.
Path = str | tuple[str, ...]

routes = web.RouteTableDef()


def describe_columns(columns: pa.Schema) -> list[dict[str, Any]]:
    """Returns the name, the type and the nullability of each column."""
    return [{"name": field.name, "type": str(ColumnType(field)), "nullable": field.nullable} for field in columns]


def _describe_version(version: SchemaVersion) -> dict[str, Any]:
    return {
        "version": version.version,
        "changes": version.changes,
        "time_ms": version.timestamp and round(1000 * version.timestamp.timestamp()),
        "key_column": version.key_column,
    }


class _Version(msgspec.Struct):
    version: int | None = None


@routes.get("/api/topics/{topic}/schema")
@requires(on_topic(Operation.DESCRIBE))
async def describe_schema(request: web.Request) -> web.Response:
    """Returns all versions, newest first, and the columns of one version. The default is the current one."""
    context = request.app[CONTEXT]
    name = request.match_info["topic"]
    await context.wait_for_topic(name)
    definition = describe_topic(context.state, context.state.topics[name]).schema
    requested = read_query(request, _Version).version
    number = definition.version if requested is None else requested
    if not 1 <= number <= definition.version:
        raise web.HTTPNotFound(text=f"Topic {name!r} has no schema version {number}.")

    def describe() -> dict[str, Any]:
        versions = list(map(_describe_version, describe_versions(definition)))
        columns = describe_columns(field_tree(definition.at_version(number)).columns())
        return {**versions[number - 1], "columns": columns, "history": versions[::-1]}

    return json_response(await asyncio.to_thread(describe))


class SchemaChange(msgspec.Struct, forbid_unknown_fields=True):
    """The arguments of `AdminClient.alter_topic_schema`. A mapping is a list of pairs, and a type is text."""

    add: list[tuple[Path, str]] = []
    rename: list[tuple[Path, str]] = []
    drop: list[Path] = []
    widen: list[tuple[Path, str]] = []
    make_optional: list[Path] = []


class _ConfirmedChange(msgspec.Struct, forbid_unknown_fields=True):
    """A change, with the version that its preview has returned."""

    change: SchemaChange
    version: int


async def _alter(request: web.Request, change: SchemaChange, dry_run: bool) -> SchemaVersion:
    for pairs in (change.add, change.rename, change.widen):
        for path, count in Counter(path for path, _ in pairs).items():
            if count > 1:
                raise ConfigError(f"The field {path!r} is given more than once.")
    return await VISITOR.get().admin.alter_topic_schema(
        request.match_info["topic"],
        add=dict(change.add),
        rename=dict(change.rename),
        drop=change.drop,
        widen=dict(change.widen),
        make_optional=change.make_optional,
        dry_run=dry_run,
    )


@routes.post("/api/topics/{topic}/schema/preview")
@requires(on_topic(Operation.ALTER))
async def preview_change(request: web.Request) -> web.Response:
    """Returns the version that a change would create."""
    result = await _alter(request, await read_body(request, SchemaChange), dry_run=True)
    # `SchemaVersion.schema` would resolve extension types, which the console never does.
    return json_response({**_describe_version(result), "columns": describe_columns(result.opaque_columns)})


@routes.post("/api/topics/{topic}/schema")
@requires(on_topic(Operation.ALTER))
async def apply_change(request: web.Request) -> web.Response:
    """Applies a change. The response has status 409 if the schema has changed since the preview."""
    confirmed = await read_body(request, _ConfirmedChange)
    if (await _alter(request, confirmed.change, dry_run=True)).version != confirmed.version:
        raise web.HTTPConflict(text="The schema has changed since the preview. Preview your change again.")
    result = await _alter(request, confirmed.change, dry_run=False)
    await request.app[SAMPLER].sample(max_age_s=0)
    return json_response(_describe_version(result))
