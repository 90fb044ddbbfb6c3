"""The console's protections. They apply to every route, so that a new handler cannot forget one.

* `/api/` and `/metrics` require the Bearer token or a session cookie, unless the cluster admits the peer as its owner.
* A user needs the permissions that the route declares. A read ends when its user loses one of them, or its session.
* Against DNS rebinding, the `Host` header must be an IP address or a known name, unless the request has the token.
* Against cross-site requests, fetch metadata and `Origin` must name this origin, and only JSON bodies are accepted.
* The Content-Security-Policy allows only the console's own files, and forbids framing.
* Read-only mode rejects every method except GET and HEAD, unless the handler is marked `@not_a_write`.

The superuser's cookie is an expiry time with a signature, so it survives a restart of the console. It does not contain
the token. A ticket is a challenge of the console with the proof of the token. It can be exchanged for that cookie once.
`rayqueue console` puts it into a URL. The cookie of a user is the key of a session in `sessions`.
"""

from __future__ import annotations

import asyncio
import hmac
import ipaddress
import secrets
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from weakref import WeakKeyDictionary

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from rayqueue.common.config.broker import ip_networks
from rayqueue.common.metadata.records import Record
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.security.acls import MAX_USER_CHARACTERS, ResourceType, canonical_host
from rayqueue.common.security.sasl import wrong_credentials
from rayqueue.common.security.token_proof import ticket_for
from rayqueue.common.util.version import __version__
from rayqueue.console.context import CONTEXT, ConsoleContext
from rayqueue.console.http import json_response, read_body
from rayqueue.console.sessions import LoginSession, UserSessions
from rayqueue.console.visitor import VISITOR, Needs, Visitor, needs_of, public
from rayqueue.errors import AuthenticationError, AuthorizationError
from rayqueue.server.cluster.options import BrokerOptions
from rayqueue.server.network.access import is_same_secret
from rayqueue.server.network.audit import AuditEvent
from rayqueue.server.network.guesses import Guess
from rayqueue.server.network.listener import Listener, ListenerName
from rayqueue.server.network.web_origins import FORWARDING_HEADERS, host_name, is_configured_host

SESSION_LIFETIME_S = 7 * 24 * 3600
TICKET_LIFETIME_S = 60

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
_CHALLENGE_PATH = "/api/challenge"
_LISTENER = Listener(ListenerName.INTERNAL)  # The console has no other kind.
_not_writes: set[Handler] = set()

routes = web.RouteTableDef()


def not_a_write[H: Handler](handler: H) -> H:
    """Marks a POST or DELETE handler that changes nothing in the cluster, so that read-only mode allows it."""
    _not_writes.add(handler)
    return handler


def is_api_path(path: str) -> bool:
    """Returns whether a path returns data of the cluster. All other paths return static files."""
    return path.split("/")[1:2] in (["api"], ["metrics"])


