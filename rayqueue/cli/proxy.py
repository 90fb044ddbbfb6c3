"""The `rayqueue proxy` command."""

from __future__ import annotations

from typing import Any

import click

from rayqueue.cli import output
from rayqueue.cli.options import ConnectionOptions, connection_options, examples, json_option
from rayqueue.common.config.listeners import PORT_MAX
from rayqueue.common.util.commands import quote


@click.command(
    epilog=examples(
        "ssh -N -L 9092:10.0.0.5:9092 gateway &",
        "rayqueue proxy -b localhost:9092",
        "rayqueue topic list -b 127.0.0.1:29092",
    )
)
@click.option(
    "--port",
    type=click.IntRange(1, PORT_MAX),
    default=29_092,
    show_default=True,
    help="Local port of broker 0. The proxy also listens on one higher port for each other process of the cluster.",
)
@json_option
@connection_options
def proxy(port: int, as_json: bool, connection: ConnectionOptions) -> None:
    """Make a cluster available on this machine through one forwarded port.

    Pass the forwarded port of any broker as --bootstrap-servers. The proxy prints local bootstrap servers for the
    command line, native clients and Kafka clients, and runs until you press Ctrl-C.

    The proxy listens only on 127.0.0.1. Its clients connect without TLS, and need their own credentials. If the cluster
    admits its owner without the token, the proxy passes that access only to the programs of your Unix user.
    """
    import asyncio

    asyncio.run(_serve({**connection.settings(), "client.id": "rayqueue-proxy"}, port, as_json))


async def _serve(settings: dict[str, Any], port: int, as_json: bool) -> None:
    import asyncio

    from rayqueue.client.proxy import Proxy

    async with Proxy(settings, port) as running:
        if as_json:
            output.write_json({"bootstrap_servers": running.bootstrap_servers})
        else:
            output.write("The proxy is running. Use these bootstrap servers, without TLS:")
            output.write(f"  export RAYQUEUE_BOOTSTRAP={quote(running.bootstrap_servers)}")
        output.stdout().flush()
        output.info("Press Ctrl-C to stop.")
        await asyncio.Event().wait()
