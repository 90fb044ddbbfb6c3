"""The `rayqueue config` commands, and the confirmation of changes that delete records."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

import click

from rayqueue.cli import output
from rayqueue.cli.options import (
    ConnectionOptions,
    confirm,
    connection_options,
    json_option,
    parse_setting,
    unique,
    yes_option,
)
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.settings import Scope

if TYPE_CHECKING:
    from rayqueue.admin import AdminClient, ConfigEntry

MAX_LISTED_TOPICS = 20


@click.group("config")
def config_commands() -> None:
    """Show and change the cluster's settings and topic defaults."""


@config_commands.command("list")
@click.option("--changed", is_flag=True, help="Show only the settings that have been set.")
@json_option
@connection_options
def list_settings(changed: bool, as_json: bool, connection: ConnectionOptions) -> None:
    """List the cluster's settings with their values.

    The scope is the time at which a change takes effect: 'dynamic' immediately, 'restart' after 'rayqueue restart', and
    'node' after 'rayqueue shutdown' and 'rayqueue start'. 'rayqueue status' lists the changes that are waiting.

    Examples:

    \b
        rayqueue config list
        rayqueue config list --changed
    """
    with connection.admin() as admin:
        entries = admin.describe_cluster_config().values()
    _print_entries([entry for entry in entries if not (changed and entry.is_default)], as_json)


@config_commands.command("set")
@click.argument("settings", nargs=-1, required=True, metavar="NAME=VALUE...")
@yes_option
@json_option
@connection_options
def set_settings(settings: tuple[str, ...], yes: bool, as_json: bool, connection: ConnectionOptions) -> None:
    """Change broker settings, or the defaults of topics and share groups.

    A topic default applies to every topic that does not have its own value. If the change deletes records, the command
    shows the affected topics and asks for confirmation. The cluster keeps its settings across restarts.

    Examples:

    \b
        rayqueue config set retention.ms=180d
        rayqueue config set auto.create.topics.enable=true num.partitions=6
        rayqueue config set group.share.delivery.count.limit=10
    """
    _alter(unique(map(parse_setting, settings)), yes, as_json, connection)


@config_commands.command("unset")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@yes_option
@json_option
@connection_options
def unset_settings(names: tuple[str, ...], yes: bool, as_json: bool, connection: ConnectionOptions) -> None:
    """Restore the built-in defaults of settings.

    If the change deletes records, the command shows the affected topics and asks for confirmation.

    Examples:

    \b
        rayqueue config unset retention.ms
    """
    _alter(dict.fromkeys(names), yes, as_json, connection)


def _alter(given: Mapping[str, str | None], yes: bool, as_json: bool, connection: ConnectionOptions) -> None:
    changes = BrokerConfig.parse_changes(given)
    with connection.admin() as admin:
        if not yes:
            confirm_deletions(admin, changes)
        admin.alter_cluster_config(changes)
        entries = [entry for name, entry in admin.describe_cluster_config().items() if name in changes]
    _print_entries(entries, as_json)
    if any(entry.scope != Scope.DYNAMIC for entry in entries):
        output.info("Settings whose scope is not 'dynamic' wait for a restart. See 'rayqueue status'.")


def _print_entries(entries: Iterable[ConfigEntry], as_json: bool) -> None:
    if as_json:
        output.write_json({entry.name: entry.to_dict() for entry in entries})
    else:
        rows = [(entry.name, entry.value, entry.source, entry.scope) for entry in entries]
        output.table(("SETTING", "VALUE", "SOURCE", "SCOPE"), rows)


def confirm_deletions(admin: AdminClient, changes: Mapping[str, str | None], topic: str | None = None) -> None:
    """Show the topics that would lose records through a change of settings, and abort unless the user confirms."""
    affected = admin.preview_config_change(changes, topic)
    if not affected:
        return
    output.info(f"This change deletes records of {output.count_text(len(affected), 'topic')}:")
    for one in affected[:MAX_LISTED_TOPICS]:
        output.info(f"  {one}")
    if len(affected) > MAX_LISTED_TOPICS:
        output.info(f"  and {len(affected) - MAX_LISTED_TOPICS} more")
    confirm("Apply the change?")
