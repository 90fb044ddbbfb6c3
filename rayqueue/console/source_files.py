"""The API behind the table of files on the page of a source.

Each request reads the whole ledger on a thread, so only a few of them may run at the same time.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import quote, unquote

import msgspec
from aiohttp import web

from rayqueue.common.health.stages import SourceFile, find_stage
from rayqueue.common.protocol.ledger import RetryRows
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Action
from rayqueue.console.http import json_response, read_body, read_id
from rayqueue.console.listing import Json
from rayqueue.console.visibility import sample_with_stage
from rayqueue.console.visitor import VISITOR, Needs, on_id, requires
from rayqueue.errors import StageNotFound
from rayqueue.server.network.slots import UserSlots

MAX_FILES = 100
MAX_REQUESTS = 4
MAX_REQUESTS_PER_USER = 2

_SLOTS = web.AppKey("ledger slots", UserSlots)

routes = web.RouteTableDef()


async def _requested_ledger(request: web.Request) -> str:
    """Returns the ledger of a file source, or "" if the group has none or the admin client finds another stage."""
    group_id = read_id(request)
    stage = find_stage((await sample_with_stage(request, group_id)).stages, group_id)
    if stage is None or stage.group_id != group_id or stage.kind != "files":
        return ""
    return stage.ledger


def _on_ledger(operation: Operation) -> Needs:
    async def needs(request: web.Request) -> list[Action]:
        ledger = await _requested_ledger(request)
        return [Action(operation, ResourceType.TOPIC, ledger)] if ledger else []

    return needs


async def _existing_ledger(request: web.Request) -> str:
    if not (ledger := await _requested_ledger(request)):
        raise StageNotFound(f"Group {read_id(request)!r} has no source of files that you can read here.")
    return ledger


@contextmanager
def _slot(request: web.Request) -> Iterator[None]:
    user = VISITOR.get().user
    request.app[_SLOTS].take(user)
    try:
        yield
    finally:
        request.app[_SLOTS].release(user)


def _describe_file(file: SourceFile) -> Json:
    """JSON cannot hold a path that is not valid UTF-8, so `id` has the exact path with percent signs."""
    exact = file.path.encode(errors="surrogateescape")
    return {**file.to_dict(), "path": exact.decode(errors="replace"), "id": quote(exact)}


@routes.get("/api/stage/files")
@requires(on_id(Operation.DESCRIBE, ResourceType.GROUP), _on_ledger(Operation.READ))
async def list_files(request: web.Request) -> web.Response:
    """Returns the first files of a source that are not done. Those with a problem come before the waiting ones."""
    visitor = VISITOR.get()
    ledger = await _existing_ledger(request)
    with _slot(request):
        files = await visitor.admin.list_files(read_id(request))
    files.sort(key=lambda file: file.state == "waiting")
    rows = list(map(_describe_file, files[:MAX_FILES]))
    may_retry = visitor.may(Operation.WRITE, ResourceType.TOPIC, ledger)
    return json_response({"rows": rows, "total": len(files), "may_retry": may_retry})


class _Retry(msgspec.Struct, forbid_unknown_fields=True):
    rows: RetryRows = "missing"
    file_id: str | None = None


@routes.post("/api/stage/files/retry")
@requires(on_id(Operation.DESCRIBE, ResourceType.GROUP), _on_ledger(Operation.READ), _on_ledger(Operation.WRITE))
async def retry_files(request: web.Request) -> web.Response:
    """Stores the request that a source reads one file again, or else all files with a problem."""
    retry = await read_body(request, _Retry)
    await _existing_ledger(request)
    paths = None if retry.file_id is None else [unquote(retry.file_id, errors="surrogateescape")]
    with _slot(request):
        retried = await VISITOR.get().admin.retry_files(read_id(request), paths, retry.rows)
    return json_response({"retried": len(retried)})


def setup(app: web.Application) -> None:
    """Adds the routes."""
    app[_SLOTS] = UserSlots("requests for the files of sources", "Retry later.", MAX_REQUESTS, MAX_REQUESTS_PER_USER)
    app.add_routes(routes)