class Authenticator:
    """Checks tokens, session cookies and tickets.

    Args:
        context: The console's context.

    Attributes:
        sessions: The sessions of users.
        watchers: Functions that are called whenever a permission or a session may have ended.
    """

    def __init__(self, context: ConsoleContext) -> None:
        options = context.options
        self.sessions = UserSessions(context)
        self.watchers: set[Callable[[], None]] = set()
        # Browsers do not separate cookies by port, and one host can run the consoles of several clusters.
        self.cookie_name = f"rayqueue-{options.cluster_id[:12]}"
        self._token = options.token
        # The member token makes it impossible to guess a weak client token from a cookie.
        self._key = f"console session {options.member_token} {options.token}".encode()
        self._challenge_key = secrets.token_bytes()  # A restart forgets the used challenges, so it must end all.
        self._used_challenges: dict[str, float] = {}  # The expiry time of each.
        self._context = context
        self._is_owner: WeakKeyDictionary[asyncio.BaseTransport, bool] = WeakKeyDictionary()

    def is_token(self, text: str) -> bool:
        """Returns whether `text` is the cluster's token."""
        return is_same_secret(text.strip(), self._token)

    def token_guess(self, text: str) -> Guess[LoginSession | None]:
        """Returns the guess that `text` is the token. The superuser has no session, so its result is None."""

        async def verify() -> None:
            if not self.is_token(text):
                raise wrong_credentials()

        return Guess(None, verify)

    async def limit_bearer_guesses(self, request: web.Request) -> None:
        """Waits for the turn of a request's Bearer token. Before that, nothing may depend on `has_bearer_token`."""
        if token := _bearer_token(request):
            with suppress(AuthenticationError):  # The request may have a cookie. Otherwise, `_protect` rejects it.
                await _verify(request, [self.token_guess(token)])

    def has_bearer_token(self, request: web.Request) -> bool:
        """Returns whether a request has the token in its `Authorization` header."""
        return self.is_token(_bearer_token(request))

    def is_authenticated(self, request: web.Request) -> bool:
        """Returns whether a request may access the cluster."""
        return self.user_session(request) is not None or self.is_superuser(request)

    def is_owner(self, request: web.Request) -> bool:
        """Returns whether the cluster admits a request because of the Unix user that has sent it."""
        transport = request.transport
        if transport is None or any(name in request.headers for name in FORWARDING_HEADERS):
            return False
        if transport not in self._is_owner:
            self._is_owner[transport] = self._context.access.is_owner(_LISTENER, transport)
        return self._is_owner[transport]

    def is_superuser(self, request: web.Request) -> bool:
        """Returns whether a request without the session of a user is the superuser's."""
        if self.is_owner(request) or self.has_bearer_token(request):
            return True
        cookie = request.cookies.get(self.cookie_name, "")
        expiry = cookie.partition(".")[0]
        return expiry.isascii() and is_same_secret(cookie, _signed(self._key, expiry)) and time.time() < int(expiry)

    def user_session(self, request: web.Request) -> LoginSession | None:
        """Returns the session of a request's user, or None. The Bearer token takes precedence over a cookie."""
        return None if self.has_bearer_token(request) else self.sessions.find(request.cookies.get(self.cookie_name, ""))

    def on_metadata(self, state: ClusterState, records: list[Record], index: int, is_snapshot: bool) -> None:
        """Ends the sessions and the reads that a change of the metadata has revoked."""
        self.sessions.on_metadata(state, records, index, is_snapshot)
        self.notify_watchers()

    def notify_watchers(self) -> None:
        """Calls the `watchers`."""
        for watcher in list(self.watchers):
            watcher()

    def set_cookie(
        self, request: web.Request, response: web.StreamResponse, session: LoginSession | None = None
    ) -> None:
        """Sets the cookie for the session of a user, or else for the superuser."""
        is_https = request.secure or request.headers.get("X-Forwarded-Proto") == "https"
        value = session.key if session else _signed(self._key, str(int(time.time()) + SESSION_LIFETIME_S))
        response.set_cookie(
            self.cookie_name, value, max_age=SESSION_LIFETIME_S, httponly=True, samesite="Strict", secure=is_https
        )

    def new_challenge(self) -> str:
        """Returns the challenge for one ticket. Any peer can request it, so it is signed instead of stored."""
        return _signed(self._challenge_key, f"{secrets.token_hex(16)}_{time.monotonic() + TICKET_LIFETIME_S:.3f}")

    async def redeem(self, ticket: str) -> None:
        """Invalidates a ticket. Raises `AuthenticationError` if it is wrong, has been used or has expired."""
        challenge = ticket.rpartition(".")[0]
        content = challenge.rpartition(".")[0]
        if not (ticket.isascii() and is_same_secret(challenge, _signed(self._challenge_key, content))):
            raise wrong_credentials()
        now_s, expiry_s = time.monotonic(), float(content.partition("_")[2])
        is_fresh = now_s < expiry_s and challenge not in self._used_challenges
        if not (is_fresh and is_same_secret(ticket, ticket_for(self._token, challenge))):
            raise wrong_credentials()
        self._used_challenges = {used: end_s for used, end_s in self._used_challenges.items() if now_s < end_s}
        self._used_challenges[challenge] = expiry_s


AUTHENTICATOR = web.AppKey("authenticator", Authenticator)


def _bearer_token(request: web.Request) -> str:
    scheme, _, token = request.headers.get("Authorization", "").partition(" ")
    return token if scheme.lower() == "bearer" else ""


def _signed(key: bytes, text: str) -> str:
    return f"{text}.{hmac.digest(key, text.encode(), 'sha256').hex()}"


def setup(app: web.Application) -> None:
    """Adds the protections and the routes for logging in."""
    authenticator = app[AUTHENTICATOR] = Authenticator(app[CONTEXT])
    app[CONTEXT].metadata_listeners.append(authenticator.on_metadata)
    app.middlewares.append(_protect)
    app.on_startup.append(_check_declarations)
    app.on_response_prepare.append(_add_headers)
    app.add_routes(routes)


# Checks


async def _check_declarations(app: web.Application) -> None:
    """Keeps the console from starting if a route does not declare its permissions."""
    for route in app.router.routes():
        needs_of(route)


