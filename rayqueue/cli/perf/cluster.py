"""`rayqueue perf cluster`, which measures a running cluster with clients on the nodes of its Ray cluster.

Three loads each write to their own topic and then read it. A last step measures the latency. Every step ends after a
fixed time, so the command takes about as long on slow links as on fast ones.

A write waits for all replicas, so one slow broker slows down the writes of the others too. A read involves only the
leader. The shares of the brokers therefore come from a read, in which no consumer uses a leader on its own host.
"""

from __future__ import annotations

import itertools
import math
import re
import statistics
import time
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

from rayqueue.actors.deployment.nodes import NodeReport, list_nodes
from rayqueue.admin import AdminClient
from rayqueue.cli import output
from rayqueue.cli.perf.latency import format_percentiles, percentiles_ms
from rayqueue.cli.perf.ray_clients import RayClients
from rayqueue.cli.perf.throughput import Transfer
from rayqueue.client.admin.core import AdminCore
from rayqueue.client.admin.descriptions import PartitionDescription
from rayqueue.common.config.settings import size_text
from rayqueue.common.protocol.backlog import CHECK_ROOM, CheckRoomRequest
from rayqueue.common.ray.environments import PROCESS_TIMEOUT_S
from rayqueue.common.util.commands import advised
from rayqueue.common.util.interrupts import deferred_interrupts
from rayqueue.errors import RayQueueError, StorageError
from rayqueue.pipelines.datasets.connection import MetadataClient

MAX_DEFAULT_CLIENTS = 16
PARTITIONS_PER_REPLICA_ACTOR = 2
TABLE_BYTES = 250_000
MAX_BYTES_PER_BROKER = 4 << 30
# A disk must have room for this many records of each client in each partition.
MIN_RECORDS_PER_PARTITION = 2
# These estimates of the space that the log needs beyond the values are on the high side.
RECORD_OVERHEAD_BYTES = 32
BATCH_OVERHEAD_BYTES = 1024
# A broker is slow if it sends less than this fraction of the median of the other brokers.
SLOW_BROKER_RATIO = 0.7
# A consumer counts whole responses of about this size, which limits the precision of a short read on a slow link.
RESPONSE_MEGABYTES = 1.0
# A step may exceed its duration by this time. It is longer than a producer's timeout, whose error has the cause.
STEP_GRACE_S = 150.0
# The latency step sends at most this fraction of the rate of batched records. It would otherwise measure a backlog.
MAX_LATENCY_LOAD = 0.25
# The user has this time to cancel a run whose records a backup would copy.
BACKUP_NOTICE_S = 5.0

# These override the cluster's defaults. The retention removes the records of a command that was killed with SIGKILL.
_TOPIC_CONFIG = {
    "cleanup.policy": "delete",
    "max.message.bytes": "1MiB",
    "partitioner": "default",
    "remote.storage.enable": False,
    "retention.bytes": -1,
    "retention.ms": "6h",
    "retention.records": -1,
}
_TOPIC_NAME = re.compile(r"rayqueue-perf-[0-9a-f]{8}-[a-z]+")


@dataclass(frozen=True)
class Options:
    """The options of the command, whose help describes them. None selects the default."""

    clients: int | None
    partitions: int | None
    replication_factor: int | None
    records: int | None
    size: int
    batch_records: int | None
    rate: float
    seconds: float
    producer_settings: Mapping[str, Any]


class Load(NamedTuple):
    """A way of writing and reading.

    Attributes:
        name: Its key in the JSON, and the end of the name of its topic.
        title: Its name in the text.
        min_batch_records: The records in a stored batch that the estimate of the disk space assumes. For tables, it is
            their number of rows instead.
        settings: Further settings of the producers.
    """

    name: str
    title: str
    min_batch_records: int = 1
    settings: Mapping[str, Any] = {}


TABLES = Load("tables", "tables")
RECORDS = Load("records", "batched records", min_batch_records=10)
EVENTS = Load("events", "single events", settings={"batch.size": 1})
LATENCY = Load("latency", "timed records")
THROUGHPUT_LOADS = (TABLES, RECORDS, EVENTS)
LOADS = (*THROUGHPUT_LOADS, LATENCY)


