"""The `rayqueue perf` commands, which measure a running cluster with the load generator in `rayqueue.cli.perf`."""

from __future__ import annotations

import contextlib
import time
from array import array
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import click

from rayqueue.cli import output
from rayqueue.cli.options import ConnectionOptions, DurationType, connection_options, json_option
from rayqueue.common.util.commands import advised
from rayqueue.errors import ClusterNotRunning, RayQueueError, TopicAlreadyExists

if TYPE_CHECKING:
    from rayqueue.admin import AdminClient
    from rayqueue.cli.perf.throughput import Transfer


DEFAULT_TOPIC = "rayqueue-perf"
_POSITIVE_NUMBER = click.FloatRange(min=0, min_open=True)


def _topic_options[F: Callable[..., Any]](default_topic: str) -> Callable[[F], F]:
    topic = click.option(
        "--topic",
        default=default_topic,
        show_default=True,
        help="Topic to write to. It is created if it does not exist, and it is kept afterwards.",
    )
    partitions = click.option(
        "-p",
        "--partitions",
        type=click.IntRange(min=1),
        help="Number of partitions. An existing topic must have this number. Default: 1 for a new topic.",
    )
    replication_factor = click.option(
        "-r",
        "--replication-factor",
        type=click.IntRange(min=1),
        help="Number of replicas. An existing topic must have this number. Default: the cluster's default.",
    )
    return lambda command: topic(partitions(replication_factor(command)))


_compression_option = click.option(
    "--compression",
    type=click.Choice(["none", "lz4", "zstd"]),
    default="none",
    show_default=True,
    help="Compression codec. Random values do not shrink, so this measures only the cost of compression.",
)

_acks_option = click.option(
    "--acks",
    type=click.Choice(["all", "1", "0"]),
    default="all",
    show_default=True,
    help="Replicas that must acknowledge a write: all in-sync replicas, the leader, or none.",
)


def _linger_option[F: Callable[..., Any]](default: float) -> Callable[[F], F]:
    return click.option(
        "--linger",
        type=DurationType(unit_ms=1),
        default=default,
        show_default=True,
        help="Time that the producer waits for a batch to fill. A number without a unit is in milliseconds.",
    )


@click.group()
def perf() -> None:
    """Measure the throughput and latency of a running cluster.

    The command `cluster` uses clients on all nodes, and the others use one client on this machine. They write random
    values, print their progress on standard error, and print a summary on standard output. Sizes and rates count only
    the bytes of the values.
    """