@web.middleware
async def _protect(request: web.Request, handler: Handler) -> web.StreamResponse:
    options = request.app[CONTEXT].options
    authenticator = request.app[AUTHENTICATOR]
    # A page that uses DNS rebinding cannot know the token, and Prometheus often uses the name of a service.
    host_problem = options.find_host_problem(request.headers.get("Host", ""))
    if host_problem is not None and not authenticator.has_bearer_token(request):
        raise web.HTTPForbidden(text=host_problem)
    is_api = is_api_path(request.path)
    is_routed = request.match_info.http_exception is None
    if is_api:
        _check_same_origin(request, options)
    needs = needs_of(request.match_info.route) if is_routed else None
    is_protected = needs is not None or (is_api and request.path not in (_SESSION_PATH, _LOGIN_PATH, _CHALLENGE_PATH))
    session = authenticator.user_session(request)
    if is_protected and session is None and not authenticator.is_superuser(request):
        if "Authorization" in request.headers:
            _record_failed_login(request, None, "The token for the console is wrong.")
        raise _unauthorized("The cluster requires a login. Log in, or send 'Authorization: Bearer <token>'.")
    is_write = False
    if request.method not in ("GET", "HEAD") and is_routed:
        if request.content_type != "application/json":
            raise web.HTTPUnsupportedMediaType(text="The request must have the content type application/json.")
        is_write = request.match_info.handler not in _not_writes
        if is_write and options.config.console_read_only:
            raise web.HTTPForbidden(text="The console is read-only, because the cluster sets console.read.only.")
    return await (handler(request) if needs is None else _serve_visitor(request, handler, session, needs, is_write))


async def _serve_visitor(
    request: web.Request, handler: Handler, session: LoginSession | None, needs: Sequence[Needs], is_write: bool
) -> web.StreamResponse:
    VISITOR.set(visitor := _visitor(request, session))
    try:
        if session is None:
            return await handler(request)
        actions = [action for need in needs for action in await need(request)]

        def check_access() -> None:
            if request.app[AUTHENTICATOR].sessions.find(session.key) is None:
                raise _unauthorized("The session has ended. Log in again.")
            visitor.require(actions)

        check_access()
        # A change can revoke its own permission, and it still needs its response.
        return await (handler(request) if is_write else _serve_until_revoked(request, handler, check_access))
    finally:
        await visitor.close()


async def _serve_until_revoked(
    request: web.Request, handler: Handler, check_access: Callable[[], None]
) -> web.StreamResponse:
    """Runs a handler, and cancels it when `check_access` fails after a change of the permissions or the sessions."""
    watchers = request.app[AUTHENTICATOR].watchers
    errors: list[Exception] = []

    def watch() -> None:
        try:
            check_access()
        except (web.HTTPUnauthorized, AuthorizationError) as error:
            errors.append(error)
            watchers.remove(watch)
            scope.reschedule(0)

    watchers.add(watch)
    try:
        async with asyncio.timeout(None) as scope:
            return await handler(request)
    except TimeoutError as timeout:
        raise (errors[0] if errors else timeout) from None
    finally:
        watchers.discard(watch)


def _visitor(request: web.Request, session: LoginSession | None) -> Visitor:
    return Visitor(request.app[CONTEXT], None if session is None else session.user, _browser_host(request))


def _browser_host(request: web.Request) -> str:
    """Returns the IP address of the browser.

    Each proxy appends its peer to `X-Forwarded-For`. A browser can send any entries, so they count only from the end,
    and only for as long as a trusted proxy has added them.
    """
    if not request.remote:
        raise ConnectionError("The client has disconnected.")
    proxies = ip_networks(request.app[CONTEXT].options.config.console_trusted_proxies or "")
    forwarded = [entry for header in request.headers.getall("X-Forwarded-For", ()) for entry in header.split(",")]
    host = canonical_host(request.remote)
    while forwarded and any(ipaddress.ip_address(host) in network for network in proxies):
        try:
            host = canonical_host(forwarded.pop().strip())
        except ValueError:
            raise web.HTTPBadRequest(text="The header X-Forwarded-For must contain only IP addresses.") from None
    return host


async def _verify(request: web.Request, guesses: Sequence[Guess[LoginSession | None]]) -> LoginSession | None:
    limiter = request.app[CONTEXT].access.guesses
    return await limiter.verify(_browser_host(request), guesses, lambda: request.transport is None)


def _record_failed_login(request: web.Request, user: str | None, reason: str) -> None:
    request.app[CONTEXT].access.audit.record(AuditEvent.FAILED_LOGIN, user, _browser_host(request), reason)


