"""The `rayqueue console` command."""

from __future__ import annotations

import json

import click

from rayqueue.cli import output
from rayqueue.cli.options import examples, name_option
from rayqueue.errors import BrokerNotAvailable, ConfigError

TICKET_TIMEOUT_S = 10.0


@click.command(epilog=examples("rayqueue console", "rayqueue console --no-browser", "rayqueue console --login-url"))
@name_option
@click.option("--no-browser", is_flag=True, help="Only print the URL.")
@click.option(
    "--login-url",
    is_flag=True,
    help="Only print a URL that logs one browser in, for a browser on another machine. It is valid for one minute.",
)
def console(cluster: str, no_browser: bool, login_url: bool) -> None:
    """Print the URL of the web console and open it in a browser.

    If you need the cluster's token, the browser is logged in with a ticket that is valid once. The token itself never
    appears in a URL or in a request.
    """
    output.reserve_stdout()
    from rayqueue import cluster as api
    from rayqueue.client.network.discovery import discover
    from rayqueue.common.config.clients import AdminConfig

    running = api.connect(cluster)
    url = running.console_url
    if url is None:
        raise ConfigError(f"Cluster {cluster!r} has no console, because it was started with console.enable=false.")
    if not login_url:
        output.write(url)
        if no_browser:
            return
    if login_url or running.needs_token:
        _, security = discover(AdminConfig.parse({"cluster": cluster}))
        url += request_login_path(url, security.token or running.token, security.ca_location)
    if login_url:
        output.write(url)
        return
    import webbrowser

    if not webbrowser.open(url):
        advice = " To log in without the token, run 'rayqueue console --login-url'." if running.needs_token else ""
        output.info(f"Found no browser to open.{advice}")


def request_login_path(url: str, token: str, ca_location: str | None) -> str:
    """Return the path that logs one browser in.

    Raises:
        BrokerNotAvailable: The console did not return a challenge.
    """
    import urllib.request

    from rayqueue.common.network.tls import client_context
    from rayqueue.common.security.token_proof import ticket_for

    # A proxy from the environment may not reach the cluster's network.
    https = urllib.request.HTTPSHandler(context=client_context(ca_location))
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), https)
    try:
        with opener.open(f"{url}/api/challenge", None, TICKET_TIMEOUT_S) as reply:
            return f"/api/login?ticket={ticket_for(token, json.load(reply)['challenge'])}"
    except OSError as error:
        raise BrokerNotAvailable(f"Failed to log in at {url}: {error}. Open the URL and enter the token.") from error
