"""`rayqueue topic reassign | reassignments | elect-leaders`: which brokers hold partitions, and which lead them."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING

import click

from rayqueue.cli import output
from rayqueue.cli.options import Connection, connection_options, examples, json_option, once
from rayqueue.errors import InvalidReplicaAssignment

if TYPE_CHECKING:
    from rayqueue.admin import AdminClient, PartitionDescription, PartitionReassignment
    from rayqueue.types import TopicPartition

POLL_S = 0.5


def _replicas(text: str) -> tuple[int, list[int]]:
    """0=1,2,3 as (0, [1, 2, 3])."""
    number, equals, brokers = text.partition("=")
    try:
        if not equals:
            raise ValueError
        return int(number), [int(one) for one in brokers.split(",")]
    except ValueError:
        raise click.UsageError(f"{text!r} is not NUMBER=BROKER,BROKER,... such as 0=1,2,3") from None


@click.command(
    epilog=examples(
        "rayqueue topic reassign clicks 0=1,2,3 1=2,3,1           the preferred leader first",
        "rayqueue topic reassign clicks 0=1,2,3 --throttle 10000000 --wait",
        "rayqueue topic reassign --replace 0=1,2,3 --wait         what broker 0 has, of all topics, to those three",
        "rayqueue topic reassign clicks --cancel",
    )
)
@click.argument("name", required=False)
@click.argument("assignments", nargs=-1, metavar="PARTITION=ID,ID,...")
@click.option(
    "--replace",
    metavar="ID=ID,ID,...",
    help="The others take the first one's place, each time the emptiest that can: of topic NAME, or of all topics.",
)
@click.option("--cancel", is_flag=True, help="Take back what is under way for this topic.")
@click.option(
    "--throttle",
    type=click.IntRange(min=1),
    metavar="BYTES",
    help="Bytes a second at which each replica actor that leads feeds new replicas; else no limit.",
)
@click.option("--wait", is_flag=True, help="Return when it is done, and not when it has begun.")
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
    connection: Connection,
) -> None:
    """Gives partitions of the topic NAME other replicas: moves them, or changes how many there are.

    New replicas copy the log; when they are in sync, those that are not named any more delete theirs. Producing and
    consuming go on meanwhile. `rayqueue topic reassignments` shows how far it is.
    """
    if [bool(assignments), replace is not None, cancel].count(True) != 1:
        raise click.UsageError("give PARTITION=BROKER,... for each partition, or --replace, or --cancel")
    if name is None and replace is None:
        raise click.UsageError("name the topic")
    replaced = None if replace is None else _replicas(replace)
    parsed = once(_replicas(text) for text in assignments)
    with connection.admin() as admin:
        if name is not None:
            admin.describe_topic_config(name)  # raises if there is no such topic
        under_way = _under_way(admin, name)
        if cancel:
            admin.reassign_partitions(dict.fromkeys(under_way), throttle)
            text = f"Cancelled {output.count_text(len(under_way), 'reassignment')} of topic {name}."
        else:
            wanted = {(name or "", number): ids for number, ids in parsed.items()}
            if replaced is not None:
                wanted = _replaced(admin, name, *replaced)
            if wanted:
                admin.reassign_partitions(wanted, throttle)
            text = f"{_what(name)}: {output.count_text(len(wanted), 'partition')} being reassigned."
        while wait and _under_way(admin, name):
            time.sleep(POLL_S)
        left = _under_way(admin, name)
    if as_json:
        output.write_json(_as_json(left))
        return
    output.write(text if left or cancel else f"{_what(name)}: done.")
    if left:
        _show(left)


def _what(name: str | None) -> str:
    return "All topics" if name is None else f"Topic {name}"


def _replaced(admin: AdminClient, name: str | None, old: int, others: list[int]) -> dict[tuple[str, int], list[int]]:
    """Of each partition that a broker has, the replicas with another one in its place: the one that has the fewest."""
    known = sorted(broker.broker_id for broker in admin.describe_cluster().brokers)
    if strangers := [broker for broker in (old, *others) if broker not in known]:
        raise InvalidReplicaAssignment(
            f"there is no broker {strangers[0]}, or it is gone and was replaced: there are {', '.join(map(str, known))}"
        )
    topics = admin.describe_topics(internal=True)
    has = Counter(broker for topic in topics for one in topic.partitions for broker in _target(one))
    found = {}
    for topic in topics:
        for one in topic.partitions if name in (None, topic.name) else ():
            if old not in one.replicas:
                continue
            if old in one.removing:  # on its way already; asked for again, so that this call's throttle holds
                found[topic.name, one.partition] = _target(one)
                continue
            free = [broker for broker in others if broker not in one.replicas]
            if not free:
                there = ", ".join(map(str, one.replicas))
                raise click.UsageError(
                    f"{topic.name}-{one.partition} has its replicas on {there}: name a broker that can take it from "
                    f"{old}, as in --replace {old}=ID,ID,..."
                )
            new = min(free, key=lambda broker: has[broker])
            has[new] += 1
            found[topic.name, one.partition] = [new if broker == old else broker for broker in _target(one)]
    return found


def _target(partition: PartitionDescription) -> list[int]:
    """Its replicas once what is under way is done. The metadata does not tell their order: those that are added take
    the places of those that are removed, as --replace puts them."""
    adding = iter(partition.adding)
    before = [broker for broker in partition.replicas if broker not in partition.adding]
    places = [next(adding, None) if broker in partition.removing else broker for broker in before]
    return [broker for broker in (*places, *adding) if broker is not None]


def _under_way(admin: AdminClient, name: str | None) -> dict[TopicPartition, PartitionReassignment]:
    found = admin.list_partition_reassignments()
    return {tp: one for tp, one in found.items() if name in (None, tp.topic)}


@click.command(epilog=examples("rayqueue topic reassignments", "rayqueue topic reassignments --json"))
@json_option
@connection_options
def reassignments(as_json: bool, connection: Connection) -> None:
    """Shows the partitions that are being given other replicas."""
    with connection.admin() as admin:
        found = admin.list_partition_reassignments()
    if as_json:
        output.write_json(_as_json(found))
    elif not found:
        output.say("No partition is being reassigned.")
    else:
        _show(found)


@click.command(
    "elect-leaders",
    epilog=examples(
        "rayqueue topic elect-leaders                       preferred leaders, where they are in sync",
        "rayqueue topic elect-leaders clicks 0 --unclean    loses what only the brokers that are down hold",
    ),
)
@click.argument("name", required=False)
@click.argument("partitions", nargs=-1, type=click.IntRange(min=0), metavar="PARTITION...")
@click.option(
    "--unclean", is_flag=True, help="For partitions without a leader: whoever is there leads. Acked records are lost."
)
@json_option
@connection_options
def elect_leaders(
    name: str | None, partitions: tuple[int, ...], unclean: bool, as_json: bool, connection: Connection
) -> None:
    """Gives partitions back to their preferred leaders: all, those of the topic NAME, or some of these."""
    if unclean and name is None:
        raise click.UsageError("--unclean gives up acked records: name the topic")
    with connection.admin() as admin:
        moved = admin.elect_leaders(_named(admin, name, partitions), unclean)
    if as_json:
        output.write_json({"moved": moved})
    else:
        output.write(f"{output.count_text(moved, 'partition')} changed the leader.")


def _named(admin: AdminClient, name: str | None, partitions: tuple[int, ...]) -> list[tuple[str, int]] | None:
    if name is None:
        return None
    numbers = partitions or tuple(p.partition for p in admin.describe_topic(name).partitions)
    return [(name, number) for number in numbers]


def _as_json(found: Mapping[TopicPartition, PartitionReassignment]) -> list[dict[str, object]]:
    return [{"topic": tp.topic, "partition": tp.partition, **one.to_dict()} for tp, one in found.items()]


def _show(found: Mapping[TopicPartition, PartitionReassignment]) -> None:
    def ids(brokers: list[int]) -> str:
        return ",".join(map(str, brokers))

    rows = [
        (tp.topic, tp.partition, ids(one.replicas), ids(one.adding), ids(one.removing), ids(one.isr))
        for tp, one in found.items()
    ]
    output.table(("TOPIC", "PARTITION", "REPLICAS", "ADDING", "REMOVING", "ISR"), rows)
