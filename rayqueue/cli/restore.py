"""The `rayqueue topic` commands that list and restore the topics of an object store, and rebuild lost manifests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import click

from rayqueue.cli import output
from rayqueue.cli.options import ConnectionOptions, connection_options, json_option
from rayqueue.common.config.settings import size_text
from rayqueue.errors import ConfigError, RayQueueError, UnknownTopicOrPartition

if TYPE_CHECKING:
    from rayqueue.admin import AdminClient, StoredTopic, TopicRestore


@click.command("list-stored")
@click.argument("uri", required=False)
@json_option
@connection_options
def list_stored(uri: str | None, as_json: bool, connection: ConnectionOptions) -> None:
    """List the topics that can be restored from an object store.

    URI is the remote.storage.uri of the cluster that wrote them. The default is this cluster's. A
    topic whose owner has not shut down can be restored only with --read-only or --force.

    Examples:

    \b
        rayqueue topic list-stored s3://events/history
    """
    with connection.admin() as admin:
        topics = admin.list_stored_topics(uri)
    if as_json:
        output.write_json([topic.to_dict() for topic in topics])
        return
    if not topics:
        output.write("The store has no topics.")
        return
    rows: list[tuple[object, ...]] = []
    for topic in topics:
        if topic.error is not None:
            rows.append((topic.name, None, None, None, None, topic.uri))
            continue
        owner = "shut down" if topic.has_shut_down else "may be running"
        size = size_text(topic.size)
        uploaded = output.time_text(topic.uploaded_ms)
        rows.append((topic.name, topic.partitions, size, uploaded, owner, topic.uri))
    output.table(("TOPIC", "PARTITIONS", "SIZE", "LAST UPLOAD", "OWNER", "URI"), rows, right=("PARTITIONS", "SIZE"))
    for topic in topics:
        if topic.error is not None:
            output.info(f"Warning: topic {topic.name} cannot be restored: {topic.error}")


@click.command()
@click.argument("name", required=False)
@click.argument("uri", required=False)
@click.option("--all", "restores_all", is_flag=True, help="Restore every topic of the store. Pass only the URI.")
@click.option("--read-only", is_flag=True, help="Leave the files to their owner, and never write or delete one.")
@click.option("--force", is_flag=True, help="Take the files from an owner that has not shut down cleanly.")
@click.option(
    "--replication-factor",
    type=click.IntRange(min=1),
    help="Number of replicas. The default is the old number, as far as there are enough brokers.",
)
@click.option("--no-schemas", is_flag=True, help="Do not add the topic's schemas to the schema registry.")
@json_option
@connection_options
def restore(
    name: str | None,
    uri: str | None,
    restores_all: bool,
    read_only: bool,
    force: bool,
    replication_factor: int | None,
    no_schemas: bool,
    as_json: bool,
    connection: ConnectionOptions,
) -> None:
    """Attach tiered topics from an object store to this cluster.

    A topic gets back its records, schema versions and settings. Only a backup (backup.uri) restores
    groups and stages. URI is the remote.storage.uri of the old cluster, or the topic's directory in
    it. The default is this cluster's remote.storage.uri.

    If the old cluster has not shut down cleanly, it may still be running. Pass --read-only to read
    its history, or --force if that cluster is lost.

    A topic keeps its retention even if this cluster has other defaults. After --force, records that were deleted just
    before the loss can return, and paused uploads stay paused. A read-only topic gets no Iceberg table.

    Examples:

    \b
        rayqueue topic restore --all s3://events/history
        rayqueue topic restore clicks s3://events/history --read-only
        rayqueue topic restore clicks s3://events/history --force
    """
    if force and read_only:
        raise click.UsageError("Pass either --force or --read-only. A read-only restore never takes the files.")
    if restores_all and uri is not None:
        raise click.UsageError("With --all, pass only the URI of the store.")
    if not restores_all and name is None:
        raise click.UsageError("Pass the name of a topic, or --all.")
    with connection.admin() as admin:
        restore_topic = partial(
            admin.restore_topic,
            replication_factor=replication_factor,
            schemas=not no_schemas,
            force=force,
            read_only=read_only,
        )
        if restores_all:
            _restore_all(_topics_to_restore(admin, name, read_only, force), restore_topic, as_json)
            return
        assert name is not None
        restored = restore_topic(name, uri)
    if as_json:
        output.write_json(restored.to_dict())
    else:
        _print_restore(restored)


def _topics_to_restore(admin: AdminClient, uri: str | None, read_only: bool, force: bool) -> list[StoredTopic]:
    """Return the topics of a store that this cluster lacks, so that the command can be repeated after a failure."""
    stored = admin.list_stored_topics(uri)
    if not stored:
        raise UnknownTopicOrPartition(
            "The store has no topics. Pass the remote.storage.uri of the cluster that wrote them."
        )
    existing = set(admin.list_topics())
    topics = []
    for topic in stored:
        present = admin.describe_topic(topic.name) if topic.name in existing else None
        if present is not None and present.remote_uri == topic.uri and present.read_only == read_only:
            output.info(f"This cluster already has topic {topic.name}.")
        else:
            topics.append(topic)
    if repeated := [name for name, count in Counter(topic.name for topic in topics).items() if count > 1]:
        raise ConfigError(
            f"The store has several topics with the name {repeated[0]!r}, so nothing was restored. 'rayqueue topic "
            "list-stored' shows their directories. Restore the topics one at a time, each from its directory."
        )
    running = [topic for topic in topics if not topic.has_shut_down and topic.error is None]
    if running and not (force or read_only):
        names = ", ".join(topic.name for topic in running)
        uploaded_ms = max((topic.uploaded_ms for topic in running if topic.uploaded_ms is not None), default=None)
        uploads = "" if uploaded_ms is None else f" Its last upload was at {output.time_text(uploaded_ms)}."
        raise ConfigError(
            f"The cluster that owns these topics has not shut down cleanly, so it may still be running: {names}."
            f"{uploads} Nothing was restored. To move the topics, shut that cluster down first. To "
            "read the history, pass --read-only, which changes nothing in the store. If that cluster is lost, pass "
            "--force. This cluster then takes the files away from it."
        )
    return topics


def _restore_all(topics: list[StoredTopic], restore_topic: Callable[[str, str], TopicRestore], as_json: bool) -> None:
    """Restore as many topics as possible. A damaged topic must not hold back the others."""
    restored = []
    failed = []
    for number, topic in enumerate(topics, 1):
        output.info(f"[{number}/{len(topics)}] Restoring topic {topic.name}...")
        try:
            restored.append(restore_topic(topic.name, topic.uri))
        except RayQueueError as error:
            output.info(f"Failed to restore topic {topic.name}: {error}")
            failed.append(topic.name)
            continue
        if not as_json:
            _print_restore(restored[-1])
            output.write("")
    if as_json:
        output.write_json([result.to_dict() for result in restored])
    if failed:
        raise click.ClickException(
            f"These topics were not restored: {', '.join(failed)}. Repeat the command when you have fixed the cause."
        )


def _print_restore(restored: TopicRestore) -> None:
    output.write(f"Restored topic {restored.name} from {restored.uri}.")
    if not restored.is_exact:
        output.write("Its owner had not shut down cleanly, so its last records can be missing.")
    output.write("")
    rows = [(p.partition, p.start_offset, p.end_offset, output.time_text(p.uploaded_ms)) for p in restored.partitions]
    output.table(("PARTITION", "START", "END", "LAST UPLOAD"), rows, right=("START", "END"))
    if restored.subjects:
        output.write(f"\nRestored the schemas of {', '.join(restored.subjects)}.")


@click.command("rebuild-manifests")
@click.argument("name")
@json_option
@connection_options
def rebuild_manifests(name: str, as_json: bool, connection: ConnectionOptions) -> None:
    """Replace the lost manifests of a tiered topic, so that its uploads continue.

    A manifest lists the files of a partition. The new one has the same records, which come from the
    files in the store and from the leader's disk. The command deletes nothing.

    Examples:

    \b
        rayqueue topic rebuild-manifests clicks
    """
    with connection.admin() as admin:
        partitions = admin.rebuild_manifests(name)
    if as_json:
        output.write_json({"name": name, "rebuilt_partitions": partitions})
    elif partitions:
        output.write(f"Rebuilt the manifests of these partitions of topic {name}: {', '.join(map(str, partitions))}.")
    else:
        output.write(f"The manifests of topic {name} are intact.")
