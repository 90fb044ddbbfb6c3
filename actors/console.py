"""The `Console` actor, which runs the console's HTTP server in its own process.

The broker that `ClusterState.console_broker` selects starts and supervises it. The console follows the metadata log
like the other processes of a broker, and its registration publishes its address. The controller never waits for it.
"""

from __future__ import annotations

import logging
import ssl
from typing import Any

from aiohttp import web

from rayqueue.actors.runtime.actor import BrokerActor
from rayqueue.common.metadata.records import CONSOLE, Record
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.network.tls import TlsContexts
from rayqueue.common.protocol.controller import REGISTER_CONSOLE, RegisterConsole
from rayqueue.console.app import create_app
from rayqueue.console.connection import MAX_URL_BYTES, HttpConnections
from rayqueue.console.context import ConsoleContext
from rayqueue.server.cluster.options import BrokerOptions, console_url
from rayqueue.server.network.server import Server

log = logging.getLogger(__name__)

# The console tries this port first if broker 0 has a preferred port too, as it does with `rayqueue start`.
PREFERRED_PORT = 8092
# Event streams never end, so a stop cancels the running handlers almost immediately.
SHUTDOWN_TIMEOUT_S = 0.05
KEEPALIVE_TIMEOUT_S = 75.0


class HttpServer:
    """Serves an aiohttp application on the internal listener of a process, in place of the native protocol."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._runner: web.AppRunner | None = None

    async def start(self, app: web.Application) -> None:
        """Starts the application without listening."""
        # There is no access log, because URLs contain tickets and filters.
        runner = web.AppRunner(
            app,
            access_log=None,
            max_line_size=MAX_URL_BYTES,
            handler_cancellation=True,
            auto_decompress=False,  # A compressed body would take more memory than it is charged for.
            shutdown_timeout=SHUTDOWN_TIMEOUT_S,
            keepalive_timeout=KEEPALIVE_TIMEOUT_S,
        )
        await runner.setup()
        self._runner = runner

    async def listen(self, host: str, port: int) -> int:
        """Opens the internal listener for HTTP, and returns its port. See `Listener.open`."""
        assert self._runner is not None and self._runner.server is not None
        server = self._server
        connections = HttpConnections(self._runner.server, server.scheduler, server.memory, server.internal)
        return await server.internal.open(host, port, connections.new_protocol)

    async def stop(self) -> None:
        """Closes all connections and stops the application."""
        if self._runner is not None:
            await self._runner.cleanup()


class Console(BrokerActor):
    """The process of the web console. The keyword arguments are those of `Actor`.

    Args:
        options: The options of the broker on whose node it runs.
        ray_dashboard_url: The target of links to Ray's actors and jobs, or "".
    """

    def __init__(self, options: BrokerOptions, ray_dashboard_url: str = "", **keywords: Any) -> None:
        super().__init__("console", options, **keywords)
        self._http = HttpServer(self.server)
        self.context = ConsoleContext(self, ray_dashboard_url)
        self.start()

    async def run(self) -> None:
        options = self.options
        await self.acquire_lock([options.console_lock])
        await self._http.start(create_app(self.context))
        await self.load_certificates()
        preferred_port = PREFERRED_PORT if options.preferred_port else 0
        await self.open_port(self.server.internal, self._http.listen, "console", options.console_port, preferred_port)
        request = RegisterConsole(options.broker_id, self.incarnation, options.advertised_host, self.port)
        await self.register(REGISTER_CONSOLE, request)
        log.info("The console is listening at %s", console_url(options.config, options.advertised_host, self.port))
        self.set_running()

    def use_certificates(self, contexts: TlsContexts) -> None:
        if contexts.internal is not None:
            contexts.internal.verify_mode = ssl.CERT_NONE  # Browsers and Prometheus log in without a certificate.
        super().use_certificates(contexts)

    async def close(self) -> None:
        await self._http.stop()

    def registered_incarnation(self, state: ClusterState) -> str | None:
        return state.incarnation_of(CONSOLE) or None

    def on_metadata(self, state: ClusterState, records: list[Record], index: int, is_snapshot: bool) -> None:
        self.context.on_metadata(state, records, index, is_snapshot)
