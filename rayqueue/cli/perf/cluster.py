"""`rayqueue perf cluster`, which measures a running cluster with clients on the nodes of its Ray cluster.

Three loads each write to their own topic and then read it. A last step measures the latency. Every step ends after a
fixed time, so the command takes about as long on slow links as on fast ones.

A write waits for all replicas, so one slow broker slows down the writes of the others too. A read involves only the
leader. The shares of the brokers therefore come from a read, in which no consumer uses a leader on its own host.
"""

from __future__ import annotations

import itertools
import statistics
import time
import uuid
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, NamedTuple

from rayqueue._internal.interrupts import deferred_interrupts
from rayqueue.actors.deployment.nodes import NodeReport, list_nodes
from rayqueue.admin import AdminClient
from rayqueue.cli import output
from rayqueue.cli.options import for_this_cluster
from rayqueue.cli.perf import ray_clients
from rayqueue.cli.perf.latency import percentiles_ms, use_precise_timers
from rayqueue.cli.perf.throughput import Transfer
from rayqueue.client.admin.core import AdminCore
from rayqueue.client.admin.descriptions import PartitionDescription
from rayqueue.data.connection import MetadataClient
from rayqueue.errors import RayQueueError, StorageError, UnknownTopicOrPartition
from rayqueue.protocol.backlog import CHECK_ROOM, CheckRoomRequest
from rayqueue.ray_api.environments import PROCESS_TIMEOUT_S

MAX_DEFAULT_CLIENTS = 16
PARTITIONS_PER_REPLICA_ACTOR = 2
TABLE_BYTES = 250_000
MAX_BYTES_PER_BROKER = 4 << 30
# These estimates of the space that the log needs beyond the values are on the high side.
RECORD_OVERHEAD_BYTES = 32
BATCH_OVERHEAD_BYTES = 1024
# A broker is slow if it sends less than this fraction of the median of the other brokers.
SLOW_BROKER_RATIO = 0.7
# A step may exceed its duration by this time. It is longer than a producer's timeout, whose error has the cause.
STEP_GRACE_S = 150.0

