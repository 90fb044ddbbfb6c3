"""The `rayqueue queue` commands that inspect and manage work queues."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from rayqueue.cli import output
from rayqueue.cli.dead_letters import list_dead_letters, resend
from rayqueue.cli.group import print_settings
from rayqueue.cli.options import (
    ConnectionOptions,
    DurationType,
    confirm,
    connection_options,
    json_option,
    yes_option,
)
from rayqueue.common.config.topic import ITEM_FORMATS
from rayqueue.errors import TopicAlreadyExists

if TYPE_CHECKING:
    from rayqueue.admin import QueueDescription


@click.group("queue")
def queue_commands() -> None:
    """Manage work queues and their dead letters."""


queue_commands.add_command(list_dead_letters)
queue_commands.add_command(resend)


@queue_commands.command("list")
@json_option
@connection_options
def list_queues(as_json: bool, connection: ConnectionOptions) -> None:
    """List queues with their ready, delayed, in-flight and dead items.

    READY items wait for a worker, and DELAYED ones for the end of a delay. DEAD-LETTERS is the number of dead letters
    that the queue has now, and DEAD-TOTAL counts all items that it has ever given up. OLDEST is the age of the oldest
    item that is ready or in flight.

    Examples:

    \b
        rayqueue queue list
        rayqueue queue list --json | jq -r '.[] | select(.dead_letters > 0) | .name'
    """
    with connection.admin() as admin:
        queues = admin.describe_queues()
    if as_json:
        output.write_json([queue.to_dict() for queue in queues])
    elif not queues:
        output.info("There are no queues. Create one with 'rayqueue queue create NAME'.")
    else:
        _print_queues(queues)


def _print_queues(queues: Sequence[QueueDescription]) -> None:
    numeric = ("READY", "DELAYED", "IN-FLIGHT", "DEAD-LETTERS", "DEAD-TOTAL", "OLDEST", "MAX-SIZE")
    rows = [
        (
            q.name,
            q.ready,
            q.delayed,
            q.in_flight,
            q.dead_letters,
            q.dead,
            output.seconds_text(q.oldest_age_s),
            q.max_size or None,
            q.format,
        )
        for q in queues
    ]
    output.table(("QUEUE", *numeric, "FORMAT"), rows, right=numeric)
    for queue in queues:
        if queue.error:
            output.info(f"Warning: {queue.name}: {queue.error}")


@queue_commands.command()
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@json_option
@connection_options
def describe(names: tuple[str, ...], as_json: bool, connection: ConnectionOptions) -> None:
    """Show the items and the settings of queues.

    Change the settings with 'rayqueue group alter-config NAME'. With --json, the result is an object for one queue and
    a list for several.

    Examples:

    \b
        rayqueue queue describe thumbnails
        rayqueue queue describe thumbnails --json | jq .waiting
    """
    with connection.admin() as admin:
        queues = admin.describe_queues(names)
        configs = {name: admin.describe_group_config(name).values() for name in names}
    if as_json:
        results = [
            {**queue.to_dict(), "configs": {entry.name: entry.to_dict() for entry in configs[queue.name]}}
            for queue in queues
        ]
        output.write_json(results[0] if len(results) == 1 else results)
        return
    for index, queue in enumerate(queues):
        if index:
            output.write("")
        _print_queues([queue])
        output.write("")
        print_settings(configs[queue.name], as_json=False)


@queue_commands.command()
@click.argument("name")
@click.option(
    "--max-size",
    type=click.IntRange(min=0),
    metavar="N",
    help="Number of waiting items at which the queue rejects further ones. Default: no limit.",
)
@click.option(
    "--max-deliveries",
    type=click.IntRange(min=1),
    metavar="N",
    help="Number of failed deliveries after which an item becomes a dead letter. Default: 5.",
)
@click.option(
    "--retry-delay",
    type=DurationType(),
    help="Time between the first failed delivery of an item and the next one, such as 2s. It doubles with each further "
    "failure. Default: no delay.",
)
@click.option(
    "--lock-timeout",
    type=DurationType(),
    help="Time after which the items of a frozen or unreachable consumer are delivered again. Default: 30s.",
)
@click.option(
    "--time-limit",
    type=DurationType(),
    help="Time after which a delivery fails although its worker is alive, such as 10m. Default: no limit.",
)
@click.option(
    "--format",
    "format_name",
    type=click.Choice(ITEM_FORMATS),
    help="Format of the items, for the clients that do not choose one. It cannot be changed later. Default: pickle.",
)
@click.option("--exist-ok", is_flag=True, help="If the queue exists, apply the given options to it instead of failing.")
@json_option
@connection_options
def create(
    name: str,
    max_size: int | None,
    max_deliveries: int | None,
    retry_delay: float | None,
    lock_timeout: float | None,
    time_limit: float | None,
    format_name: str | None,
    exist_ok: bool,
    as_json: bool,
    connection: ConnectionOptions,
) -> None:
    """Create a queue with its dead-letter queue.

    Examples:

    \b
        rayqueue queue create thumbnails
        rayqueue queue create thumbnails --max-size 1000 --max-deliveries 3 --retry-delay 2s
    """
    from rayqueue.admin import find_topic

    with connection.admin() as admin:
        existed = exist_ok and find_topic(admin, name) is not None
        try:
            admin.create_queue(
                name,
                max_size,
                max_deliveries,
                retry_delay,
                lock_timeout,
                exist_ok,
                time_limit=time_limit,
                format=format_name,
            )
        except TopicAlreadyExists as error:
            raise TopicAlreadyExists(f"{error} Pass --exist-ok to accept an existing queue.") from None
        if as_json:
            output.write_json(admin.describe_queue(name).to_dict())
        else:
            output.write(
                f"Queue {name} already exists, and has the given options now." if existed else f"Created queue {name}."
            )


@queue_commands.command()
@click.argument("name")
@yes_option
@json_option
@connection_options
def purge(name: str, yes: bool, as_json: bool, connection: ConnectionOptions) -> None:
    """Permanently remove the waiting and the delayed items of a queue.

    Running tasks and dead letters remain. To remove the dead letters, purge the queue dlq.NAME.

    Examples:

    \b
        rayqueue queue purge thumbnails
        rayqueue queue purge dlq.thumbnails --yes
    """
    with connection.admin() as admin:
        queue = admin.describe_queue(name)
    if not yes:
        output.info(f"{name} has {output.count_text(queue.waiting, 'waiting item')}.")
        confirm(f"Permanently remove the waiting and the delayed items of {name}?")
    from rayqueue.client.queue.handle import QueueHandle, run

    count = run(QueueHandle(name, "bytes", connection.settings()).purge())
    output.write_result(
        as_json, {"name": name, "removed": count}, f"Removed {output.count_text(count, 'item')} from {name}."
    )


@queue_commands.command()
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@yes_option
@json_option
@connection_options
def delete(names: tuple[str, ...], yes: bool, as_json: bool, connection: ConnectionOptions) -> None:
    """Permanently delete queues with their items and dead letters.

    If one of the queues does not exist, nothing is deleted.

    Examples:

    \b
        rayqueue queue delete thumbnails
        rayqueue queue delete old1 old2 --yes
    """
    names = tuple(dict.fromkeys(names))
    with connection.admin() as admin:
        queues = admin.describe_queues(names)
        if not yes:
            for queue in queues:
                waiting = output.count_text(queue.waiting, "waiting item")
                letters = queue.dead_letters
                output.info(f"{queue.name} has {waiting} and {output.count_text(letters, 'dead letter')}.")
            confirm(f"Permanently delete {', '.join(names)} with all items and dead letters?")
        for name in names:
            admin.delete_queue(name)
            if not as_json:
                output.write(f"Deleted queue {name}.")
    if as_json:
        output.write_json({"deleted": list(names)})