@perf.command()
@_topic_options(DEFAULT_TOPIC)
@click.option(
    "-n", "--records", type=click.IntRange(min=1), default=1_000_000, show_default=True, help="Number of records."
)
@click.option("--size", type=click.IntRange(min=0), default=100, show_default=True, help="Size of a value in bytes.")
@click.option(
    "--api",
    type=click.Choice(["rows", "arrow"]),
    default="rows",
    show_default=True,
    help="Call produce() for each record (rows), or produce_batch() for each table (arrow).",
)
@click.option(
    "--batch-records",
    type=click.IntRange(min=1),
    default=10_000,
    show_default=True,
    help="Number of records in each table with --api arrow.",
)
@click.option(
    "--rate",
    type=_POSITIVE_NUMBER,
    help="Send this many records per second, with keys and with sizes that vary around --size. Default: send as fast "
    "as possible.",
)
@_acks_option
@_linger_option(5)
@_compression_option
@json_option
@connection_options
def produce(
    topic: str,
    partitions: int | None,
    replication_factor: int | None,
    records: int,
    size: int,
    api: str,
    batch_records: int,
    rate: float | None,
    acks: str,
    linger: float,
    compression: str,
    as_json: bool,
    connection: ConnectionOptions,
) -> None:
    """Measure how fast one producer writes.

    The reported latency is the time from sending until the acknowledgement. At full speed it is sampled, and it
    includes the time in the producer's buffer. With --rate it starts at each record's scheduled send time.

    Examples:

    \b
        rayqueue perf produce --records 2000000
        rayqueue perf produce --api arrow --records 20000000
        rayqueue perf produce --rate 5000 --records 50000
    """
    from rayqueue.cli.perf.clients import RayqueueWriter
    from rayqueue.cli.perf.latency import send_at_rate, use_precise_timers
    from rayqueue.cli.perf.payload import random_table
    from rayqueue.cli.perf.throughput import produce_records, produce_tables, value_pool

    if rate is not None:
        if api == "arrow":
            raise click.UsageError("--rate requires --api rows.")
        _check_timed_size(size)
    settings = {**connection.settings(), "acks": acks, "linger.ms": linger, "compression.type": compression}
    latencies = array("q")
    progress = _progress("Sent", records)

    with connection.admin() as admin:
        _prepare_topic(admin, topic, partitions, replication_factor)
        offsets_before = _offset_range(admin, topic)
        with RayqueueWriter(topic, settings, on_ack=latencies.append) as writer:
            if rate is not None:
                use_precise_timers()
                sent = send_at_rate(writer, records, rate, size, progress)
            elif api == "rows":
                sent = produce_records(writer, value_pool(size), records, progress=progress)
            else:
                table = random_table(min(batch_records, records), size)
                sent = produce_tables(writer, table, records, progress=progress)
        # End offsets include a record only when all replicas have it, so they lag behind weaker acknowledgements.
        written = _offset_range(admin, topic).stop - offsets_before.stop
        if acks == "all" and written < records:
            raise RayQueueError(f"Only {written:,} of {records:,} records were written. Check `rayqueue status`.")
    _print_summary("Produced", sent, "Acknowledgement", latencies, as_json)


@perf.command()
@click.option("--topic", default=DEFAULT_TOPIC, show_default=True, help="Topic to read.")
@click.option("-n", "--records", type=click.IntRange(min=1), help="Maximum number of records. Default: all records.")
@click.option(
    "--api",
    type=click.Choice(["arrow", "rows"]),
    default="arrow",
    show_default=True,
    help="Read tables with consume_arrow() (arrow), or messages with consume() (rows).",
)
@click.option(
    "--no-mapping",
    is_flag=True,
    help="Fetch over the network even if the log files are on this machine and could be memory-mapped.",
)
@json_option
@connection_options
def consume(
    topic: str, records: int | None, api: str, no_mapping: bool, as_json: bool, connection: ConnectionOptions
) -> None:
    """Measure how fast one consumer reads.

    The consumer reads the topic from its beginning and touches every byte. Run `rayqueue perf produce` first to fill
    the topic.

    Examples:

    \b
        rayqueue perf consume
        rayqueue perf consume --topic clicks --api rows
    """
    from rayqueue.cli.perf.clients import RayqueueReader
    from rayqueue.cli.perf.throughput import consume_records, consume_tables

    with connection.admin() as admin:
        available = len(_offset_range(admin, topic))
    if available == 0:
        raise RayQueueError(f"Topic {topic!r} is empty. Fill it with {advised('perf produce', topic=topic)}.")
    records = min(records or available, available)
    read = consume_tables if api == "arrow" else consume_records
    with RayqueueReader(topic, {**connection.settings(), "mapped.reads": not no_mapping}) as reader:
        received = read(reader, records, _progress("Received", records))
    _print_summary("Consumed", received, "", (), as_json)