def _check_same_origin(request: web.Request, options: BrokerOptions) -> None:
    # Browsers send fetch metadata only to HTTPS and loopback addresses. They send `Origin` with every write.
    site = request.headers.get("Sec-Fetch-Site")
    origin = request.headers.get("Origin")
    if site is not None:
        is_link = request.path in ("/metrics", _LOGIN_PATH) and request.headers.get("Sec-Fetch-Mode") == "navigate"
        is_allowed = site in ("same-origin", "none") or is_link
    elif origin is not None:
        # A proxy can replace the `Host` header with the console's own address.
        is_own_address = origin.partition("://")[2] == request.host
        is_allowed = is_own_address or is_configured_host(host_name(origin), options.config.console_allowed_hosts)
    else:
        is_allowed = True
    if not is_allowed:
        raise web.HTTPForbidden(text="The console does not accept requests from the pages of other sites.")


def _unauthorized(message: str) -> web.HTTPUnauthorized:
    return web.HTTPUnauthorized(text=message, headers={"WWW-Authenticate": "Bearer"})


async def _add_headers(request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(RESPONSE_HEADERS)
    response.headers.setdefault("Cache-Control", "no-store" if is_api_path(request.path) else "no-cache")


# Routes


class _Login(msgspec.Struct):
    """Either the token, or the name and the password of a user."""

    token: str = ""
    user: str = ""
    password: str = ""


@routes.get(_SESSION_PATH)
@public
async def describe_session(request: web.Request) -> web.Response:
    """Returns whether the browser must log in. If not, the result also describes the visitor and the console."""
    options = request.app[CONTEXT].options
    authenticator = request.app[AUTHENTICATOR]
    session = authenticator.user_session(request)
    is_authenticated = session is not None or authenticator.is_superuser(request)
    result: dict[str, object] = {
        "token_required": not authenticator.is_owner(request),
        "authenticated": is_authenticated,
    }
    if is_authenticated:
        visitor = _visitor(request, session)
        result |= {
            "user": visitor.user,
            "cluster_operations": visitor.operations(ResourceType.CLUSTER),
            "may_create_topics": visitor.may_create_topics(),
            "read_only": options.config.console_read_only,
            "cluster": options.name,
            "cluster_id": options.cluster_id,
            "version": __version__,
        }
    return json_response(result)


@routes.post(_SESSION_PATH)
@public
@not_a_write
async def log_in(request: web.Request) -> web.Response:
    """Exchanges the token or a password for a session cookie. As with SASL, the token is also a valid password."""
    authenticator = request.app[AUTHENTICATOR]
    login = await read_body(request, _Login)
    name = login.user[: MAX_USER_CHARACTERS + 1]

    async def verify_as_password() -> LoginSession | None:
        if authenticator.is_token(login.password):  # A broker would accept it, but it must not become a user's session.
            raise wrong_credentials()
        return await authenticator.sessions.start(name, login.password, SESSION_LIFETIME_S)

    guesses: list[Guess[LoginSession | None]] = [authenticator.token_guess(login.token or login.password)]
    if name and not login.token:
        guesses.append(Guess(name, verify_as_password))
    try:
        session = await _verify(request, guesses)
    except AuthenticationError:
        _record_failed_login(request, name or None, "The login to the console has failed.")
        raise _unauthorized("The user name or the password is wrong." if name else "The token is wrong.") from None
    authenticator.notify_watchers()  # The login may have ended the user's oldest session.
    response = json_response({})
    authenticator.set_cookie(request, response, session)
    return response


@routes.delete(_SESSION_PATH)
@public
@not_a_write
async def log_out(request: web.Request) -> web.Response:
    """Ends the session of a user, and deletes the cookie."""
    authenticator = request.app[AUTHENTICATOR]
    if (session := authenticator.user_session(request)) is not None:
        authenticator.sessions.end(session)
        authenticator.notify_watchers()
    response = json_response({})
    response.del_cookie(authenticator.cookie_name)
    return response


@routes.get(_CHALLENGE_PATH)
@public
async def create_challenge(request: web.Request) -> web.Response:
    """Returns the challenge from which a holder of the token makes a ticket."""
    return json_response({"challenge": request.app[AUTHENTICATOR].new_challenge()})


@routes.get(_LOGIN_PATH, allow_head=False)
@public
async def redeem_ticket(request: web.Request) -> web.Response:
    """Exchanges a ticket for a session cookie. After an invalid ticket, the login page explains that."""
    authenticator = request.app[AUTHENTICATOR]
    try:
        await _verify(request, [Guess(None, partial(authenticator.redeem, request.query.get("ticket", "")))])
    except AuthenticationError:
        _record_failed_login(request, None, "The ticket for the console is wrong or has expired.")
        return web.Response(status=303, headers={"Location": "../?ticket=invalid"})
    response = web.Response(status=303, headers={"Location": "../"})
    authenticator.set_cookie(request, response)
    return response
