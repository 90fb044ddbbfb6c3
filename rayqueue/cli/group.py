"""The `rayqueue group` commands that inspect and manage consumer groups and share groups."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

import click

from rayqueue.cli import output
from rayqueue.cli.dead_letters import list_dead_letters, resend
from rayqueue.cli.offsets import parse_position
from rayqueue.cli.options import (
    ConnectionOptions,
    confirm,
    connection_options,
    json_option,
    parse_changes,
    parse_setting,
    parsed_by,
    unique,
    yes_option,
)
from rayqueue.common.text.control_characters import printable
from rayqueue.errors import GroupNotFound

if TYPE_CHECKING:
    from rayqueue.client.admin.descriptions import GroupDescription, GroupMember, GroupOffset
    from rayqueue.client.admin.settings import ConfigEntry


@click.group("group")
def group_commands() -> None:
    """Inspect and manage consumer groups and share groups."""


group_commands.add_command(list_dead_letters)
group_commands.add_command(resend)


@group_commands.command("list")
@json_option
@connection_options
def list_groups(as_json: bool, connection: ConnectionOptions) -> None:
    """List groups with their type, state, member count and lag.

    The type is "consumer" for rayqueue's consumers and for Kafka clients with group.protocol=consumer, "classic" for
    other Kafka clients, and "share" for share groups. 'rayqueue queue list' shows the queues.

    The lag is the number of records that the group has not committed or finished yet. It is shown as "-" while a
    partition leader is unavailable.

    Examples:

    \b
        rayqueue group list
    """
    groups = []
    with connection.admin() as admin:
        for summary in admin.list_groups():
            try:
                groups.append({**summary.to_dict(), "lag": admin.describe_group(summary.group).lag})
            except GroupNotFound:
                continue  # The group was deleted after it was listed.
    if as_json:
        output.write_json(groups)
    elif not groups:
        output.info("There are no groups. Create one with 'rayqueue topic consume TOPIC -g GROUP'.")
    else:
        rows = [(g["group"], g["type"] or None, g["state"], g["members"], g["lag"]) for g in groups]
        output.table(("GROUP", "TYPE", "STATE", "MEMBERS", "LAG"), rows, right=("MEMBERS", "LAG"))


@group_commands.command()
@click.argument("names", nargs=-1, required=True, metavar="GROUP...")
@json_option
@connection_options
def describe(names: tuple[str, ...], as_json: bool, connection: ConnectionOptions) -> None:
    """Show the members, committed offsets and lag of groups.

    For a partition without a committed offset, all its records count as lag. LAG-TIME is the age of the first record
    that counts as lag. With --json, the result is an object for one group and a list for several.

    A share group has the columns WAITING, IN-FLIGHT and DEAD instead. DEAD counts all records that it has ever given
    up. FIRST is the offset of its oldest unfinished record, and OLDEST is the age of that record.

    Examples:

    \b
        rayqueue group describe stats
        rayqueue group describe stats --json | jq .lag
    """
    with connection.admin() as admin:
        groups = [admin.describe_group(name) for name in names]
    if as_json:
        output.write_json([group.to_dict() for group in groups] if len(groups) > 1 else groups[0].to_dict())
        return
    for index, group in enumerate(groups):
        if index:
            output.write("")
        _print_group(group)


def _print_group(group: GroupDescription) -> None:
    from rayqueue.client.admin.group_findings import failing_record_findings

    lag = "unknown" if group.lag is None else f"{group.lag:,}"
    if group.lag and group.lag_s is not None:
        lag += f" ({output.seconds_text(group.lag_s)} behind)"
    members = output.count_text(len(group.members), "member")
    output.write(printable(f"Group {group.group}: {group.state}, {members}, lag {lag}"))
    is_classic = group.type == "classic"
    epoch = f"Classic {group.protocol} group, generation {group.epoch}" if is_classic else f"Epoch {group.epoch}"
    is_share = group.type == "share"
    kind = f"Share group, epoch {group.epoch}" if is_share else f"{epoch}, assignor {group.assignor or 'none'}"
    output.write(printable(f"{kind}, coordinator on broker {group.coordinator}"))
    if group.members:
        output.write("")
        columns = ("MEMBER", "INSTANCE", "CLIENT", "HOST", "EPOCH", "HEARTBEAT", "ASSIGNED", "REVOKING", "PENDING")
        output.table(columns, map(_member_row, group.members), right=("EPOCH", "ASSIGNED"))
    if group.offsets and is_share:
        output.write("")
        counts = ("PARTITION", "FIRST", "END", "WAITING", "IN-FLIGHT", "DEAD", "OLDEST")
        output.table(("TOPIC", *counts), map(_share_offset_row, group.offsets), right=counts)
    elif group.offsets:
        output.write("")
        numeric = ("PARTITION", "COMMITTED", "START", "END", "LAG", "LAG-TIME")
        output.table(("TOPIC", *numeric, "MEMBER", "LAST-COMMIT"), map(_offset_row, group.offsets), right=numeric)
    for offset in group.offsets:
        if offset.error:
            output.info(f"Warning: {offset.topic}-{offset.partition}: {offset.error}")
        elif offset.blocked_offsets:
            note = (
                f"An open transaction blocks {offset.topic}-{offset.partition} at offset {offset.last_stable_offset}. "
                "The records from there on do not count as lag yet. See 'rayqueue transaction list'."
            )
            output.write(output.for_this_cluster(note))
    for finding in failing_record_findings(group):
        output.write("")
        output.write(output.for_this_cluster(str(finding)))


def _member_row(member: GroupMember) -> tuple[Any, ...]:
    return (
        member.member_id,
        member.instance_id or None,
        member.client_id,
        member.host,
        member.epoch,
        f"{member.heard_s:.1f}s ago",
        len(member.assignment),
        f"{len(member.revoking)} for {member.behind_s:.0f}s" if member.revoking else None,
        len(set(member.target) - set(member.assignment)) or None,
    )


def _offset_row(offset: GroupOffset) -> tuple[Any, ...]:
    return (
        offset.topic,
        offset.partition,
        offset.committed,
        offset.start,
        offset.end,
        offset.lag,
        output.seconds_text(offset.lag_s),
        offset.member_id or None,
        output.time_text(offset.committed_ms),
    )


def _share_offset_row(offset: GroupOffset) -> tuple[Any, ...]:
    counts = offset.waiting, offset.in_flight, offset.dead
    return offset.topic, offset.partition, offset.committed, offset.end, *counts, output.seconds_text(offset.lag_s)


def _parse_partition_offset(text: str) -> tuple[tuple[str, int], int]:
    """Convert `clicks:0=17` to `(("clicks", 0), 17)`."""
    name, _, offset = text.partition("=")
    topic, _, partition = name.rpartition(":")
    if not (topic and partition.isdecimal() and offset.isdecimal()):
        raise click.UsageError(
            f"Expected TOPIC:PARTITION=OFFSET such as clicks:0=17, got {text!r}. To move all partitions, use --to."
        )
    return (topic, int(partition)), int(offset)


def _parse_target(text: str) -> str | int:
    """Convert the value of `--to` to the form that `AdminClient.reset_group_offsets` accepts."""
    position = parse_position(text)
    if position.kind in ("last", "offset"):
        raise click.BadParameter("Expected start, end or @TIME. Pass a specific offset as TOPIC:PARTITION=OFFSET.")
    return position.value if position.kind == "time" else "earliest" if position.kind == "start" else "latest"


@group_commands.command()
@click.argument("group")
@click.argument("offsets", nargs=-1, metavar="[TOPIC:PARTITION=OFFSET]...")
@click.option(
    "--to",
    "target",
    metavar="POSITION",
    callback=parsed_by(_parse_target),
    help="Move every partition to start (earliest), to end (latest), or to the first record at or after a time such "
    "as @-1h or @2026-01-31T12:00.",
)
@click.option(
    "--topic",
    "topics",
    multiple=True,
    metavar="TOPIC",
    help="Apply --to to this topic. Can be repeated. Default: all topics in which the group has committed offsets.",
)
@click.option("--dry-run", is_flag=True, help="Show the new offsets without committing them.")
@yes_option
@json_option
@connection_options
def seek(
    group: str,
    offsets: tuple[str, ...],
    target: str | int | None,
    topics: tuple[str, ...],
    dry_run: bool,
    yes: bool,
    as_json: bool,
    connection: ConnectionOptions,
) -> None:
    """Change the committed offsets of a group.

    Stop all consumers of the group first. A share group starts again at the new offsets, and discards its delivery
    counts.

    Examples:

    \b
        rayqueue group seek stats --to start --dry-run
        rayqueue group seek stats --to @-1h --topic clicks
        rayqueue group seek stats clicks:0=17 clicks:1=20
    """
    if (target is None) == (not offsets):
        raise click.UsageError("Pass either --to or TOPIC:PARTITION=OFFSET arguments.")
    if offsets and topics:
        raise click.UsageError("--topic can only be used with --to.")
    to: Any = unique(map(_parse_partition_offset, offsets)) if target is None else target
    with connection.admin() as admin:
        if not (yes or dry_run):
            confirm(f"Replace the committed offsets of group {group}?")
        changes = admin.reset_group_offsets(group, to, dry_run, topics or None)
    if not changes:
        raise click.UsageError(f"Group {group!r} has no committed offsets. Name a topic with --topic.")
    if as_json:
        output.write_json([change.to_dict() for change in changes])
        return
    numeric = ("PARTITION", "BEFORE", "AFTER")
    output.table(("TOPIC", *numeric), [(c.topic, c.partition, c.before, c.after) for c in changes], right=numeric)
    if dry_run:
        output.info("This was a dry run. No offsets were changed.")


@group_commands.command()
@click.argument("group")
@click.option(
    "--topic",
    "topics",
    multiple=True,
    metavar="TOPIC",
    help="Delete only the committed offsets for this topic, and keep the group. Can be repeated.",
)
@yes_option
@json_option
@connection_options
def delete(group: str, topics: tuple[str, ...], yes: bool, as_json: bool, connection: ConnectionOptions) -> None:
    """Delete a group and its committed offsets.

    Stop all consumers of the group first. The records in the topics are not affected. A share group also loses its
    settings. For the group of a stage, use `rayqueue stage delete`.

    Examples:

    \b
        rayqueue group delete stats
        rayqueue group delete stats --topic clicks --yes
    """
    with connection.admin() as admin:
        if not yes:
            selection = f"the offsets for {', '.join(topics)} of " if topics else ""
            confirm(f"Permanently delete {selection}group {group}?")
        if topics:
            partitions = [(topic, p.partition) for topic in topics for p in admin.describe_topic(topic).partitions]
            admin.delete_group_offsets(group, partitions)
        else:
            admin.delete_group(group)
    if as_json:
        output.write_json({"group": group, "topics": list(topics) or None})
    elif topics:
        output.write(f"Deleted the offsets of group {group} for {', '.join(topics)}.")
    else:
        output.write(f"Deleted group {group}.")


@group_commands.command("config")
@click.argument("group")
@json_option
@connection_options
def show_config(group: str, as_json: bool, connection: ConnectionOptions) -> None:
    """Show the settings of a share group or a queue.

    The group need not exist.

    Examples:

    \b
        rayqueue group config models
    """
    with connection.admin() as admin:
        print_settings(admin.describe_group_config(group).values(), as_json)


@group_commands.command("alter-config")
@click.argument("group")
@click.argument("settings", nargs=-1, metavar="[SETTING=VALUE]...")
@click.option("--reset", multiple=True, metavar="SETTING", help="Restore the default of a setting. Can be repeated.")
@json_option
@connection_options
def alter_config(
    group: str, settings: tuple[str, ...], reset: tuple[str, ...], as_json: bool, connection: ConnectionOptions
) -> None:
    """Change the settings of a share group or a queue.

    The group need not exist.

    Examples:

    \b
        rayqueue group alter-config models share.delivery.count.limit=10 share.retry.backoff.ms=2s
        rayqueue group alter-config models --reset share.retry.backoff.ms
    """
    changes = parse_changes(map(parse_setting, settings), reset)
    with connection.admin() as admin:
        admin.alter_group_config(group, changes)
        entries = admin.describe_group_config(group)
    print_settings([entry for name, entry in entries.items() if name in changes], as_json)


def print_settings(entries: Iterable[ConfigEntry], as_json: bool) -> None:
    """Print settings of a group with their origins."""
    if as_json:
        output.write_json({entry.name: entry.to_dict() for entry in entries})
    else:
        output.table(("SETTING", "VALUE", "SOURCE"), [(e.name, e.value or None, e.source) for e in entries])
