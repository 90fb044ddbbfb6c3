"""The API of the Query page. Each query runs in a new process, which `query_worker` describes.

DuckDB's own limits cover neither all of its allocations nor all of its loops. A separate process can be given a hard
memory limit and can be killed, so that no query takes the metrics down. It holds no token, only a
password that has the permissions of the visitor.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys

import msgspec
from aiohttp import web

from rayqueue.common.security.acls import Operation
from rayqueue.common.util.dependencies import QUERY
from rayqueue.console.http import json_response, read_body, read_query
from rayqueue.console.query_source import QueryRequest
from rayqueue.console.query_worker import MAX_ROWS, QueryFailure
from rayqueue.console.reader import RecordSelection
from rayqueue.console.security import not_a_write
from rayqueue.console.visitor import VISITOR, on_topic, requires
from rayqueue.errors import BrokerNotAvailable, ConfigError, from_code
from rayqueue.server.network.slots import UserSlots

log = logging.getLogger(__name__)

TIMEOUT_S = 30.0
MAX_CONCURRENT_QUERIES = 2
MAX_QUERIES_PER_USER = 1
# The Query page cancels its running query and immediately sends the next one, while the process is still exiting.
SLOT_WAIT_S = 2.0

_SLOTS = web.AppKey("query slots", UserSlots)

routes = web.RouteTableDef()


class _Statement(msgspec.Struct):
    sql: str


def setup(app: web.Application) -> None:
    """Adds the routes."""
    app[_SLOTS] = UserSlots("running queries", "Retry later.", MAX_CONCURRENT_QUERIES, MAX_QUERIES_PER_USER)
    app.add_routes(routes)


@routes.get("/api/query")
@requires()
async def describe_queries(request: web.Request) -> web.Response:
    """Returns whether queries are available, and their limits."""
    message = QUERY.problem()
    return json_response({"available": not message, "message": message, "max_rows": MAX_ROWS, "timeout_s": TIMEOUT_S})


@routes.post("/api/topics/{topic}/query")
@requires(on_topic(Operation.READ))
@not_a_write
async def run_query(request: web.Request) -> web.Response:
    """Runs one SELECT statement on the selected records. The process is killed if the client disconnects."""
    QUERY.require()
    sql = (await read_body(request, _Statement)).sql
    selection = read_query(request, RecordSelection)
    visitor = VISITOR.get()
    slots = request.app[_SLOTS]
    query = QueryRequest(visitor.client_settings(), request.match_info["topic"], selection, sql, TIMEOUT_S)
    await slots.wait(visitor.user, SLOT_WAIT_S)
    try:
        slots.take(visitor.user)
    except BrokerNotAvailable as error:
        raise web.HTTPTooManyRequests(text=str(error)) from None
    try:
        return web.Response(body=await _run_worker(query), content_type="application/json")
    finally:
        slots.release(visitor.user)


async def _run_worker(query: QueryRequest) -> bytes:
    environment = {
        # The loader and OpenSSL may need these. The console's other variables can contain credentials.
        **{name: value for name, value in os.environ.items() if name.startswith(("LD_", "DYLD_", "SSL_CERT_"))},
        "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path)),
        # Other allocators and unused threads reserve memory that would count against the limit.
        "ARROW_DEFAULT_MEMORY_POOL": "system",
        "OMP_NUM_THREADS": "1",
        "OPENBLAS_NUM_THREADS": "1",
    }
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-P",
        "-m",
        "rayqueue.console.query_worker",
        stdin=pipe,
        stdout=pipe,
        stderr=pipe,
        env=environment,
    )
    try:
        async with asyncio.timeout(query.timeout_s):
            output, errors = await process.communicate(msgspec.json.encode(query))
    except TimeoutError:
        raise ConfigError(
            f"The query did not finish within {query.timeout_s:g} s. Select one partition or fewer offsets."
        ) from None
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode:
        log.warning("A query exited with status %d: %s", process.returncode, errors[-2000:].decode(errors="replace"))
        raise ConfigError("The query's process failed, probably because it ran out of memory. Select a smaller range.")
    if (failure := msgspec.json.decode(output, type=QueryFailure)).message:
        raise from_code(failure.code, failure.message)
    return output
