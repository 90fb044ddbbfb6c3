"""Calls every route of the console without a login, without each required permission, and with exactly those."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple
from unittest.mock import MagicMock

import pyarrow as pa
import pytest
from aiohttp import web

import rayqueue
from rayqueue.console.app import create_app
from rayqueue.console.visitor import needs_of
from tests.common.security.support import PASSWORD, TOKEN, SecureEnv
from tests.console.stored_source import StoredSource
from tests.console.support import Api
from tests.server.schema_registry.support import Rest, basic
from tests.support.env import unique_name
from tests.support.queue_support import reject
from tests.support.stored_stage import StoredStage, store_ended_stage


def create_idle_app() -> web.Application:
    """Returns the application without a cluster behind it."""
    return create_app(MagicMock(spawn=lambda coroutine: coroutine.close()))


ROUTES = {
    f"{route.method} {route.resource.canonical}": route
    for route in create_idle_app().router.routes()
    if route.method != "HEAD"  # It has the handler of GET.
}
PUBLIC = {
    *("GET /api/session", "POST /api/session", "DELETE /api/session", "GET /api/login", "GET /api/challenge"),
    *("GET /static", "GET /vendor/chart.js", "GET /{view}"),
}


# Each of these functions creates a resource with a given name.


def nothing(env: SecureEnv, name: str) -> None:
    pass


def topic(env: SecureEnv, name: str) -> None:
    env.admin.create_topic(name)
    env.fill(name, 1)


def typed_topic(env: SecureEnv, name: str) -> None:
    env.admin.create_topic(name, schema=pa.schema({"id": pa.int64()}))


def group(env: SecureEnv, name: str) -> None:
    topic(env, name)
    store_ended_stage(env.superuser, name, name, 1, target=name)


def queue(env: SecureEnv, name: str) -> None:
    items = rayqueue.Queue(name=name, **env.superuser)
    items.put(1)
    reject(items, 1)
    items.shutdown()


def stage(env: SecureEnv, name: str) -> None:
    topic(env, name)
    env.admin.create_topic(f"dlq.{name}")
    StoredStage(env.superuser, name, name, name, dead_letter_topic=f"dlq.{name}").give_up(1)


def source(env: SecureEnv, name: str) -> None:
    env.admin.create_topic(name)
    StoredSource(env.superuser, name, "/landing", name).close()


def subject(env: SecureEnv, name: str) -> None:
    Rest(env.cluster.schema_registry_url, basic("any", TOKEN)).register(f"{name}-value", '"string"')


def user(env: SecureEnv, name: str) -> None:
    env.admin.create_user(name)


def transaction(env: SecureEnv, name: str) -> None:
    env.admin.create_topic(name)
    producer = env.open(rayqueue.Producer(transactional_id=name, **env.superuser))
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(name, b"open").result()


class Case(NamedTuple):
    """A request that succeeds. NAME stands for the name of the resource, which is also the query parameter `id`.

    Without the permissions in `context`, the resource is invisible, so the status is 404 instead of 403.
    """

    permissions: list[str]
    create: Callable[[SecureEnv, str], None] = nothing
    body: Any = None
    status: int = 200
    query: Mapping[str, str] = {}
    context: Sequence[str] = ()


READ = Case(["read topic NAME"], topic)
SEES_STAGE = ["describe topic NAME", "describe topic dlq.NAME"]
SEES_SOURCE = ["describe topic NAME", "describe topic NAME.ledger"]
NEW_FIELD = {"add": [["added", "string"]]}
ACL = {"user": "another", "operation": "read", "resource_type": "topic", "name": "another"}
CASES = {
    **dict.fromkeys(["GET /api/changes", "GET /api/query", "GET /api/topics", "GET /api/topic-names"], Case([])),
    **dict.fromkeys(["GET /api/groups", "GET /api/queues", "GET /api/stages", "GET /api/transactions"], Case([])),
    "GET /metrics": Case(["describe cluster"]),
    "GET /api/overview": Case(["describe cluster"]),
    "POST /api/topics": Case(["create topic NAME"], body={"name": "NAME"}),
    "GET /api/topics/{topic}": Case(["describe topic NAME"], topic),
    "PATCH /api/topics/{topic}": Case(
        ["alter topic NAME", "alter_configs topic NAME"], topic, {"partitions": 2, "settings": {"retention.ms": None}}
    ),
    "DELETE /api/topics/{topic}": Case(["delete topic NAME"], topic),
    "GET /api/topics/{topic}/messages": READ,
    "GET /api/topics/{topic}/messages/{partition}/{offset}": READ,
    "GET /api/topics/{topic}/messages/{partition}/{offset}/dead-letter": READ,
    "GET /api/topics/{topic}/tail": READ,
    "GET /api/topics/{topic}/export": READ,
    "POST /api/topics/{topic}/query": READ._replace(body={"sql": "SELECT value FROM records"}),
    "GET /api/topics/{topic}/rescued": Case(["read topic NAME"], typed_topic),
    "POST /api/topics/{topic}/messages": Case(["write topic NAME"], topic, {"value": "new"}),
    "POST /api/topics/{topic}/messages/{partition}/{offset}/resend": Case(
        ["read topic NAME", "write topic NAME"], topic, {"topic": "NAME"}
    ),
    "GET /api/topics/{topic}/schema": Case(["describe topic NAME"], typed_topic),
    "POST /api/topics/{topic}/schema/preview": Case(["alter topic NAME"], typed_topic, NEW_FIELD),
    "POST /api/topics/{topic}/schema": Case(["alter topic NAME"], typed_topic, {"change": NEW_FIELD, "version": 2}),
    "GET /api/group": Case(["describe group NAME"], group),
    "DELETE /api/group": Case(["delete group NAME"], group),
    "POST /api/group/reset-preview": Case(
        ["describe group NAME", "describe topic NAME"], group, {"to": "earliest", "topic": "NAME"}
    ),
    "POST /api/group/reset": Case(
        ["read group NAME", "read topic NAME"], group, [{"topic": "NAME", "partition": 0, "before": 1, "after": 0}]
    ),
    "GET /api/queues/{queue}": Case(["describe topic NAME", "describe group NAME"], queue),
    "DELETE /api/queues/{queue}": Case(["delete topic NAME", "delete topic dlq.NAME"], queue),
    "GET /api/dead-letters": Case(
        ["describe_configs group NAME", "read topic dlq.NAME", "describe group dlq.NAME"], queue
    ),
    "POST /api/dead-letters/resend": Case(
        [
            *("describe_configs group NAME", "describe group NAME", "write topic NAME"),
            *("read topic dlq.NAME", "read group dlq.NAME"),
        ],
        queue,
        {},
    ),
    "GET /api/stage": Case(["describe group NAME"], stage, context=SEES_STAGE),
    "GET /api/stage/dead-letters": Case(["describe group NAME", "read topic dlq.NAME"], stage, context=SEES_STAGE),
    "POST /api/stage/dead-letters/resend": Case(
        ["read group NAME", "read topic dlq.NAME"], stage, {}, context=SEES_STAGE
    ),
    "GET /api/pipeline": Case([]),
    "GET /api/stage/files": Case(["describe group NAME", "read topic NAME.ledger"], source, context=SEES_SOURCE),
    "POST /api/stage/files/retry": Case(
        ["describe group NAME", "read topic NAME.ledger", "write topic NAME.ledger"], source, {}, context=SEES_SOURCE
    ),
    "POST /api/transactions/abort": Case(["write transactional_id NAME"], transaction),
    "POST /api/transactions/abort-hanging": Case(["alter cluster"], query={"producer_id": "1"}),
    "GET /api/subjects": Case([]),
    "GET /api/subject": Case(["describe topic NAME"], subject, query={"id": "NAME-value"}),
    "GET /api/users": Case(["describe cluster"]),
    "POST /api/users": Case(["alter cluster"], body={"name": "NAME", "password": PASSWORD}),
    "PATCH /api/users": Case(["alter cluster"], user, {"password": PASSWORD}),
    "DELETE /api/users": Case(["alter cluster"], user),
    "GET /api/acls": Case(["describe cluster"]),
    "POST /api/acls": Case(["alter cluster"], body=ACL),
    "DELETE /api/acls": Case(["alter cluster"], query=ACL),
    "GET /api/settings": Case(["describe_configs cluster"]),
    "PATCH /api/settings": Case(["alter_configs cluster"], body={"settings": {"console.allowed.hosts": "NAME"}}),
}


def call(api: Api, route: str, name: str) -> tuple[int, bytes]:
    """Returns the status and the body. Of an event stream, it returns the name of the first event."""
    method, path = route.split()
    path = path.format(topic=name, queue=name, partition=0, offset=0)
    body = json.loads(json.dumps(CASES[route].body).replace("NAME", name))
    query = {key: value.replace("NAME", name) for key, value in {"id": "NAME", **CASES[route].query}.items()}
    with api.open(method, path, body, **query) as response:
        is_stream = response.headers["Content-Type"] == "text/event-stream"
        return response.status, response.readline() if is_stream else response.read()


def test_every_route_is_public_or_has_a_case() -> None:
    assert {name for name, route in ROUTES.items() if needs_of(route) is None} == PUBLIC
    assert ROUTES.keys() - PUBLIC == CASES.keys()


def test_console_does_not_start_with_an_undeclared_route() -> None:
    async def forgotten(request: web.Request) -> web.Response:
        return web.Response()

    app = create_idle_app()
    app.router.add_get("/api/forgotten", forgotten)
    with pytest.raises(LookupError):
        asyncio.run(web.AppRunner(app).setup())


@pytest.fixture(scope="module")
def visitor(secure: SecureEnv) -> tuple[str, Api]:
    user = secure.user()
    return user, Api(secure.cluster.console_url).log_in(user, PASSWORD)


@pytest.mark.slow
@pytest.mark.parametrize("route", sorted(ROUTES.keys() - PUBLIC))
def test_route_needs_exactly_its_permissions(secure: SecureEnv, visitor: tuple[str, Api], route: str) -> None:
    (user, api), case, name = visitor, CASES[route], unique_name("resource")
    permissions = [permission.replace("NAME", name) for permission in case.permissions]
    secure.admin.delete_acls(secure.admin.list_acls(user=user))
    assert call(Api(api.url), route, name)[0] == 401

    if permissions:
        denial = call(api, route, name)
        assert denial[0] == 403
        case.create(secure, name)
        assert call(api, route, name) == denial  # It does not show whether the resource exists.
        secure.allow(user, *permissions)
    if case.context:
        assert Api(api.url, TOKEN).request("PATCH", f"/api/topics/{name}", {}).status == 200
        assert call(api, route, name)[0] == 404
        secure.allow(user, *(permission.replace("NAME", name) for permission in case.context))
    for permission in permissions:
        secure.revoke(user, permission)
        assert call(api, route, name)[0] == 403, permission
        secure.allow(user, permission)

    if route.startswith("GET") and case.create not in (nothing, subject):  # An empty change takes a new sample.
        assert Api(api.url, TOKEN).request("PATCH", f"/api/topics/{name}", {}).status == 200
    status, body = call(api, route, name)
    assert status == case.status and b"event: failure" not in body, body
