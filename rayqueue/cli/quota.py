"""`rayqueue quota`: the limits of users and client ids."""

from __future__ import annotations

import click

from rayqueue.cli import output
from rayqueue.cli.options import (
    ConnectionOptions,
    confirm,
    connection_options,
    json_option,
    parse_rate,
    yes_option,
)
from rayqueue.common.config.settings import size_text

_user_option = click.option("--user", metavar="USER", help="A user, or * for a default that applies to each user.")
_client_option = click.option(
    "--client-id", metavar="ID", help="A client id, or * for a default that applies to each client id."
)


@click.group("quota")
def quota_commands() -> None:
    """Set, list and delete the quotas of users and client ids."""


@quota_commands.command("set")
@_user_option
@_client_option
@click.option("--produce", metavar="BYTES", callback=parse_rate, help="Produced bytes per second, such as 10MiB.")
@click.option("--fetch", metavar="BYTES", callback=parse_rate, help="Fetched bytes per second, such as 10MiB.")
@click.option("--request-time", type=float, metavar="PERCENT", help="Share of a process's time, in percent.")
@connection_options
def set_quota(
    user: str | None,
    client_id: str | None,
    produce: int | None,
    fetch: int | None,
    request_time: float | None,
    connection: ConnectionOptions,
) -> None:
    """Limit a user, a client id, or one client id of a user.

    Each limit applies to every process of the cluster separately. A client that exceeds one is slowed down.

    A client may use one second's worth at once. The most specific quota applies, and a user counts for more than a
    client id. The superuser's reads from mapped files on a broker's node do not count.

    Examples:

    \b
        rayqueue quota set --user ana --produce 10MiB --fetch 50MiB
        rayqueue quota set --user '*' --request-time 25
    """
    given = {"producer_byte_rate": produce, "consumer_byte_rate": fetch, "request_percentage": request_time}
    limits = {name: limit for name, limit in given.items() if limit is not None}
    if not limits:
        raise click.UsageError("Pass --produce, --fetch or --request-time.")
    with connection.admin() as admin:
        admin.set_quota(limits, user=user, client_id=client_id)
    output.info("Set the quota.")


@quota_commands.command("list")
@json_option
@connection_options
def list_quotas(as_json: bool, connection: ConnectionOptions) -> None:
    """List the quotas.

    Examples:

    \b
        rayqueue quota list
    """
    with connection.admin() as admin:
        quotas = admin.list_quotas()
    if as_json:
        output.write_json([quota.to_dict() for quota in quotas])
        return
    rows = [
        (one.user, one.client_id, _rate(one.producer_byte_rate), _rate(one.consumer_byte_rate), one.request_percentage)
        for one in quotas
    ]
    output.table(("USER", "CLIENT ID", "PRODUCE", "FETCH", "REQUEST TIME (%)"), rows)


@quota_commands.command("delete")
@_user_option
@_client_option
@yes_option
@connection_options
def delete_quota(user: str | None, client_id: str | None, yes: bool, connection: ConnectionOptions) -> None:
    """Remove all limits of a user, a client id, or one client id of a user.

    Examples:

    \b
        rayqueue quota delete --user ana
    """
    with connection.admin() as admin:
        if not any((quota.user, quota.client_id) == (user, client_id) for quota in admin.list_quotas()):
            raise click.ClickException("No quota has this user and client id. Run 'rayqueue quota list' to see them.")
        if not yes:
            confirm("Delete the quota?")
        admin.delete_quota(user=user, client_id=client_id)
    output.info("Deleted the quota.")


def _rate(limit: int | None) -> str | None:
    return None if limit is None else f"{size_text(limit)}/s"
