"""The `rayqueue topic` commands that manage topics, their settings and their replicas."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import click

from rayqueue.cli import output
from rayqueue.cli.config import confirm_deletions
from rayqueue.cli.consume import consume
from rayqueue.cli.get import get
from rayqueue.cli.options import (
    ConnectionOptions,
    config_option,
    confirm,
    connection_options,
    input_format_option,
    json_option,
    parse_changes,
    parse_setting,
    reader_option,
    throttle_option,
    unique,
    yes_option,
)
from rayqueue.cli.produce import produce
from rayqueue.cli.restore import list_stored, rebuild_manifests, restore
from rayqueue.cli.schema import alter_schema, print_columns, read_schema_options, show_schema
from rayqueue.common.config.names import dead_letter_queue_name
from rayqueue.common.config.settings import INT64_MAX, size_text
from rayqueue.errors import (
    InvalidReplicaAssignment,
    RayQueueError,
    TopicAlreadyExists,
    TopicAuthorizationFailed,
    UnknownTopicOrPartition,
)

if TYPE_CHECKING:
    from rayqueue.admin import AdminClient, PartitionDescription, PartitionReassignment, TopicDescription
    from rayqueue.common.health.stages import StageStatus
    from rayqueue.types import TopicPartition

REASSIGNMENT_POLL_S = 0.5


@click.group("topic")
def topic_commands() -> None:
    """Manage topics, and produce and consume records."""


topic_commands.add_command(produce)
topic_commands.add_command(consume)
topic_commands.add_command(get)
topic_commands.add_command(show_schema)
topic_commands.add_command(alter_schema)
topic_commands.add_command(list_stored)
topic_commands.add_command(restore)
topic_commands.add_command(rebuild_manifests)


@topic_commands.command("list")
@click.option("--internal", is_flag=True, help="Include the internal topics of rayqueue.")
@json_option
@connection_options
def list_topics(internal: bool, as_json: bool, connection: ConnectionOptions) -> None:
    """List topics with their record counts and sizes.

    The record count is the end offset minus the start offset. A compacted topic can contain fewer records.

    Examples:

    \b
        rayqueue topic list
        rayqueue topic list --json | jq -r '.[].name'
    """
    with connection.admin() as admin:
        topics = admin.describe_topics(internal=internal)
    if as_json:
        fields = (
            *("name", "topic_id", "internal", "replication_factor"),
            *("records", "size", "disk_size", "key_column", "schema"),
        )
        descriptions = [topic.to_dict() for topic in topics]
        output.write_json([{**{f: d[f] for f in fields}, "partitions": len(d["partitions"])} for d in descriptions])
    elif not topics:
        output.info("There are no topics. Create one with 'rayqueue topic create NAME'.")
    else:
        numeric = ("PARTITIONS", "REPLICAS", "RECORDS", "SIZE")
        rows = [
            (t.name, len(t.partitions), t.replication_factor, t.records, size_text(t.disk_size), _record_type(t))
            for t in topics
        ]
        output.table(("TOPIC", *numeric, "TYPE"), rows, right=numeric)


@topic_commands.command()
@click.argument("name")
@click.option(
    "-p",
    "--partitions",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    metavar="N",
    help="Number of partitions.",
)
@click.option(
    "-r",
    "--replication-factor",
    type=click.IntRange(min=1),
    metavar="N",
    help="Number of replicas of each partition. Default: the cluster's default.replication.factor.",
)
@config_option("Set a topic setting, such as retention.ms=7d.")
@click.option(
    "--schema",
    metavar="NAME:TYPE,...",
    help="Create a typed topic with these columns. Types use their Arrow names, such as int64, float64, string, "
    "timestamp[ms, UTC] and list<float32>. Default: records have a key and a value in bytes.",
)
@click.option(
    "--schema-file",
    type=click.Path(exists=True, dir_okay=False),
    metavar="PATH",
    help='Create a typed topic with the columns of this Parquet or Arrow file, or of a JSON file such as {"id": '
    '"int64"}.',
)
@click.option(
    "--infer-schema",
    "samples",
    type=click.Path(exists=True, dir_okay=False, allow_dash=True),
    metavar="FILE",
    help="Create a typed topic with columns that accept the sample records in this file, or in standard input if FILE "
    "is -. The samples are JSON objects, the output of 'topic consume', or the rows of CSV, TSV or Parquet. A file is "
    "read to its end, and a pipe up to 100,000 samples or 32 MiB.",
)
@input_format_option("Format of the samples of --infer-schema. Default: the file's suffix decides, or else jsonl.")
@reader_option
@click.option(
    "--dry-run",
    is_flag=True,
    help="With --infer-schema, only print the schema, as JSON that you can edit and pass to --schema-file.",
)
@click.option(
    "--key-column",
    metavar="COLUMN",
    help="Column of a typed topic to use as the record key. Default: keys are separate from the columns.",
)
@click.option(
    "--exist-ok",
    is_flag=True,
    help="Succeed if the topic exists with this schema, key, routing and cleanup policy. It keeps its other settings.",
)
@json_option
@connection_options
def create(
    name: str,
    partitions: int,
    replication_factor: int | None,
    config: dict[str, str],
    schema: str | None,
    schema_file: str | None,
    samples: str | None,
    input_format: str | None,
    reader_options: dict[str, Any],
    dry_run: bool,
    key_column: str | None,
    exist_ok: bool,
    as_json: bool,
    connection: ConnectionOptions,
) -> None:
    """Create a topic.

    The command returns when every partition has a leader.

    Examples:

    \b
        rayqueue topic create clicks --partitions 3 -c retention.ms=7d
        rayqueue topic create flights --schema 'tailnum:string,delay:float64' --key-column tailnum
        rayqueue topic create trips --schema-file trips.parquet
        rayqueue topic create rides --infer-schema rides.csv
        rayqueue topic consume raw -e -n 1000 | rayqueue topic create events --infer-schema -
    """
    if samples is not None and (schema is not None or schema_file is not None):
        raise click.UsageError("--infer-schema cannot be used with --schema or --schema-file.")
    if samples is not None:
        from rayqueue.cli.inputs import Input
        from rayqueue.cli.samples import propose_schema

        columns = propose_schema(Input.choose(samples, input_format, reader_options))
    elif dry_run or input_format or reader_options:
        raise click.UsageError("--dry-run, --input-format and --reader-option require --infer-schema.")
    else:
        columns = read_schema_options(schema, schema_file)
    if dry_run:
        from rayqueue.common.format.schema.column_types import ColumnType

        output.write_json({column.name: str(ColumnType(column)) for column in columns or ()})
        return
    if samples is not None and not as_json:
        print_columns(columns, key_column)
        output.write("")
    from rayqueue.admin import find_topic

    with connection.admin() as admin:
        existed = exist_ok and find_topic(admin, name) is not None
        try:
            admin.create_topic(name, partitions, replication_factor, config, columns, key_column, exist_ok)
        except TopicAlreadyExists:
            if exist_ok:
                raise
            raise TopicAlreadyExists(f"Topic {name!r} already exists. Pass --exist-ok to accept that.") from None
        try:
            topic = admin.describe_topic(name)
        except TopicAuthorizationFailed:  # The permission to create a topic does not include that to describe it.
            output.write_result(as_json, {"name": name}, f"Created topic {name}.")
            return
    if as_json:
        output.write_json(topic.to_dict())
    elif existed:
        output.write(f"Topic {name} already exists.")
    else:
        size = output.count_text(partitions, "partition")
        output.write(f"Created topic {name} with {size} and replication factor {topic.replication_factor}.")


@topic_commands.command()
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@click.option(
    "--all", "shows_all", is_flag=True, help="Also list the settings that have their defaults, as --json does."
)
@json_option
@connection_options
def describe(names: tuple[str, ...], shows_all: bool, as_json: bool, connection: ConnectionOptions) -> None:
    """Show the partitions, columns, stages and settings of topics.

    ISR lists the in-sync replicas. START is the first available offset, and END is the offset of the next record. With
    --json, the result is an object for one topic and a list for several. The stages are omitted while a partition is
    offline.

    SIZE is the space on the leader's disk, with the indexes. PLAIN is the size of the segments before their
    compression, which retention.bytes limits. The rows per batch and the bytes per record are averages for the leaders'
    disks. They are omitted if those disks have no records of the topic, or if it has been compacted.

    Examples:

    \b
        rayqueue topic describe clicks
        rayqueue topic describe clicks --json | jq .records
    """
    from rayqueue.common.health.stages import topic_uses

    with connection.admin() as admin:
        topics = admin.describe_topics(names)
        configs = {name: admin.describe_topic_config(name).values() for name in names}
        # In an outage, the groups are often offline too, and the search for the stages would wait for its timeout.
        is_online = all(partition.leader >= 0 for topic in topics for partition in topic.partitions)
        stages = _find_stages(admin) if is_online else None
    if as_json:
        results = [
            {
                **topic.to_dict(),
                "configs": {entry.name: entry.to_dict() for entry in configs[topic.name]},
                "held_by": stages and [one.label for one in stages if one.holds_source and one.source == topic.name],
            }
            for topic in topics
        ]
        output.write_json(results[0] if len(results) == 1 else results)
        return
    for index, topic in enumerate(topics):
        if index:
            output.write("")
        _print_topic(topic)
        output.write("")
        if uses := topic_uses(stages or [], topic.name):
            output.write("\n".join(uses) + "\n")
        shown = [entry for entry in configs[topic.name] if shows_all or not entry.is_default]
        if shown:
            rows = [(e.name, "never" if e.value == str(INT64_MAX) else e.value or None, e.source) for e in shown]
            output.table(("SETTING", "VALUE", "SOURCE"), rows)
        if not shows_all:
            output.write(f"All {'other ' if shown else ''}settings have their defaults. Pass --all to list them.")


def _print_topic(topic: TopicDescription) -> None:
    partitions = output.count_text(len(topic.partitions), "partition")
    records = output.count_text(topic.records, "record")
    sizes = f"{size_text(topic.disk_size)} on disk, {size_text(topic.size)} plain"
    output.write(f"Topic {topic.name}: {partitions}, {records}, {sizes}")
    if topic.rows_per_batch is not None:
        output.write(
            f"On disk: {topic.rows_per_batch:,.1f} rows per batch, {topic.bytes_per_record:,.0f} bytes per record"
        )
    if topic.compression_backlog:
        output.write(f"Waiting to be compressed: {size_text(topic.compression_backlog)}")
    kind = _record_type(topic) + ("" if topic.schema is None else f", schema version {topic.schema_version}")
    output.write(f"ID {topic.topic_id}, replication factor {topic.replication_factor}, {kind}\n")
    numeric = ("START", "END", "RECORDS", "SIZE", "PLAIN", "SEGMENTS")
    rows = [
        (
            *(p.partition, "none" if p.leader < 0 else p.leader, p.leader_epoch, _ids(p.replicas), _ids(p.isr)),
            *(p.start_offset, p.end_offset, p.records, *map(size_text, (p.disk_size, p.size)), p.segments),
        )
        for p in topic.partitions
    ]
    output.table(("PARTITION", "LEADER", "EPOCH", "REPLICAS", "ISR", *numeric), rows, right=numeric)
    for partition in topic.partitions:
        if partition.error:
            output.info(f"Warning: partition {partition.partition}: {partition.error}")
        elif partition.last_stable_offset != partition.end_offset:
            output.write(
                f"An open transaction blocks partition {partition.partition} at its last stable offset "
                f"{partition.last_stable_offset}. See 'rayqueue transaction list'."
            )
    if topic.remote_uri is not None:
        _print_remote_storage(topic)
    if topic.schema is not None:
        output.write("")
        print_columns(topic.schema, topic.key_column)


def _print_remote_storage(topic: TopicDescription) -> None:
    output.write(f"\nTiered to {topic.remote_uri}: {size_text(topic.remote_size)}")
    if topic.read_only:
        output.write("The topic is read-only. It follows the uploads of the cluster that owns these files.")
    if topic.iceberg_table is not None:
        output.write(f"Iceberg table {topic.iceberg_table} in the catalog {topic.iceberg_catalog}")
    numeric = ("LOCAL START", "TIERED END", "UPLOAD LAG", "LOCAL SIZE", "REMOTE SIZE")
    rows = [
        (
            p.partition,
            p.local_start_offset,
            p.tiered_offset,
            p.upload_lag,
            *map(size_text, (p.disk_size, p.remote_size)),
        )
        for p in topic.partitions
    ]
    output.table(("PARTITION", *numeric), rows, right=numeric)


def _record_type(topic: TopicDescription) -> str:
    if topic.configs.get("queue.enable") == "true":
        return "queue"
    return "bytes" if topic.schema is None else f"typed ({output.count_text(len(topic.schema), 'column')})"


def _ids(broker_ids: Iterable[int]) -> str:
    return ",".join(map(str, broker_ids)) or "-"


@topic_commands.command()
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@yes_option
@json_option
@connection_options
def delete(names: tuple[str, ...], yes: bool, as_json: bool, connection: ConnectionOptions) -> None:
    """Permanently delete topics and all their records.

    If one of the topics does not exist, nothing is deleted. A queue is deleted together with its dead letters. The
    command names the stages that use a topic, as far as you may describe them.

    Examples:

    \b
        rayqueue topic delete clicks
        rayqueue topic delete old1 old2 --yes
    """
    names = tuple(dict.fromkeys(names))
    with connection.admin() as admin:
        # This raises if a topic does not exist.
        queues = [name for name in names if admin.describe_topic_config(name)["queue.enable"].value == "true"]
        dead_letter_queues = set(map(dead_letter_queue_name, queues)).intersection(queues)
        _print_stage_uses(admin, names)
        if not yes:
            confirm(f"Permanently delete {', '.join(names)} and all records{' and dead letters' if queues else ''}?")
        for name in names:
            try:
                admin.delete_topic(name)
            except UnknownTopicOrPartition:
                if name not in dead_letter_queues:  # Otherwise it was deleted with its queue.
                    raise
            if not as_json:
                output.write(f"Deleted topic {name}.")
    if as_json:
        output.write_json({"deleted": list(names)})


def _find_stages(admin: AdminClient) -> list[StageStatus] | None:
    try:
        return admin.list_stages()
    except RayQueueError as error:  # The commands must work during an outage, for example to free a full disk.
        output.info(f"Warning: Failed to find the stages that use the topics. {error}")
        return None


def _print_stage_uses(admin: AdminClient, names: Iterable[str]) -> None:
    from rayqueue.common.health.stages import topic_uses

    stages = _find_stages(admin) or []
    for name in names:
        for use in topic_uses(stages, name):
            output.info(use)


@topic_commands.command("list-remote-files")
@click.argument("name")
@json_option
@connection_options
def list_remote_files(name: str, as_json: bool, connection: ConnectionOptions) -> None:
    """List the Parquet files that contain each uploaded record of a tiered topic once.

    A listed file remains in the store for file.delete.delay.ms after a merge or retention has replaced it.

    Examples:

    \b
        rayqueue topic list-remote-files clicks
    """
    with connection.admin() as admin:
        uris = admin.list_remote_files(name)
    if as_json:
        output.write_json(uris)
        return
    for uri in uris:
        output.write(uri)


@topic_commands.command("alter-config")
@click.argument("name")
@click.argument("settings", nargs=-1, metavar="[SETTING=VALUE]...")
@config_option("Change a topic setting. This is the same as passing it as an argument.")
@click.option("--reset", multiple=True, metavar="SETTING", help="Restore the default of a setting. Can be repeated.")
@yes_option
@json_option
@connection_options
def alter_config(
    name: str,
    settings: tuple[str, ...],
    config: dict[str, str],
    reset: tuple[str, ...],
    yes: bool,
    as_json: bool,
    connection: ConnectionOptions,
) -> None:
    """Change the settings of a topic.

    The changes are in effect on every running replica when the command returns. If a change deletes records, the
    command shows how many and asks for confirmation.

    Examples:

    \b
        rayqueue topic alter-config clicks retention.ms=12h retention.bytes=1GiB
        rayqueue topic alter-config clicks --reset retention.ms
    """
    changes = parse_changes([*map(parse_setting, settings), *config.items()], reset)
    with connection.admin() as admin:
        if not yes:
            confirm_deletions(admin, changes, name)
        admin.alter_topic_config(name, changes)
        entries = admin.describe_topic_config(name)
    if as_json:
        output.write_json({setting: entries[setting].to_dict() for setting in sorted(changes)})
    else:
        rows = [(setting, entries[setting].value, entries[setting].source) for setting in sorted(changes)]
        output.table(("SETTING", "VALUE", "SOURCE"), rows)


@topic_commands.command("add-partitions")
@click.argument("name")
@click.argument("total", type=click.IntRange(min=1))
@click.option("--force", is_flag=True, help="Add them also to a compacted topic that has records. It implies --yes.")
@yes_option
@json_option
@connection_options
def add_partitions(name: str, total: int, force: bool, yes: bool, as_json: bool, connection: ConnectionOptions) -> None:
    """Increase the number of partitions of a topic to TOTAL.

    Existing records stay where they are. New records with the same key can go to a different partition, so the command
    asks for confirmation if the topic has a key column. A compacted topic that has records needs --force, because a key
    that moves keeps its old value in its old partition, also after you have deleted the key.

    Examples:

    \b
        rayqueue topic add-partitions clicks 6
    """
    with connection.admin() as admin:
        if not (force or yes):
            _confirm_moving_keys(admin.describe_topic(name), total)
        admin.create_partitions(name, total, force=force)
        if as_json:
            output.write_json(admin.describe_topic(name).to_dict())
        else:
            output.write(f"Topic {name} now has {total} partitions.")


def _confirm_moving_keys(topic: TopicDescription, total: int) -> None:
    needs_force = "compact" in topic.configs["cleanup.policy"] and topic.records != 0
    will_be_rejected = needs_force or total <= len(topic.partitions)
    if topic.key_column and not will_be_rejected:
        output.info(
            f"Topic {topic.name} routes its records by the column {topic.key_column!r}. With {total} partitions, keys "
            "move, and a consumer can receive the new records of a key before its old ones. You cannot undo this."
        )
        confirm("Add the partitions?")


def _parse_assignment(text: str) -> tuple[int, list[int]]:
    """Convert `0=1,2,3` to `(0, [1, 2, 3])`."""
    number, _, broker_ids = text.partition("=")
    try:
        return int(number), [int(broker_id) for broker_id in broker_ids.split(",")]
    except ValueError:
        raise click.UsageError(f"Expected a number and a list of broker IDs such as 0=1,2,3, got {text!r}.") from None


@topic_commands.command()
@click.argument("name", required=False)
@click.argument("assignments", nargs=-1, metavar="[PARTITION=BROKER,...]...")
@click.option(
    "--replace",
    metavar="OLD=NEW,...",
    help="Move all replicas off broker OLD. Each goes to the eligible NEW broker with the fewest replicas. Applies to "
    "all topics unless you name one.",
)
@click.option("--cancel", is_flag=True, help="Cancel the topic's reassignments that are in progress.")
@throttle_option
@click.option("--wait", is_flag=True, help="Wait until the reassignment is complete.")
@json_option
@connection_options
def reassign(
    name: str | None,
    assignments: tuple[str, ...],
    replace: str | None,
    cancel: bool,
    throttle: int | None,
    wait: bool,
    as_json: bool,
    connection: ConnectionOptions,
) -> None:
    """Change the brokers that store partitions.

    Use this command to move partitions or to change their replication factor. List the new replicas of each partition
    by broker ID, with the preferred leader first. The old replicas are deleted once the new ones are in sync. Clients
    can produce and consume during the move.

    Examples:

    \b
        rayqueue topic reassign clicks 0=1,2,3 1=2,3,1
        rayqueue topic reassign clicks 0=1,2,3 --throttle 50MiB --wait
        rayqueue topic reassign --replace 0=1,2,3 --wait
        rayqueue topic reassign clicks --cancel
    """
    if [bool(assignments), replace is not None, cancel].count(True) != 1:
        raise click.UsageError("Pass exactly one of: a topic with PARTITION=BROKER,... arguments, --replace, --cancel.")
    if name is None and replace is None:
        raise click.UsageError("Missing argument 'NAME'.")
    replacement = None if replace is None else _parse_assignment(replace)
    targets = unique(map(_parse_assignment, assignments))
    with connection.admin() as admin:
        if name is not None:
            admin.describe_topic_config(name)  # Raises if the topic does not exist.
        if cancel:
            cancelled = _in_progress(admin, name)
            admin.reassign_partitions(dict.fromkeys(cancelled), throttle)
            count = len(cancelled)
        else:
            plan = {(name or "", partition): replicas for partition, replicas in targets.items()}
            if replacement is not None:
                plan = _plan_replacement(admin, name, *replacement)
            if plan:
                admin.reassign_partitions(plan, throttle)
            count = len(plan)
        while (remaining := _in_progress(admin, name)) and wait:
            time.sleep(REASSIGNMENT_POLL_S)
    if not as_json:
        verb = "Cancelled" if cancel else "Started" if remaining else "Completed"
        output.write(f"{verb} the reassignment of {output.count_text(count, 'partition')}.")
    if as_json or remaining:
        _print_reassignments(remaining, as_json)


def _plan_replacement(
    admin: AdminClient, name: str | None, old: int, candidates: list[int]
) -> dict[tuple[str, int], list[int]]:
    """Return new replica lists in which the least loaded candidate takes the place of broker `old`."""
    known = sorted(broker.broker_id for broker in admin.describe_cluster().brokers)
    if unknown := [broker for broker in (old, *candidates) if broker not in known]:
        raise InvalidReplicaAssignment(f"Broker {unknown[0]} is not in the cluster. The brokers are {_ids(known)}.")
    topics = admin.describe_topics(internal=True)
    load = Counter(broker for topic in topics for p in topic.partitions for broker in _target_replicas(p))
    plan = {}
    for topic in topics:
        for partition in topic.partitions:
            if name not in (None, topic.name) or old not in partition.replicas:
                continue
            replicas = _target_replicas(partition)
            # A move that is already in progress is requested again unchanged, so that the new throttle applies to it.
            if old not in partition.removing:
                eligible = [broker for broker in candidates if broker not in partition.replicas]
                if not eligible:
                    raise click.UsageError(
                        f"Cannot move {topic.name}-{partition.partition} off broker {old}, because it already has "
                        f"replicas on brokers {_ids(partition.replicas)}. Add another broker to --replace."
                    )
                new = min(eligible, key=lambda broker: load[broker])
                load[new] += 1
                replicas = [new if broker == old else broker for broker in replicas]
            plan[topic.name, partition.partition] = replicas
    return plan


def _target_replicas(partition: PartitionDescription) -> list[int]:
    """Return the replicas that a partition has after its current reassignment.

    The metadata does not record their order. Added replicas take the positions of removed ones, as with `--replace`.
    """
    adding = iter(partition.adding)
    original = [broker for broker in partition.replicas if broker not in partition.adding]
    replaced = [next(adding, None) if broker in partition.removing else broker for broker in original]
    return [broker for broker in (*replaced, *adding) if broker is not None]


def _in_progress(admin: AdminClient, name: str | None) -> dict[TopicPartition, PartitionReassignment]:
    return {tp: move for tp, move in admin.list_partition_reassignments().items() if name in (None, tp.topic)}


def _print_reassignments(moves: Mapping[TopicPartition, PartitionReassignment], as_json: bool) -> None:
    if as_json:
        output.write_json([{"topic": tp.topic, "partition": tp.partition, **m.to_dict()} for tp, m in moves.items()])
    elif not moves:
        output.info("No reassignments are in progress.")
    else:
        rows = [
            (tp.topic, tp.partition, _ids(move.replicas), _ids(move.adding), _ids(move.removing), _ids(move.isr))
            for tp, move in moves.items()
        ]
        output.table(("TOPIC", "PARTITION", "REPLICAS", "ADDING", "REMOVING", "ISR"), rows)


@topic_commands.command()
@json_option
@connection_options
def reassignments(as_json: bool, connection: ConnectionOptions) -> None:
    """List the partition reassignments that are in progress.

    Examples:

    \b
        rayqueue topic reassignments
    """
    with connection.admin() as admin:
        _print_reassignments(_in_progress(admin, None), as_json)


@topic_commands.command("elect-leaders")
@click.argument("name", required=False)
@click.argument("partitions", nargs=-1, type=click.IntRange(min=0), metavar="[PARTITION]...")
@click.option(
    "--unclean",
    is_flag=True,
    help="Elect any running replica for partitions that have no leader. This can lose acknowledged records.",
)
@yes_option
@json_option
@connection_options
def elect_leaders(
    name: str | None,
    partitions: tuple[int, ...],
    unclean: bool,
    yes: bool,
    as_json: bool,
    connection: ConnectionOptions,
) -> None:
    """Move partition leadership back to the preferred replicas.

    The preferred replica is the first in the replica list. It becomes the leader only if it is in sync. The command
    applies to all topics unless you name a topic or some of its partitions.

    Examples:

    \b
        rayqueue topic elect-leaders
        rayqueue topic elect-leaders clicks 0 --unclean
    """
    if unclean and name is None:
        raise click.UsageError("--unclean requires a topic name, because it can lose acknowledged records.")
    with connection.admin() as admin:
        selected = None
        if name is not None:
            numbers = partitions or [p.partition for p in admin.describe_topic(name).partitions]
            selected = [(name, number) for number in numbers]
        if unclean and not yes:
            confirm(f"Elect leaders of {name} that may lack acknowledged records?")
        moved = admin.elect_leaders(selected, unclean)
    output.write_result(as_json, {"moved": moved}, f"Changed the leader of {output.count_text(moved, 'partition')}.")