@perf.command()
@_topic_options(f"{DEFAULT_TOPIC}-e2e")
@click.option("--rate", type=_POSITIVE_NUMBER, default=1000, show_default=True, help="Records per second.")
@click.option("--seconds", type=DurationType(0.001), default=10, show_default=True, help="Duration of the measurement.")
@click.option(
    "--size", type=int, default=100, show_default=True, help="Mean size of a value in bytes. The minimum is 16."
)
@_acks_option
@_linger_option(0)
@json_option
@connection_options
def e2e(
    topic: str,
    partitions: int | None,
    replication_factor: int | None,
    rate: float,
    seconds: float,
    size: int,
    acks: str,
    linger: float,
    as_json: bool,
    connection: ConnectionOptions,
) -> None:
    """Measure the latency from a producer to a consumer.

    The producer sends keyed records at a fixed rate, and a second process receives them. A record's latency starts at
    its scheduled send time, so a stall counts against every record that it delays. No other producer may write to the
    topic during the measurement.

    Examples:

    \b
        rayqueue perf e2e
        rayqueue perf e2e --rate 10000 --linger 1 --seconds 30
    """
    from rayqueue.cli.perf.end_to_end import measure_end_to_end

    _check_timed_size(size)
    with connection.admin() as admin:
        _prepare_topic(admin, topic, partitions, replication_factor)
        _offset_range(admin, topic)  # Rejects an unsuitable topic.
    records = max(1, round(rate * seconds))
    settings = connection.settings()
    producer_settings = {**settings, "acks": acks, "linger.ms": linger}
    sent, latencies = measure_end_to_end(
        topic, producer_settings, settings, records, rate, size, _progress("Sent", records)
    )
    _print_summary("Delivered", sent, "End-to-end", latencies, as_json)


@perf.command()
@click.option(
    "--clients",
    type=click.IntRange(min=1),
    help="Number of clients, each of which writes and then reads. They take the nodes in turn, starting with those of "
    "the brokers. Default: one for each Ray node, but at most 16.",
)
@click.option(
    "-p",
    "--partitions",
    type=click.IntRange(min=1),
    help="Number of partitions of each topic. Default: two for each replica actor of the cluster.",
)
@click.option(
    "-r",
    "--replication-factor",
    type=click.IntRange(min=1),
    help="Number of replicas. Default: the cluster's default.",
)
@click.option(
    "--seconds", type=DurationType(0.1, maximum=600), default=7, show_default=True, help="Duration of each step."
)
@click.option(
    "-n",
    "--records",
    type=click.IntRange(min=1),
    help="Maximum number of records that all clients together write in a step. Default: as many as the time and the "
    "disks allow.",
)
@click.option(
    "--size", type=click.IntRange(16, 500_000), default=100, show_default=True, help="Size of a value in bytes."
)
@click.option(
    "--batch-records",
    type=click.IntRange(min=1),
    help="Maximum number of records in each table. Default: as many as fit in 250 KB.",
)
@click.option(
    "--rate",
    type=_POSITIVE_NUMBER,
    default=1000,
    show_default=True,
    help="Records per second in the latency step. The command lowers it to a quarter of the rate of batched records.",
)
@_acks_option
@_linger_option(0)
@_compression_option
@json_option
@connection_options
def cluster(
    acks: str, linger: float, compression: str, as_json: bool, connection: ConnectionOptions, **options: Any
) -> None:
    """Measure the whole cluster in about a minute.

    Ray actors on the nodes write as fast as they can, and then read and verify the records. They do that with tables,
    with records that the producer batches, and with single events that are each stored as their own batch. The last
    step measures the latency from a producer to a consumer on one node.

    A consumer reads over the network from the leaders on other hosts, and repeats its partitions until the time is
    over. The report has each broker's share of the tables that were read, and names a broker that is clearly slower.
    The rate of a broker also counts offsets and timestamps, so you can compare it with the speed of its link.

    The command competes with other clients for links and CPUs. It writes to temporary topics, and uses at most a
    quarter of the room on the fullest disk. It removes its topics and actors at the end, also after Ctrl-C.

    Examples:

    \b
        rayqueue perf cluster
        rayqueue perf cluster --clients 8 --size 1000 --json
    """
    output.reserve_stdout()
    from rayqueue.cli.perf.cluster import ClusterMeasurement, Options, print_report
    from rayqueue.common.ray import ray_session
    from rayqueue.pipelines.datasets.connection import connect

    producer_settings = {"acks": acks, "linger.ms": linger, "compression.type": compression}
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(ray_session.attached(ray_session.Needs.RAYQUEUE))
        except ClusterNotRunning as error:
            if connection.through_ray or isinstance(error, ray_session.RayAuthenticationFailed):
                raise
            raise ClusterNotRunning(
                "The clients of this command are Ray actors, but Ray is not running. Run it on a node of the Ray "
                "cluster, or set RAY_ADDRESS. 'rayqueue perf produce' works without Ray."
            ) from error
        metadata, settings = stack.enter_context(connect(connection.settings()))
        admin = stack.enter_context(connection.admin())
        report = ClusterMeasurement(
            admin, metadata, settings, Options(**options, producer_settings=producer_settings)
        ).run()
    if as_json:
        output.write_json(report)
    else:
        print_report(report)


