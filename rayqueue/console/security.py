"""The console's protections. They apply to every route, so that a new handler cannot forget one.

* If the cluster has a token, `/api/` and `/metrics` require it as a Bearer token, or a session cookie.
* Against DNS rebinding, the `Host` header must be an IP address or a known name, unless the request has the token.
* Against cross-site requests, fetch metadata and `Origin` must name this origin, and only JSON bodies are accepted.
* The Content-Security-Policy allows only the console's own files, and forbids framing.
* Read-only mode rejects every method except GET and HEAD, unless the handler is marked `@not_a_write`.

A session cookie is an expiry time with a signature, so it survives a restart of the console. It does not contain the
token. A ticket is a random value that can be exchanged for a session once. `rayqueue console` puts it into a URL.
"""

from __future__ import annotations

import hmac
import ipaddress
import secrets
import socket
import time
from fnmatch import fnmatchcase
from typing import TypeVar
from urllib.parse import urlsplit

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

import rayqueue
from rayqueue.console.context import CONTEXT
from rayqueue.console.http import json_response, read_body
from rayqueue.server.options import BrokerOptions

H = TypeVar("H", bound=Handler)

SESSION_LIFETIME_S = 7 * 24 * 3600
TICKET_LIFETIME_S = 60
MAX_TICKETS = 100

RESPONSE_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; font-src 'self'; "
        "connect-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'"
    ),
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}

_SESSION_PATH = "/api/session"
_LOGIN_PATH = "/api/login"
_not_writes: set[Handler] = set()

routes = web.RouteTableDef()


def not_a_write(handler: H) -> H:
    """Marks a POST or DELETE handler that changes nothing in the cluster, so that read-only mode allows it."""
    _not_writes.add(handler)
    return handler


def is_api_path(path: str) -> bool:
    """Returns whether a path returns data of the cluster. All other paths return static files."""
    return path.split("/")[1:2] in (["api"], ["metrics"])


class Authenticator:
    """Checks tokens, session cookies and tickets.

    Args:
        options: The console's options.
    """

    def __init__(self, options: BrokerOptions) -> None:
        # Browsers do not separate cookies by port, and one host can run the consoles of several clusters.
        self.cookie_name = f"rayqueue-{options.cluster_id[:12]}"
        self._token = options.token
        # The member token makes it impossible to guess a weak client token from a cookie.
        self._key = f"console session {options.member_token} {options.token}".encode()
        self._tickets: dict[str, float] = {}  # The expiry time of each ticket, oldest first.

    def is_token(self, text: str) -> bool:
        """Returns whether the cluster has a token, and it is `text`."""
        return self._token is not None and _equal(text.strip(), self._token)

    def has_bearer_token(self, request: web.Request) -> bool:
        """Returns whether a request has the token in its `Authorization` header."""
        scheme, _, token = request.headers.get("Authorization", "").partition(" ")
        return scheme.lower() == "bearer" and self.is_token(token)

    def is_authenticated(self, request: web.Request) -> bool:
        """Returns whether a request may access the cluster."""
        if self._token is None or self.has_bearer_token(request):
            return True
        cookie = request.cookies.get(self.cookie_name, "")
        expiry = cookie.partition(".")[0]
        return expiry.isascii() and _equal(cookie, self._session(expiry)) and time.time() < int(expiry)

    def start_session(self, request: web.Request, response: web.StreamResponse) -> None:
        """Sets the session cookie."""
        is_https = request.secure or request.headers.get("X-Forwarded-Proto") == "https"
        session = self._session(str(int(time.time()) + SESSION_LIFETIME_S))
        response.set_cookie(
            self.cookie_name, session, max_age=SESSION_LIFETIME_S, httponly=True, samesite="Strict", secure=is_https
        )

    def _session(self, expiry: str) -> str:
        return f"{expiry}.{hmac.digest(self._key, expiry.encode(), 'sha256').hex()}"

    def new_ticket(self) -> str:
        """Returns a ticket that is valid once, for `TICKET_LIFETIME_S`."""
        if len(self._tickets) >= MAX_TICKETS:
            del self._tickets[next(iter(self._tickets))]
        ticket = secrets.token_urlsafe(32)
        self._tickets[ticket] = time.monotonic() + TICKET_LIFETIME_S
        return ticket

    def redeem(self, ticket: str) -> bool:
        """Returns whether a ticket is valid, and invalidates it."""
        return time.monotonic() < self._tickets.pop(ticket, 0.0)


AUTHENTICATOR = web.AppKey("authenticator", Authenticator)


def _equal(given: str, secret: str) -> bool:
    return hmac.compare_digest(given.encode(errors="backslashreplace"), secret.encode())


def setup(app: web.Application) -> None:
    """Adds the protections and the routes for logging in."""
    app[AUTHENTICATOR] = Authenticator(app[CONTEXT].options)
    app.middlewares.append(_protect)
    app.on_response_prepare.append(_add_headers)
    app.add_routes(routes)


# Checks