# These override the cluster's defaults. The retention removes the records of a command that was killed with SIGKILL.
_TOPIC_CONFIG = {
    "cleanup.policy": "delete",
    "partitioner": "default",
    "remote.storage.enable": False,
    "retention.bytes": -1,
    "retention.ms": "6h",
    "retention.records": -1,
}
_LATENCY = "latency"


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
        table_rows: Number of records in a table, or None if the clients handle the records one by one.
        min_batch_records: The number of records in a stored batch that the estimate of the disk space assumes.
        settings: Further settings of the producers.
    """

    name: str
    title: str
    table_rows: int | None
    min_batch_records: int
    settings: Mapping[str, Any] = {}


@dataclass(frozen=True)
class BrokerShare:
    """What one broker has sent during a read. The last three attributes are unset if no consumer has used it.

    Attributes:
        partitions: The number of partitions that it leads.
        megabytes_per_second: The rate of its batches, including their offsets and timestamps. A link limits this rate.
        share: Its fraction of what all brokers have sent.
        is_slow: Whether it has sent clearly less than the others.
    """

    broker_id: int
    host: str
    partitions: int
    megabytes_per_second: float | None = None
    share: float | None = None
    is_slow: bool = False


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
        self._hosts = list(dict.fromkeys(node.address for node in self._nodes))
        replica_actors = sum(one.role == "replica" and one.state == "running" for one in self._status.processes)
        self._partitions = options.partitions or PARTITIONS_PER_REPLICA_ACTOR * max(1, replica_actors)
        self._topic_prefix = f"rayqueue-perf-{uuid.uuid4().hex[:8]}-"
        self._warnings = [f"The cluster was not healthy. {problem}" for problem in self._status.problems[:1]]

    def run(self, as_json: bool) -> None:
        """Runs all steps, removes the actors and the topics, and prints the report.

        Raises:
            RayQueueError: A client has failed, or the records that it has read are wrong.
            StorageError: A disk has too little room.
        """
        names = ["tables", "records", "events", _LATENCY]
        with self._temporary_topics([self._topic_prefix + name for name in names]) as topics:
            replicas = len(self._admin.describe_topic(topics[0]).partitions[0].replicas)
            max_bytes = self._find_room(topics, replicas)
            setup = self._describe_setup(replicas)
            output.info(f"Measuring with {setup}.")
            output.info(
                f"The topics {self._topic_prefix}* take at most {output.size_text(max_bytes * replicas)} on all disks "
                "together, and are deleted at the end."
            )
            if self._status.backup is not None:
                output.info(
                    f"The backup will copy up to {output.size_text(max_bytes)} of them to {self._status.backup.uri}, "
                    "where they stay for backup.retention.ms. Press Ctrl-C to cancel."
                )
            figures = self._measure(max_bytes // len(topics))
        report = {
            "clients": len(self._nodes),
            "hosts": self._hosts,
            "partitions": self._partitions,
            "replication_factor": replicas,
            "acks": self._options.producer_settings["acks"],
            "size": self._options.size,
            **figures,
            "warnings": self._warnings,
        }
        if as_json:
            output.write_json(report)
        else:
            _print_report(setup, report)

    def _describe_setup(self, replicas: int) -> str:
        count = output.count_text
        return (
            f"{count(len(self._nodes), 'client')} on {count(len(self._hosts), 'host')}, "
            f"{count(len(self._brokers), 'broker')}, {count(self._partitions, 'partition')} with "
            f"{count(replicas, 'replica')}, acks={self._options.producer_settings['acks']} and values of "
            f"{self._options.size:,} bytes"
        )

    @contextmanager
    def _temporary_topics(self, topics: Sequence[str]) -> Iterator[Sequence[str]]:
        try:
            for topic in topics:
                with deferred_interrupts():  # A deletion could otherwise overtake the creation.
                    self._admin.create_topic(topic, self._partitions, self._options.replication_factor, _TOPIC_CONFIG)
            yield topics
        finally:
            with deferred_interrupts():
                self._delete_topics(topics)

    def _delete_topics(self, topics: Sequence[str]) -> None:
        """Reports a failure without raising it, so that the user still gets the figures or the earlier error."""
        for index, topic in enumerate(topics):
            try:
                with suppress(UnknownTopicOrPartition):
                    self._admin.delete_topic(topic)
            except RayQueueError as error:
                command = f"'rayqueue topic delete {' '.join(topics[index:])}'"
                output.info(for_this_cluster(f"Failed to delete the topics. {error} Run {command} later."))
                return

    def _find_room(self, topics: Sequence[str], replicas: int) -> int:
        """Returns the bytes that one replica of all topics may take.

        The cluster grants a source a quarter of the room on the fullest disk. All replicas together stay within that,
        because brokers can share a disk.
        """
        core = AdminCore(self._metadata.metadata)
        requests = [CheckRoomRequest(topic, None, [topic]) for topic in topics]
        rooms = [self._metadata.run(core.call_group(one.group_id, CHECK_ROOM, one)).size for one in requests]
        return min(*rooms, MAX_BYTES_PER_BROKER * len(self._brokers)) // replicas

    def _max_records(self, max_bytes: int, batch_records: int, clients: int) -> int:
        """Returns the number of records that each of several clients may write to one topic."""
        size = self._options.size
        records = max_bytes // (size + RECORD_OVERHEAD_BYTES + -(-BATCH_OVERHEAD_BYTES // batch_records)) // clients
        if records < self._partitions:
            raise StorageError(
                f"A broker's disk has too little room for {clients * self._partitions:,} records of {size:,} bytes. "
                "Free some space, or lower --clients, --partitions or --size."
            )
        if self._options.records is None:
            return records
        return min(records, max(1, self._options.records // clients))

    def _measure(self, max_bytes: int) -> dict[str, Any]:
        """Runs the steps, each of which writes at most `max_bytes` to a replica. Returns the figures of the report."""
        count = len(self._nodes)
        table_rows = self._options.batch_records or max(1, TABLE_BYTES // self._options.size)
        # Every client can write a table to every partition, so that the brokers have equal amounts to deliver.
        table_rows = max(1, min(table_rows, self._max_records(max_bytes, table_rows, count) // self._partitions))
        loads = [
            Load("tables", "tables", table_rows, table_rows),
            Load("records", "batched records", None, 10),
            Load("events", "single events", None, 1, {"batch.size": 1}),
        ]
        limits = [self._max_records(max_bytes, load.min_batch_records, count) for load in loads]
        steps = (f"[{number}/{2 * len(loads) + 2}]" for number in itertools.count(1))
        report: dict[str, Any] = {"batch_records": table_rows, "loads": {}}

        output.info(f"{next(steps)} Starting the clients")
        # A further actor receives the records of the latency step. It shares the clock of the first client.
        with closing(ray_clients.RayClients([*self._nodes, self._nodes[0]])) as clients:
            clients.run(dict.fromkeys(range(count + 1), use_precise_timers), PROCESS_TIMEOUT_S, "start")
            for load, max_records in zip(loads, limits, strict=True):
                output.info(f"{next(steps)} Writing {load.title}")
                written, partitions = self._write(clients, load, max_records)
                output.info(f"{next(steps)} Reading {load.title}")
                read, shares = self._read(clients, load, partitions)
                report["loads"][load.name] = {"title": load.title, "write": written.to_dict(), "read": read.to_dict()}
                if load.table_rows is not None:
                    report["brokers"] = [asdict(share) for share in shares]
                    self._warnings += [_describe_slow_broker(share) for share in shares if share.is_slow]
            output.info(f"{next(steps)} Measuring the latency")
            report |= self._measure_latency(clients, self._max_records(max_bytes, 1, 1))
        return report

    def _write(
        self, clients: ray_clients.RayClients, load: Load, max_records: int
    ) -> tuple[Transfer, list[PartitionDescription]]:
        """Returns what all clients have written, and the partitions once they have committed exactly those records."""
        options = self._options
        topic = self._topic_prefix + load.name
        settings = {**self._settings, **options.producer_settings, **load.settings}
        unit = self._partitions * (load.table_rows or 1)
        write = partial(
            ray_clients.write_for, options.seconds, topic, settings, options.size, load.table_rows, unit, max_records
        )
        timeout_s = options.seconds + STEP_GRACE_S
        written = _total(clients.run(dict.fromkeys(range(len(self._nodes)), write), timeout_s, "write"))

        # With acks=0 or acks=1, the followers may still be copying records.
        deadline_s = time.monotonic() + STEP_GRACE_S
        while True:
            partitions = self._admin.describe_topic(topic).partitions
            stored = sum(partition.end_offset or 0 for partition in partitions)
            if stored >= written.records or time.monotonic() > deadline_s:
                break
            time.sleep(0.1)
        if stored != written.records:
            raise RayQueueError(
                f"The clients wrote {written.records:,} records, but topic {topic!r} has {stored:,}. Check "
                "'rayqueue status'."
            )
        if lagging := sorted({one for found in partitions for one in found.replicas if one not in found.isr}):
            self._warnings.append(
                f"The writes of {load.title} did not wait for the brokers {lagging}, which were out of sync."
            )
        return written, partitions

    def _read(
        self, clients: ray_clients.RayClients, load: Load, partitions: Sequence[PartitionDescription]
    ) -> tuple[Transfer, list[BrokerShare]]:
        """Returns what all clients have read, and the share of each broker."""
        options = self._options
        pairs = [(number, one) for number in range(len(self._nodes)) for one in partitions if one.end_offset]
        remote_pairs = [
            (number, one)
            for number, one in pairs
            if self._nodes[number].address != self._broker_addresses.get(one.leader)
        ]
        pairs = remote_pairs or pairs
        ends: dict[int, dict[int, int]] = {}
        for number, partition in pairs:
            ends.setdefault(number, {})[partition.partition] = partition.end_offset or 0
        topic = self._topic_prefix + load.name
        read = partial(ray_clients.read_for, options.seconds, topic, self._settings, options.size, load.table_rows)
        results = clients.run(
            {number: partial(read, ends[number]) for number in ends}, options.seconds + STEP_GRACE_S, "read"
        )

        total = _total([transfer for transfer, _ in results])
        rates: defaultdict[int, float] = defaultdict(float)
        for _, by_partition in results:
            for number, records in by_partition.items():
                partition = partitions[number]
                bytes_per_record = (partition.size or 0) / (partition.end_offset or 1)
                rates[partition.leader] += records * bytes_per_record / total.seconds / 1e6
        slow_brokers = find_slow_brokers(rates, Counter(partition.leader for _, partition in pairs))
        shares = []
        for broker in self._brokers:
            leads = sum(partition.leader == broker.broker_id for partition in partitions)
            figures: tuple[Any, ...] = ()
            if (rate := rates.get(broker.broker_id)) is not None:
                figures = round(rate, 2), round(rate / sum(rates.values()), 4), broker.broker_id in slow_brokers
            shares.append(BrokerShare(broker.broker_id, broker.host, leads, *figures))
        return total, shares

    def _measure_latency(self, clients: ray_clients.RayClients, max_records: int) -> dict[str, Any]:
        options = self._options
        topic = self._topic_prefix + _LATENCY
        records = min(max_records, max(1, round(options.rate * options.seconds)))
        settings = {**self._settings, **options.producer_settings}
        loads: dict[int, Any] = {
            0: partial(ray_clients.send_timed, topic, settings, records, options.rate, options.size),
            len(self._nodes): partial(ray_clients.receive_timed, topic, self._settings, records, options.rate),
        }
        _, latencies = clients.run(loads, options.seconds + STEP_GRACE_S, "measure the latency")
        measured = latencies[records // 10 :]  # The first records also wait for the connections.
        return {
            "rate": options.rate,
            "latency_ms": {name: round(ms, 3) for name, ms in percentiles_ms(measured).items()},
        }


def _choose_nodes(nodes: Sequence[NodeReport], broker_node_ids: set[str], clients: int | None) -> list[NodeReport]:
    """Returns the node of each client. The nodes of the brokers come first, because they are known to have rayqueue."""
    usable = [node for node in nodes if not node.is_draining] or nodes
    ordered = sorted(usable, key=lambda node: (node.node_id not in broker_node_ids, node.address))
    return list(itertools.islice(itertools.cycle(ordered), clients or min(len(ordered), MAX_DEFAULT_CLIENTS)))


def find_slow_brokers(rates: Mapping[int, float], subscriptions: Mapping[int, int]) -> set[int]:
    """Returns the brokers that have sent clearly less than the others.

    If the consumers limit the rate, a broker with fewer partitions or consumers sends less without being slow. It
    must therefore be behind both in its total and for each subscription.

    Args:
        rates: The rate at which each broker has sent, by its id.
        subscriptions: The number of pairs of a consumer and a partition that each broker has served.
    """

    def find_low(values: Mapping[int, float]) -> set[int]:
        low = set()
        for broker_id, value in values.items():
            others = [values[other] for other in values if other != broker_id]
            if others and value < SLOW_BROKER_RATIO * statistics.median(others):
                low.add(broker_id)
        return low

    return find_low(rates) & find_low({one: rates[one] / subscriptions[one] for one in rates})


def _describe_slow_broker(broker: BrokerShare) -> str:
    return (
        f"Broker {broker.broker_id} on {broker.host} is slower than the others, at {broker.megabytes_per_second:,.2f} "
        "MB/s. It also limits the writes to the partitions that it replicates. Check its link, its disk and its load."
    )


def _total(transfers: Sequence[Transfer]) -> Transfer:
    """Adds up transfers that have started at the same time."""
    seconds = max(one.seconds for one in transfers)
    return Transfer(sum(one.records for one in transfers), sum(one.size for one in transfers), seconds)


def _print_report(setup: str, report: Mapping[str, Any]) -> None:
    output.write(f"Measured with {setup}.\n")
    rows: list[tuple[Any, ...]] = []
    for load, verb in itertools.product(report["loads"].values(), ("write", "read")):
        figures = load[verb]
        rates = f"{figures['records_per_second']:,.0f}", f"{figures['megabytes_per_second']:,.2f}"
        rows.append((f"{verb} {load['title']}", *rates, f"{figures['records']:,}", f"{figures['seconds']:.1f}"))
    columns = ("STEP", "RECORDS/S", "MB/S", "RECORDS", "SECONDS")
    output.table(columns, rows, right=columns[1:])

    percentiles = ", ".join(f"{name} {value:.2f} ms" for name, value in report["latency_ms"].items())
    output.write(f"\nEnd-to-end latency at {report['rate']:,g} records/s: {percentiles}\n")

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