def _check_timed_size(size: int) -> None:
    from rayqueue.cli.perf.latency import MIN_VALUE_SIZE

    if size < MIN_VALUE_SIZE:
        raise click.UsageError(f"--size must be at least {MIN_VALUE_SIZE}, because each value carries its send time.")


def _prepare_topic(admin: AdminClient, topic: str, partitions: int | None, replication_factor: int | None) -> None:
    """Creates the topic if it is missing, and prints its numbers of partitions and replicas.

    Raises:
        RayQueueError: The topic exists, and one of these numbers is not the requested one.
    """
    with contextlib.suppress(TopicAlreadyExists):
        admin.create_topic(topic, partitions or 1, replication_factor)
    found = admin.describe_topic(topic).partitions
    replicas = len(found[0].replicas)
    layout = f"{output.count_text(len(found), 'partition')} with {output.count_text(replicas, 'replica')}"
    if partitions not in (None, len(found)) or replication_factor not in (None, replicas):
        advice = f"Choose another topic with --topic, or run {advised('topic delete', topic)} first."
        raise RayQueueError(f"Topic {topic!r} already exists, and has {layout}. {advice}")
    output.info(f"Writing to topic {topic!r}, which has {layout}.")


def _offset_range(admin: AdminClient, topic: str) -> range:
    """Returns the range from the sum of the topic's start offsets to the sum of its end offsets.

    Raises:
        RayQueueError: The topic is typed, compacted or partly offline, so it cannot be used for a measurement.
    """
    description = admin.describe_topic(topic)
    if description.schema is not None or "compact" in description.configs["cleanup.policy"]:
        raise RayQueueError(f"Topic {topic!r} is typed or compacted. Choose another topic with --topic.")
    start = end = 0
    for partition in description.partitions:
        if partition.start_offset is None or partition.end_offset is None:
            raise RayQueueError(f"Partition {partition.partition} of {topic!r} is unavailable: {partition.error}")
        start += partition.start_offset
        end += partition.end_offset
    return range(start, end)


def _progress(verb: str, total: int) -> Callable[[int], None]:
    """Returns a callback that prints the progress and the current rate at most once per second."""
    last_time = time.monotonic()
    last_count = 0

    def report(count: int) -> None:
        nonlocal last_time, last_count
        now = time.monotonic()
        if now - last_time >= 1:
            rate = (count - last_count) / (now - last_time)
            output.info(f"{verb} {count:,} of {total:,} records ({rate:,.0f} records/s)")
            last_time = now
            last_count = count

    return report


def _print_summary(verb: str, transfer: Transfer, latency_kind: str, latencies: Sequence[int], as_json: bool) -> None:
    from rayqueue.cli.perf.latency import format_percentiles, percentiles_ms

    latency_ms = percentiles_ms(latencies) if latencies else {}
    if as_json:
        output.write_json({**transfer.to_dict(), "latency_ms": latency_ms})
        return
    output.write(
        f"{verb} {output.count_text(transfer.records, 'record')} ({transfer.size / 1e6:,.1f} MB) in "
        f"{transfer.seconds:.2f} s: {transfer.records_per_second:,.0f} records/s, "
        f"{transfer.megabytes_per_second:,.1f} MB/s"
    )
    if latency_ms:
        output.write(f"{latency_kind} latency: {format_percentiles(latency_ms)}")