@web.middleware
async def _protect(request: web.Request, handler: Handler) -> web.StreamResponse:
    options, authenticator = request.app[CONTEXT].options, request.app[AUTHENTICATOR]
    # A page that uses DNS rebinding cannot know the token, and Prometheus often uses the name of a service.
    if not authenticator.has_bearer_token(request):
        _check_host(request, options)
    if is_api_path(request.path):
        _check_same_origin(request, options)
        if request.path not in (_SESSION_PATH, _LOGIN_PATH) and not authenticator.is_authenticated(request):
            raise _unauthorized("The cluster requires its token. Log in, or send 'Authorization: Bearer <token>'.")
    if request.method not in ("GET", "HEAD") and request.match_info.http_exception is None:
        if request.content_type != "application/json":
            raise web.HTTPUnsupportedMediaType(text="The request must have the content type application/json.")
        if options.config.console_read_only and request.match_info.handler not in _not_writes:
            raise web.HTTPForbidden(text="The console is read-only, because the cluster sets console.read.only.")
    return await handler(request)


def _check_host(request: web.Request, options: BrokerOptions) -> None:
    host = _hostname("//" + request.headers.get("Host", ""))
    own_names = ["localhost", socket.gethostname().lower(), options.advertised_host.lower()]
    if options.external is not None:
        own_names.append(options.external.advertised_host.lower())
    if not (_is_ip_address(host) or host in own_names or _is_configured_host(host, options)):
        raise web.HTTPForbidden(
            text=f"The console does not accept the host name {host!r}. Use the node's IP address, or add the name to "
            "console.allowed.hosts with 'rayqueue config set'."
        )


def _check_same_origin(request: web.Request, options: BrokerOptions) -> None:
    # Browsers send fetch metadata only to HTTPS and loopback addresses. They send `Origin` with every write.
    site, origin = request.headers.get("Sec-Fetch-Site"), request.headers.get("Origin")
    if site is not None:
        is_link = request.path in ("/metrics", _LOGIN_PATH) and request.headers.get("Sec-Fetch-Mode") == "navigate"
        is_allowed = site in ("same-origin", "none") or is_link
    elif origin is not None:
        # A proxy can replace the `Host` header with the console's own address.
        is_allowed = origin.partition("://")[2] == request.host or _is_configured_host(_hostname(origin), options)
    else:
        is_allowed = True
    if not is_allowed:
        raise web.HTTPForbidden(text="The console does not accept requests from the pages of other sites.")


def _hostname(url: str) -> str:
    try:
        return (urlsplit(url).hostname or "").removesuffix(".")
    except ValueError:
        return ""


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _is_configured_host(host: str, options: BrokerOptions) -> bool:
    patterns = (options.config.console_allowed_hosts or "").lower().split(",")
    return bool(host) and any(fnmatchcase(host, pattern.strip()) for pattern in patterns)


def _unauthorized(message: str) -> web.HTTPUnauthorized:
    return web.HTTPUnauthorized(text=message, headers={"WWW-Authenticate": "Bearer"})


async def _add_headers(request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(RESPONSE_HEADERS)
    response.headers.setdefault("Cache-Control", "no-store" if is_api_path(request.path) else "no-cache")


# Routes


class _Login(msgspec.Struct):
    token: str


@routes.get(_SESSION_PATH)
async def describe_session(request: web.Request) -> web.Response:
    """Returns whether the browser must log in. If it need not, the result also describes the console."""
    options = request.app[CONTEXT].options
    is_authenticated = request.app[AUTHENTICATOR].is_authenticated(request)
    session: dict[str, object] = {"token_required": options.token is not None, "authenticated": is_authenticated}
    if is_authenticated:
        session |= {
            "read_only": options.config.console_read_only,
            "cluster": options.name,
            "cluster_id": options.cluster_id,
            "version": rayqueue.__version__,
        }
    return json_response(session)


@routes.post(_SESSION_PATH)
@not_a_write
async def log_in(request: web.Request) -> web.Response:
    """Exchanges the token for a session cookie."""
    authenticator = request.app[AUTHENTICATOR]
    if not authenticator.is_token((await read_body(request, _Login)).token):
        raise _unauthorized("The token is not correct.")
    response = json_response({})
    authenticator.start_session(request, response)
    return response


@routes.delete(_SESSION_PATH)
@not_a_write
async def log_out(request: web.Request) -> web.Response:
    """Deletes the session cookie."""
    response = json_response({})
    response.del_cookie(request.app[AUTHENTICATOR].cookie_name)
    return response


@routes.post("/api/tickets")
@not_a_write
async def create_ticket(request: web.Request) -> web.Response:
    """Returns the path that logs one browser in. It needs the token, so that a session cannot renew itself."""
    authenticator = request.app[AUTHENTICATOR]
    if not authenticator.has_bearer_token(request):
        raise _unauthorized("A ticket requires 'Authorization: Bearer <token>'.")
    return json_response({"path": f"{_LOGIN_PATH}?ticket={authenticator.new_ticket()}"})


@routes.get(_LOGIN_PATH, allow_head=False)
async def redeem_ticket(request: web.Request) -> web.Response:
    """Exchanges a ticket for a session cookie. After an invalid ticket, the start page asks for the token."""
    response = web.Response(status=303, headers={"Location": "/"})
    authenticator = request.app[AUTHENTICATOR]
    if authenticator.redeem(request.query.get("ticket", "")):
        authenticator.start_session(request, response)
    return response
