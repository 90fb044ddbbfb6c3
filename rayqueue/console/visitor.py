"""`Visitor`, the person behind one request, and `requires`, which declares the permissions that a route needs.

The console checks the declared permissions before it calls a handler. The handler then changes the cluster and reads
records only through the visitor's clients, so the brokers check each of their requests too.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterable
from contextvars import ContextVar
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler

from rayqueue import aio
from rayqueue.common.security.acls import CLUSTER_NAME, OPERATIONS, Operation, ResourceType
from rayqueue.common.security.caller import Action
from rayqueue.common.security.delegation import Delegation
from rayqueue.console.context import ConsoleContext
from rayqueue.console.http import read_id

# Returns the actions that a request needs.
Needs = Callable[[web.Request], Awaitable[Iterable[Action]]]

# The clients of one request can open connections for this long.
DELEGATION_LIFETIME_S = 24 * 3600


class Visitor:
    """A user or the superuser, at the address of a browser.

    Args:
        context: The console's context.
        user: The name of the user, or None for the superuser.
        host: The IP address of the browser.
    """

    def __init__(self, context: ConsoleContext, user: str | None, host: str) -> None:
        self.user = user
        self.host = host
        self._caller = None if user is None else context.access.create_caller(user, host, host)
        self._context = context
        self._admin: aio.AdminClient | None = None

    def may(self, operation: Operation, kind: ResourceType, name: str | bytes = CLUSTER_NAME) -> bool:
        """Returns whether the visitor may perform an operation. Use it to filter a response."""
        return self._caller is None or self._caller.may(operation, kind, name)

    def operations(self, kind: ResourceType, name: str = CLUSTER_NAME) -> list[Operation]:
        """Returns the operations that the visitor may perform on a resource. A page offers only their actions."""
        return [operation for operation in OPERATIONS[kind] if self.may(operation, kind, name)]

    def may_create_topics(self) -> bool:
        """Returns whether the visitor may create a topic with at least one name."""
        if self.user is None or self.may(Operation.CREATE, ResourceType.CLUSTER):
            return True
        return self._context.state.authorizer.authorize_any_topic(self.user, self.host, Operation.CREATE)

    def require(self, actions: Iterable[Action]) -> None:
        """Raises `AuthorizationError` and adds an entry to the audit log, unless the current ACLs allow all actions."""
        if self.user is not None:
            # A caller remembers the actions that it has allowed, so each check needs a new one.
            caller = self._context.access.create_caller(self.user, self.host, self.host)
            for action in actions:
                caller.require(*action)

    def client_settings(self) -> dict[str, Any]:
        """Returns the settings of a client that has exactly the visitor's permissions. They contain no token."""
        delegation = Delegation(self.user, self.host, int(time.time()) + DELEGATION_LIFETIME_S)
        password = delegation.password(self._context.options.member_token)
        return self._context.login_settings(self.user or "superuser", password)

    @property
    def admin(self) -> aio.AdminClient:
        """An admin client with the visitor's permissions, which lasts until the end of the request."""
        if self._admin is None:
            self._admin = aio.AdminClient(self.client_settings())
        return self._admin

    async def close(self) -> None:
        """Closes the admin client."""
        if self._admin is not None:
            await self._admin.close()


# aiohttp handles each request in a task of its own.
VISITOR: ContextVar[Visitor] = ContextVar("visitor")

# The needs of each handler, or None if it does not even need a login.
_declared: dict[Handler, tuple[Needs, ...] | None] = {}


def requires[H: Handler](*needs: Needs) -> Callable[[H], H]:
    """Declares the permissions of a handler. Without any, it needs only a login, and must filter its response."""

    def declare(handler: H) -> H:
        _declared[handler] = needs
        return handler

    return declare


def public[H: Handler](handler: H) -> H:
    """Declares that a handler needs no login. Its request has no `VISITOR`."""
    _declared[handler] = None
    return handler


def needs_of(route: web.AbstractRoute) -> tuple[Needs, ...] | None:
    """Returns the declared needs of a route, or None if it is public.

    Raises:
        LookupError: The route has no declaration.
    """
    if isinstance(route.resource, web.StaticResource):
        return None
    if route.handler not in _declared:
        raise LookupError(f"{route} does not declare its permissions. Add @requires or @public to its handler.")
    return _declared[route.handler]


def on_cluster(operation: Operation) -> Needs:
    """Needs an operation on the cluster."""

    async def needs(request: web.Request) -> list[Action]:
        return [Action(operation)]

    return needs


def on_topic(operation: Operation, variable: str = "topic") -> Needs:
    """Needs an operation on the topic that a variable of the path names. Like every client, it needs DESCRIBE too."""

    async def needs(request: web.Request) -> list[Action]:
        return [
            Action(one, ResourceType.TOPIC, request.match_info[variable]) for one in (operation, Operation.DESCRIBE)
        ]

    return needs


def on_id(operation: Operation, kind: ResourceType) -> Needs:
    """Needs an operation on the group or the transactional id in the query parameter `id`."""

    async def needs(request: web.Request) -> list[Action]:
        return [Action(operation, kind, read_id(request))]

    return needs
