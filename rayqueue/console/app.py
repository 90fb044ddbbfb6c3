"""Assembles the console's aiohttp application."""

# Decision: The console is an aiohttp application with its own ES modules. It serves Chart.js from the Python package
#   `chartkick`.
# Reason: aiohttp comes with Ray, and `chartkick` is a wheel of 200 KB without dependencies. The pages work under a
#   Content-Security-Policy without inline scripts, and the server keeps no state for a browser.
# Cost: We maintain the tables, the dialogs and the router ourselves.
# Rejected: NiceGUI, which adds a second web stack to every installation. `uplot-python`, which depends on IPython.

from __future__ import annotations

from importlib.metadata import distribution
from pathlib import Path

from aiohttp import web

from rayqueue.console import (
    administration,
    export,
    messages,
    prometheus,
    query,
    rescued,
    resend,
    sampler,
    schemas,
    security,
    source_files,
    subjects,
)
from rayqueue.console.connection import overload_middleware
from rayqueue.console.context import CONTEXT, ConsoleContext
from rayqueue.console.http import error_middleware
from rayqueue.console.views import dead_letters, groups, overview, queues, stages, topics, transactions
from rayqueue.console.visitor import public

STATIC_DIRECTORY = Path(__file__).parent / "static"
# The package "chartkick" has no dependencies, and bundles Chart.js.
CHART_LIBRARY = "chartkick/django/static/chartkick/Chart.bundle.js"
MAX_REQUEST_BYTES = 4 << 20

_PAGE = (STATIC_DIRECTORY / "index.html").read_text(encoding="utf-8")


def create_app(context: ConsoleContext) -> web.Application:
    """Returns the application. It is called on the console's event loop, before the metadata has been loaded."""
    app = web.Application(middlewares=[error_middleware, overload_middleware], client_max_size=MAX_REQUEST_BYTES)
    app[CONTEXT] = context
    security.setup(app)
    sampler.setup(app)
    prometheus.setup(app)
    messages.setup(app)
    app.add_routes(resend.routes)
    app.add_routes(export.routes)
    query.setup(app)
    app.add_routes(schemas.routes)
    app.add_routes(subjects.routes)
    app.add_routes(rescued.routes)
    for view in (dead_letters, groups, overview, queues, stages, topics, transactions):
        app.add_routes(view.routes)
    source_files.setup(app)
    app.add_routes(administration.routes)

    app.router.add_static("/static", STATIC_DIRECTORY)
    app.router.add_get("/vendor/chart.js", _serve_chart_library)
    app.router.add_get("/{view:(?!api/|static/).*}", _serve_page)
    return app


@public
async def _serve_chart_library(request: web.Request) -> web.StreamResponse:
    return web.FileResponse(str(distribution("chartkick").locate_file(CHART_LIBRARY)))


@public
async def _serve_page(request: web.Request) -> web.StreamResponse:
    """Serves the same page for every view. Its script selects the view from the URL.

    The page refers to its files by relative paths, so the console need not know the prefix that a proxy has removed.
    """
    if security.is_api_path(request.path):
        raise web.HTTPNotFound()
    root = "../" * (request.rel_url.raw_path.count("/") - 1) or "./"
    return web.Response(text=_PAGE.replace('="./', f'="{root}'), content_type="text/html")
