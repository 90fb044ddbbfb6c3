"""The `rayqueue backup` commands."""

from __future__ import annotations

import os
from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from rayqueue.cli import output
from rayqueue.cli.options import ConnectionOptions, DurationType, connection_options, json_option
from rayqueue.common.config.settings import check_no_secret, size_text, storage_uri
from rayqueue.common.format.tiered.retries import retrying
from rayqueue.common.util.clock import utc_text
from rayqueue.common.util.progress import progress_bar
from rayqueue.errors import ConfigError

if TYPE_CHECKING:
    from rayqueue.common.format.backup import BackupStore


@click.group("backup")
def backup_commands() -> None:
    """Create, describe and verify the backup of a cluster.

    The setting backup.uri turns the backup on. 'rayqueue start' restores it on empty disks.

    Examples:

    \b
        rayqueue config set backup.uri=s3://state/prod
        rayqueue backup create
        rayqueue backup verify s3://state/prod
    """


@backup_commands.command()
@click.option("--timeout", type=DurationType(), default="10m", show_default=True, help="Maximum time to wait.")
@json_option
@connection_options
def create(timeout: float, as_json: bool, connection: ConnectionOptions) -> None:
    """Take a backup now, and wait until it has every acknowledged write.

    The backup stays for backup.retention.ms. Of many in one hour, the first three and the last three
    stay. The command fails if a restore would need a tiered file that is lost.

    Examples:

    \b
        rayqueue backup create
    """
    with connection.admin() as admin, output.on_interrupt("The backup continues."):
        if (current := admin.describe_health().backup) is not None:
            output.info(f"Taking a backup. {current.cause or 'Run rayqueue status to see the progress of a long one.'}")
        backup = admin.create_backup(timeout)
    output.write_result(
        as_json,
        backup.to_dict(),
        f"Backup {backup.number} in {backup.uri} is complete. It has {size_text(backup.size)}.",
    )


@backup_commands.command()
@click.argument("uri", required=False)
@json_option
@connection_options
def describe(uri: str | None, as_json: bool, connection: ConnectionOptions) -> None:
    """List the instants of a backup, and show whether its owner has shut down cleanly.

    With a URI, the command needs no cluster. The default is the backup.uri of the running cluster.
    This machine must have access to the store.

    Examples:

    \b
        rayqueue backup describe s3://state/prod
    """
    from rayqueue.server.backup.inspection import newest_entry

    store = _open_store(uri, connection)
    entry = newest_entry(store)
    notes = dict.fromkeys(store.requests().values(), "requested")
    notes.update(dict.fromkeys(entry.history.before_deletions, "before the deletion of a topic"))
    notes.update(dict.fromkeys(entry.history.clean_ends, "clean end"))
    if as_json:
        backups = [
            {"number": one.number, "taken_ms": one.taken_ms, "size": one.size, "note": notes.get(one.number, "")}
            for one in entry.instants
        ]
        output.write_json(
            {"uri": store.uri, "cluster_id": entry.cluster_id, "has_shut_down": entry.has_shut_down, "backups": backups}
        )
        return
    output.write(f"{store.uri} has the backup of cluster {entry.cluster_id}.")
    if entry.has_shut_down:
        output.write("The cluster has shut down cleanly, so a start on empty disks continues it exactly.\n")
    else:
        output.write("The cluster is running or was lost, so a restore needs '--restore force' or '--restore copy'.\n")
    rows = [
        (one.number, utc_text(one.taken_ms, "milliseconds"), size_text(one.size), notes.get(one.number, ""))
        for one in entry.instants
    ]
    output.table(("BACKUP", "TAKEN", "SIZE", "NOTE"), rows, right=("SIZE",))


@backup_commands.command()
@click.argument("uri", required=False)
@click.option("--remote-storage-uri", metavar="URI", help="Location of the tiered topics of a copied or moved backup.")
@json_option
@connection_options
def verify(uri: str | None, remote_storage_uri: str | None, as_json: bool, connection: ConnectionOptions) -> None:
    """Read every object that the backups need, and check its checksums.

    This includes the files of tiered topics. With a URI, the command needs no cluster. The default
    is the backup.uri of the running cluster. The exit status is 1 if an object is damaged.

    Examples:

    \b
        rayqueue backup verify s3://state/prod
    """
    from rayqueue.server.backup.inspection import Verifier

    store = _open_store(uri, connection)
    tiered_uri = _location(remote_storage_uri, "--remote-storage-uri") if remote_storage_uri else None
    with progress_bar("Verifying objects", None) as advance:
        results = Verifier(store, lambda: advance(1), tiered_uri).verify()
    if as_json:
        output.write_json([asdict(result) for result in results])
    else:
        for result in results:
            verdict = "damaged" if result.problems else "intact"
            output.write(f"Backup {result.number} is {verdict}. Checked {output.count_text(result.objects, 'object')}.")
            for problem in result.problems:
                output.write(f"  {problem}")
    if any(result.problems for result in results):
        advice = (
            "If the cluster still has its disks, give it a new backup.uri. That repairs no file of a tiered topic, "
            "so put such a file back, or give up its records with delete_records."
        )
        if not results[0].problems:
            advice = "A restore uses the newest backup, which is intact."
        elif len(results) > 1 and not results[1].problems:
            advice += " If the cluster is lost, start it with '--restore previous'."
        else:
            advice += (
                " If the cluster is lost, put the objects back from the bucket's earlier versions. Or start "
                "a copy without the damaged topics, with '--restore salvage'."
            )
        raise click.ClickException(f"A backup is damaged. {advice}")


def _open_store(uri: str | None, connection: ConnectionOptions) -> BackupStore:
    from rayqueue.common.format.backup import BackupStore

    if uri is None:
        with connection.admin() as admin:
            uri = admin.describe_cluster_config()["backup.uri"].value
    if not uri:
        raise ConfigError("The cluster has no backup.uri. Pass the URI of a backup.")
    click.get_current_context().with_resource(retrying())
    return BackupStore.open(_location(uri, "URI"))


def _location(uri: str, parameter: str) -> str:
    check_no_secret(uri)
    try:
        return storage_uri(uri if "://" in uri else os.path.abspath(uri))
    except ValueError as error:
        raise click.BadParameter(f"It must be {error}.", param_hint=parameter) from None