class ClusterMeasurement:
    """One run of the command. The caller must be connected to Ray.

    Args:
        admin: A client of the cluster.
        metadata: A client for the requests that `admin` does not offer.
        settings: The settings with which a client on any node reaches the cluster.
        options: The options of the command.
    """

    def __init__(
        self, admin: AdminClient, metadata: MetadataClient, settings: Mapping[str, Any], options: Options
    ) -> None:
        self._admin = admin
        self._metadata = metadata
        self._settings = settings
        self._options = options
        self._status = admin.describe_health()
        self._brokers = [broker for broker in admin.describe_cluster().brokers if broker.alive]
        nodes = list_nodes()
        addresses = {node.node_id: node.address for node in nodes}
        self._broker_addresses = {broker.broker_id: addresses.get(broker.node_id) for broker in self._brokers}
        self._nodes = _choose_nodes(nodes, {broker.node_id for broker in self._brokers}, options.clients)
        replica_actors = sum(one.role == "replica" and one.state == "running" for one in self._status.processes)
        self._partitions = options.partitions or PARTITIONS_PER_REPLICA_ACTOR * max(1, replica_actors)
        self._topic_prefix = f"rayqueue-perf-{uuid.uuid4().hex[:8]}-"
        self._topics = {load.name: self._topic_prefix + load.name for load in LOADS}
        self._timeout_s = options.seconds + STEP_GRACE_S
        self._warnings = [f"The cluster was not healthy. {problem}" for problem in self._status.problems[:1]]

    def run(self) -> dict[str, Any]:
        """Runs all steps, removes the actors and the topics, and returns the report as the command's JSON.

        Raises:
            RayQueueError: A client has failed, or the records that it has read are wrong.
            StorageError: A disk has too little room.
        """
        if earlier := [topic.name for topic in self._status.topics if _TOPIC_NAME.fullmatch(topic.name)]:
            command = advised("topic delete", *earlier)
            output.info(f"Another run is active or was killed. In the latter case, run {command}.")
        with self._temporary_topics():
            replicas = len(self._describe(TABLES)[0].replicas)
            setup = {
                "clients": len(self._nodes),
                "hosts": list(dict.fromkeys(node.address for node in self._nodes)),
                "partitions": self._partitions,
                "replication_factor": replicas,
                "acks": self._options.producer_settings["acks"],
                "size": self._options.size,
            }
            max_bytes = self._limit_to_requested_records(self._find_room(replicas))
            output.info(f"Measuring with {_describe_setup(setup)}.")
            output.info(
                f"The topics {self._topic_prefix}* take at most {size_text(max_bytes * replicas)} on all disks "
                "together, and are deleted at the end."
            )
            if self._status.backup is not None:
                output.info(
                    f"The backup will copy up to {size_text(max_bytes)} of them to {self._status.backup.uri}, "
                    f"where they stay for backup.retention.ms. To cancel, press Ctrl-C within {BACKUP_NOTICE_S:g} s."
                )
                time.sleep(BACKUP_NOTICE_S)
            figures = self._measure(max_bytes // len(LOADS))
            for load in LOADS:
                self._check_replication(self._describe(load))
        return {**setup, **figures, "warnings": list(dict.fromkeys(self._warnings))}

    # Topics and disk space

    @contextmanager
    def _temporary_topics(self) -> Iterator[None]:
        try:
            for topic in self._topics.values():
                with deferred_interrupts():  # A deletion could otherwise overtake the creation.
                    self._admin.create_topic(topic, self._partitions, self._options.replication_factor, _TOPIC_CONFIG)
            yield
        finally:
            with deferred_interrupts():
                self._delete_topics()

    def _delete_topics(self) -> None:
        """Reports a failure without raising it, so that the user still gets the figures or the earlier error."""
        output.info("Deleting the topics")
        try:
            for topic in set(self._topics.values()).intersection(self._admin.list_topics()):
                self._admin.delete_topic(topic)
        except RayQueueError as error:
            output.info(f"Failed to delete the topics {self._topic_prefix}*. {error} The next run lists what is left.")

    def _describe(self, load: Load) -> list[PartitionDescription]:
        return self._admin.describe_topic(self._topics[load.name]).partitions

    def _check_replication(self, partitions: Sequence[PartitionDescription]) -> None:
        if any(one.leader_epoch > 0 or len(one.isr) < len(one.replicas) for one in partitions):
            self._warnings.append(
                "A leader has changed or a replica was out of sync during the run, so the figures are not those of a "
                "healthy cluster. Check 'rayqueue status', and repeat the command."
            )

    def _find_room(self, replicas: int) -> int:
        """Returns the bytes that one replica of all topics may take.

        The cluster grants a source a quarter of the room on the fullest disk. All replicas together stay within that,
        because brokers can share a disk.
        """
        core = AdminCore(self._metadata.metadata)

        def find_smallest_room() -> int:
            requests = [CheckRoomRequest(topic, None, [topic]) for topic in self._topics.values()]
            return min(self._metadata.run(core.call_group(one.group_id, CHECK_ROOM, one)).size for one in requests)

        # A group coordinator grants one byte until it has learned of a new topic.
        room = _poll(find_smallest_room, lambda size: size != 1)
        if room == 0:
            raise StorageError("A broker's disk is nearly full, so nothing was measured. Free some space first.")
        return min(room, MAX_BYTES_PER_BROKER * len(self._brokers)) // replicas

    def _limit_to_requested_records(self, max_bytes: int) -> int:
        """Lowers the bytes of one replica of all topics to the need of `--records`, or of the smallest run."""
        if self._options.records is None:
            return max_bytes
        records = max(self._options.records, MIN_RECORDS_PER_PARTITION * self._partitions * len(self._nodes))
        return min(max_bytes, len(LOADS) * records * estimate_record_bytes(self._options.size, batch_records=1))

    def _records_that_fit(self, max_bytes: int, batch_records: int, clients: int) -> int:
        """Returns the number of records that each of several clients can write to a topic of `max_bytes`."""
        size = self._options.size
        records = max_bytes // estimate_record_bytes(size, batch_records) // clients
        if records < MIN_RECORDS_PER_PARTITION * self._partitions:
            raise StorageError(
                f"A broker's disk has too little room for a measurement with values of {size:,} bytes. Free some "
                "space, or lower --clients, --partitions or --size."
            )
        return records

    # Steps

    def _measure(self, max_bytes: int) -> dict[str, Any]:
        """Runs the steps, each of which writes at most `max_bytes` to a replica. Returns the figures of the report."""
        options = self._options
        count = len(self._nodes)
        requested = max_bytes if options.records is None else max(1, options.records // count)
        # Every client can write a table to every partition, so that the brokers have equal amounts to deliver.
        records_at_least = min(requested, self._records_that_fit(max_bytes, 1, count))
        table_rows = options.batch_records or TABLE_BYTES // options.size
        table_rows = max(1, min(table_rows, records_at_least // self._partitions))
        steps = (f"[{number}/{2 * len(THROUGHPUT_LOADS) + 2}]" for number in itertools.count(1))
        report: dict[str, Any] = {"batch_records": table_rows, "loads": {}}

        output.info(f"{next(steps)} Starting the clients")
        # A further actor receives the records of the latency step. It shares the clock of the first client.
        nodes = [*self._nodes, self._nodes[0]]
        with closing(RayClients(nodes, self._settings, options.size, table_rows, options.seconds)) as clients:
            starts = {client: actor.start.remote() for client, actor in enumerate(clients.actors)}
            clients.results(starts, PROCESS_TIMEOUT_S, "start")
            for load in THROUGHPUT_LOADS:
                output.info(f"{next(steps)} Writing {load.title}")
                batch_records = table_rows if load is TABLES else load.min_batch_records
                max_records = min(requested, self._records_that_fit(max_bytes, batch_records, count))
                written, partitions = self._write(clients, load, max_records)
                output.info(f"{next(steps)} Reading {load.title}")
                read, rates, subscriptions = self._read(clients, load, partitions)
                report["loads"][load.name] = {"write": written.to_dict(), "read": read.to_dict()}
                if load is TABLES:
                    report["brokers"] = self._describe_brokers(partitions, rates, subscriptions)
            output.info(f"{next(steps)} Measuring the latency")
            max_rate = MAX_LATENCY_LOAD * report["loads"][RECORDS.name]["write"]["records_per_second"]
            report |= self._measure_latency(clients, max_rate, self._records_that_fit(max_bytes, 1, 1))
        return report

    def _write(self, clients: RayClients, load: Load, max_records: int) -> tuple[Transfer, list[PartitionDescription]]:
        """Returns what all clients have written, and the partitions once they have committed exactly those records."""
        topic = self._topics[load.name]
        settings = {**self._options.producer_settings, **load.settings}
        calls = {
            client: clients.actors[client].write.remote(topic, settings, load is TABLES, self._partitions, max_records)
            for client in range(len(self._nodes))
        }
        transfers = clients.results(calls, self._timeout_s, "write")
        written = _total(transfers)
        if min(transfer.seconds for transfer in transfers) < self._options.seconds / 2:
            self._warnings.append(
                f"A client reached its limit of {max_records:,} records early, so the write of {load.title} was only a "
                "burst. The limit follows from --records and from the room on the disks."
            )

        # With acks=0 or acks=1, the followers may still be copying records.
        partitions = _poll(lambda: self._describe(load), lambda found: _count_records(found) >= written.records)
        if _count_records(partitions) != written.records:
            raise RayQueueError(
                f"The clients wrote {written.records:,} records, but topic {topic!r} has "
                f"{_count_records(partitions):,}. Check 'rayqueue status'."
            )
        self._check_replication(partitions)
        return written, partitions

    def _read(
        self, clients: RayClients, load: Load, partitions: Sequence[PartitionDescription]
    ) -> tuple[Transfer, dict[int, float], Counter[int]]:
        """Returns what all clients have read, and for each broker its rate in MB/s and its number of subscriptions."""
        pairs = [(client, one) for client in range(len(self._nodes)) for one in partitions if one.end_offset]
        remote_pairs = [
            (client, partition)
            for client, partition in pairs
            if self._nodes[client].address != self._broker_addresses.get(partition.leader)
        ]
        subscriptions = remote_pairs or pairs
        ends: defaultdict[int, dict[int, int | None]] = defaultdict(dict)
        for client, partition in subscriptions:
            ends[client][partition.partition] = partition.end_offset
        topic = self._topics[load.name]
        calls = {client: clients.actors[client].read.remote(topic, load is TABLES, ends[client]) for client in ends}
        results = clients.results(calls, self._timeout_s, "read")

        total = _total([transfer for transfer, _ in results])
        rates: defaultdict[int, float] = defaultdict(float)
        for _, records_by_partition in results:
            for partition_id, records in records_by_partition.items():
                partition = partitions[partition_id]
                bytes_per_record = (partition.size or 0) / (partition.end_offset or 1)
                rates[partition.leader] += records * bytes_per_record / total.seconds / 1e6
        return total, rates, Counter(partition.leader for _, partition in subscriptions)

    def _describe_brokers(
        self, partitions: Sequence[PartitionDescription], rates: Mapping[int, float], subscriptions: Mapping[int, int]
    ) -> list[dict[str, Any]]:
        """Returns the share of each broker in a read, and adds a warning for one that was slow or was not used."""
        precision = len(self._nodes) * RESPONSE_MEGABYTES / self._options.seconds
        slow_brokers = find_slow_brokers(rates, subscriptions, precision)
        descriptions = []
        for broker in self._brokers:
            rate = rates.get(broker.broker_id)
            if rate is None:
                self._warnings.append(
                    f"Broker {broker.broker_id} was not measured, because no client on another host has read from it. "
                    "Raise --clients, --partitions or --records."
                )
            elif broker.broker_id in slow_brokers:
                self._warnings.append(
                    f"Broker {broker.broker_id} on {broker.host} is slower than the others, at {rate:,.2f} MB/s. It "
                    "also limits the writes to the partitions that it replicates. Check its link and its load."
                )
            descriptions.append(
                {
                    "broker_id": broker.broker_id,
                    "host": broker.host,
                    "partitions": sum(partition.leader == broker.broker_id for partition in partitions),
                    "megabytes_per_second": None if rate is None else round(rate, 2),
                    "share": None if rate is None else round(rate / sum(rates.values()), 4),
                    "is_slow": broker.broker_id in slow_brokers,
                }
            )
        return descriptions

    def _measure_latency(self, clients: RayClients, max_rate: float, max_records: int) -> dict[str, Any]:
        topic = self._topics[LATENCY.name]
        rate = min(self._options.rate, max(1, round(max_rate)))
        # The sender first writes one record to each partition.
        records = min(max_records - self._partitions, math.ceil(rate * self._options.seconds))
        last = len(self._nodes)
        sender = clients.actors[0]
        receiver = clients.actors[last]
        connections = {
            0: sender.connect_sender.remote(topic, self._options.producer_settings, self._partitions),
            last: receiver.connect_receiver.remote(topic, self._partitions),
        }
        clients.results(connections, self._timeout_s, "connect")
        calls = {last: receiver.receive_timed.remote(records, rate), 0: sender.send_timed.remote(records, rate)}
        latencies, _ = clients.results(calls, self._timeout_s, "measure the latency")
        return {"rate": rate, "latency_records": records, "latency_ms": percentiles_ms(latencies)}


def _choose_nodes(nodes: Sequence[NodeReport], broker_node_ids: set[str], clients: int | None) -> list[NodeReport]:
    """Returns the node of each client. The nodes of the brokers come first, because they are known to have rayqueue."""
    usable = [node for node in nodes if not node.is_draining] or nodes
    ordered = sorted(usable, key=lambda node: (node.node_id not in broker_node_ids, node.address))
    return list(itertools.islice(itertools.cycle(ordered), clients or min(len(ordered), MAX_DEFAULT_CLIENTS)))


def estimate_record_bytes(size: int, batch_records: int) -> int:
    """Returns an upper bound for the disk space of a value of `size` bytes in a batch of `batch_records` records."""
    return size + RECORD_OVERHEAD_BYTES + math.ceil(BATCH_OVERHEAD_BYTES / batch_records)


def find_slow_brokers(rates: Mapping[int, float], subscriptions: Mapping[int, int], precision: float) -> set[int]:
    """Returns the brokers that have sent clearly less than the others.

    If the consumers limit the rate, a broker with fewer partitions or consumers sends less without being slow. It must
    therefore be behind both in its total and for each subscription.

    Args:
        rates: The rate at which each broker has sent, by its id.
        subscriptions: The number of pairs of a consumer and a partition that each broker has served.
        precision: A difference of rates that can be an error of the measurement.
    """
    slow_brokers = set()
    for broker_id, rate in rates.items():
        if others := rates.keys() - {broker_id}:
            usual_rate = statistics.median(rates[other] for other in others)
            usual_rate_of_subscription = statistics.median(rates[other] / subscriptions[other] for other in others)
            expected_rate = min(usual_rate, usual_rate_of_subscription * subscriptions[broker_id])
            if rate < min(SLOW_BROKER_RATIO * expected_rate, expected_rate - precision):
                slow_brokers.add(broker_id)
    return slow_brokers


def _poll[T](read: Callable[[], T], is_final: Callable[[T], bool]) -> T:
    """Returns the first result of `read` that is final, or the last one after `STEP_GRACE_S`."""
    deadline_s = time.monotonic() + STEP_GRACE_S
    while not is_final(result := read()) and time.monotonic() < deadline_s:
        time.sleep(0.1)
    return result


def _count_records(partitions: Sequence[PartitionDescription]) -> int:
    return sum(partition.end_offset or 0 for partition in partitions)


def _total(transfers: Sequence[Transfer]) -> Transfer:
    """Adds up transfers that have started at the same time."""
    seconds = max(one.seconds for one in transfers)
    return Transfer(sum(one.records for one in transfers), sum(one.size for one in transfers), seconds)


def _describe_setup(report: Mapping[str, Any]) -> str:
    count = output.count_text
    return (
        f"{count(report['clients'], 'client')} on {count(len(report['hosts']), 'host')}, "
        f"{count(report['partitions'], 'partition')} with {count(report['replication_factor'], 'replica')}, "
        f"acks={report['acks']} and values of {report['size']:,} bytes"
    )


def print_report(report: Mapping[str, Any]) -> None:
    """Prints the result of `ClusterMeasurement.run` as text."""
    output.write(f"Measured with {_describe_setup(report)}.\nEach read repeats the records that were written.\n")
    rows: list[tuple[Any, ...]] = []
    for load, verb in itertools.product(THROUGHPUT_LOADS, ("write", "read")):
        figures = report["loads"][load.name][verb]
        rates = f"{figures['records_per_second']:,.0f}", f"{figures['megabytes_per_second']:,.2f}"
        rows.append((f"{verb} {load.title}", *rates, f"{figures['records']:,}", f"{figures['seconds']:.1f}"))
    columns = ("STEP", "RECORDS/S", "MB/S", "RECORDS", "SECONDS")
    output.table(columns, rows, right=columns[1:])

    sample = f"{output.count_text(report['latency_records'], 'record')} at {report['rate']:,g}/s"
    output.write(f"\nEnd-to-end latency of {sample}: {format_percentiles(report['latency_ms'])}\n")

    rows = []
    for broker in report["brokers"]:
        is_measured = broker["share"] is not None
        rate = f"{broker['megabytes_per_second']:,.2f}" if is_measured else None
        share = f"{broker['share']:.0%}" if is_measured else None
        rows.append((broker["broker_id"], broker["host"], broker["partitions"], rate, share))
    columns = ("BROKER", "HOST", "LEADS", "SENT MB/S", "SHARE")
    output.table(columns, rows, right=columns[2:])
    for warning in report["warnings"]:
        output.write(f"\nWarning: {warning}")
