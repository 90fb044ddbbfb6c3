"""The `rayqueue transaction` commands that show and abort open transactions."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from rayqueue.cli import output
from rayqueue.cli.options import ConnectionOptions, confirm, connection_options, json_option, yes_option

if TYPE_CHECKING:
    from rayqueue.admin import TransactionDescription


@click.group("transaction")
def transaction_commands() -> None:
    """Show and abort open transactions."""


@transaction_commands.command("list")
@click.option("-a", "--all", "include_idle", is_flag=True, help="Also list the ids without an open transaction.")
@json_option
@connection_options
def list_transactions(include_idle: bool, as_json: bool, connection: ConnectionOptions) -> None:
    """List the open transactions, oldest first, with the partitions that they block.

    In a blocked partition, readers with read_committed wait at the first record of the transaction. A transaction
    with the state Hanging is unknown to the coordinators, and stays open until you abort it.

    Examples:

    \b
        rayqueue transaction list
        rayqueue transaction list --json | jq -r '.[] | select(.age_s > 60) | .transactional_id'
    """
    with connection.admin() as admin:
        transactions = admin.list_transactions(include_idle)
    if as_json:
        output.write_json([transaction.to_dict() for transaction in transactions])
    elif not transactions:
        output.info("There are no transactional ids." if include_idle else "There are no open transactions.")
    else:
        rows = [
            (
                one.transactional_id or None,
                one.state,
                output.seconds_text(one.age_s),
                output.seconds_text(one.timeout_s),
                _format_blocked(one) or None,
            )
            for one in transactions
        ]
        output.table(("TRANSACTIONAL-ID", "STATE", "AGE", "TIMEOUT", "BLOCKS"), rows, right=("AGE", "TIMEOUT"))


@transaction_commands.command()
@click.argument("transactional_ids", nargs=-1, required=True, metavar="ID...")
@json_option
@connection_options
def describe(transactional_ids: tuple[str, ...], as_json: bool, connection: ConnectionOptions) -> None:
    """Show the producer and the open transaction of transactional ids.

    With --json, the result is an object for one id and a list for several.

    Examples:

    \b
        rayqueue transaction describe billing-1
    """
    with connection.admin() as admin:
        transactions = list(map(admin.describe_transaction, transactional_ids))
    if as_json:
        results = [transaction.to_dict() for transaction in transactions]
        output.write_json(results[0] if len(results) == 1 else results)
    else:
        output.write("\n\n".join(map(_format_transaction, transactions)))


def _format_blocked(transaction: TransactionDescription) -> str:
    from rayqueue.client.admin.descriptions import format_partitions

    blocked = [format_partitions(transaction.partitions), *(f"group {group}" for group in transaction.groups)]
    return "; ".join(filter(None, blocked))


def _format_transaction(transaction: TransactionDescription) -> str:
    from rayqueue.client.admin.descriptions import format_partitions

    lines = [
        f"Transactional id {transaction.transactional_id}: {transaction.state}",
        f"Producer {transaction.producer_id}, epoch {transaction.producer_epoch}, "
        f"timeout {output.seconds_text(transaction.timeout_s) or 'none'}",
    ]
    if transaction.started_ms is not None:
        age = output.seconds_text(transaction.age_s)
        start = output.time_text(transaction.started_ms)
        lines.append(f"Open for {age}, since {start}")
        lines.append(f"Blocked partitions: {format_partitions(transaction.partitions) or 'none'}")
    if transaction.groups:
        lines.append(f"Offsets of groups: {', '.join(transaction.groups)}")
    if transaction.writers:
        lines.append(f"Additional writers: {transaction.writers:,}")
    return "\n".join(lines)


@transaction_commands.command()
@click.argument("transactional_id", metavar="[ID]", required=False)
@click.option("--topic", metavar="NAME", help="Abort the hanging transactions in one partition of this topic.")
@click.option("-p", "--partition", type=click.IntRange(min=0), metavar="N", help="The partition for --topic.")
@click.option("-g", "--group", metavar="NAME", help="Discard the offsets of this group in hanging transactions.")
@yes_option
@json_option
@connection_options
def abort(
    transactional_id: str | None,
    topic: str | None,
    partition: int | None,
    group: str | None,
    yes: bool,
    as_json: bool,
    connection: ConnectionOptions,
) -> None:
    """Abort the open transaction of a transactional id, so that its partitions can be read again.

    The records and the offsets of the transaction are discarded. If its producer is still running, it receives the same
    error as after a timeout.

    A hanging transaction may have lost its id. Name the partition or the group that it blocks instead. It may have been
    committed in other partitions, and the command discards only the part that is still open.

    Examples:

    \b
        rayqueue transaction abort billing-1
        rayqueue transaction abort --topic payments --partition 0
    """
    if (topic is None) != (partition is None):
        raise click.UsageError("--topic and --partition must be used together.")
    if [transactional_id, topic, group].count(None) != 2:
        raise click.UsageError("Pass either a transactional id, or --topic with --partition, or --group.")
    key = None
    aborted = dict[str, object]()
    if topic is not None and partition is not None:
        key = (topic, partition)
        subject = f"the hanging transactions in {topic}-{partition}"
        aborted = {"topic": topic, "partition": partition}
    elif group is not None:
        subject = f"the hanging transactions of group {group}"
        aborted = {"group": group}
    else:
        subject = f"the transaction of {transactional_id}"
    with connection.admin() as admin:
        if not yes:
            if transactional_id and (transaction := admin.describe_transaction(transactional_id)).is_abortable:
                output.info(_format_transaction(transaction))
            confirm(f"Abort {subject} and discard the records and offsets?")
        admin.abort_transaction(transactional_id, partition=key, group=group)
    output.write_result(as_json, {"aborted": transactional_id or aborted}, f"Aborted {subject}.")
