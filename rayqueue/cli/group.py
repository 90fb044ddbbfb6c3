"""The `rayqueue group` commands that inspect and manage consumer groups."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click

from rayqueue.cli import output
from rayqueue.cli.offsets import parse_position
from rayqueue.cli.options import ConnectionOptions, connection_options, json_option, parsed_by, unique
from rayqueue.errors import GroupNotFound

if TYPE_CHECKING:
    from rayqueue.client.admin.descriptions import GroupDescription, GroupMember, GroupOffset


@click.group("group")
def group_commands() -> None:
    """Inspect and manage consumer groups."""


@group_commands.command("list")
@json_option
@connection_options
def list_groups(as_json: bool, connection: ConnectionOptions) -> None:
    """List consumer groups with their type, state, member count and lag.

    The type is "consumer" for rayqueue's consumers and for Kafka clients with group.protocol=consumer, and "classic"
    for other Kafka clients.

    The lag is the number of records that the group has not committed yet. It is shown as "-" while a partition leader
    is unavailable.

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
        output.info("There are no consumer groups. Create one with 'rayqueue topic consume TOPIC -g GROUP'.")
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
    lag = "unknown" if group.lag is None else f"{group.lag:,}"
    if group.lag and group.lag_s is not None:
        lag += f" ({_seconds(group.lag_s)} behind)"
    output.write(f"Group {group.group}: {group.state}, {output.count_text(len(group.members), 'member')}, lag {lag}")
    is_classic = group.type == "classic"
    epoch = f"Classic {group.protocol} group, generation {group.epoch}" if is_classic else f"Epoch {group.epoch}"
    output.write(f"{epoch}, assignor {group.assignor or 'none'}, coordinator on broker {group.coordinator}")
    if group.members:
        output.write("")
        columns = ("MEMBER", "INSTANCE", "CLIENT", "HOST", "EPOCH", "HEARTBEAT", "ASSIGNED", "REVOKING", "PENDING")
        output.table(columns, map(_member_row, group.members), right=("EPOCH", "ASSIGNED"))
    if group.offsets:
        output.write("")
        numeric = ("PARTITION", "COMMITTED", "START", "END", "LAG", "LAG-TIME")
        output.table(("TOPIC", *numeric, "MEMBER", "LAST-COMMIT"), map(_offset_row, group.offsets), right=numeric)
    for offset in group.offsets:
        if offset.error:
            output.info(f"Warning: {offset.topic}-{offset.partition}: {offset.error}")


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
        _seconds(offset.lag_s),
        offset.member_id or None,
        _utc(offset.committed_ms),
    )


def _seconds(seconds: float | None) -> str | None:
    return None if seconds is None else f"{seconds:,.1f}s"


def _utc(timestamp_ms: int) -> str | None:
    if not timestamp_ms:
        return None
    return datetime.fromtimestamp(timestamp_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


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
    help="Move every partition to start, to end, or to the first record at or after a time such as @-1h or "
    "@2026-01-31T12:00.",
)
@click.option(
    "--topic",
    "topics",
    multiple=True,
    metavar="TOPIC",
    help="Apply --to to this topic. Can be repeated. Default: all topics in which the group has committed offsets.",
)
@click.option("--dry-run", is_flag=True, help="Show the new offsets without committing them.")
@json_option
@connection_options
def seek(
    group: str,
    offsets: tuple[str, ...],
    target: str | int | None,
    topics: tuple[str, ...],
    dry_run: bool,
    as_json: bool,
    connection: ConnectionOptions,
) -> None:
    """Change the committed offsets of a group.

    Stop all consumers of the group first.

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
        if target is not None and not topics:
            # Select whole topics, so that partitions without a committed offset move too.
            topics = tuple({offset.topic for offset in admin.describe_group(group).offsets})
            if not topics:
                raise click.UsageError(f"Group {group!r} has no committed offsets. Name a topic with --topic.")
        changes = admin.reset_group_offsets(group, to, dry_run, topics or None)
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
@json_option
@connection_options
def delete(group: str, topics: tuple[str, ...], as_json: bool, connection: ConnectionOptions) -> None:
    """Delete a group and its committed offsets.

    Stop all consumers of the group first. The records in the topics are not affected.

    Examples:

    \b
        rayqueue group delete stats
        rayqueue group delete stats --topic clicks
    """
    with connection.admin() as admin:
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
