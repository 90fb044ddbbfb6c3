"""Performs one chaos run.

A run starts a cluster and its clients, injects faults, and waits for the cluster to recover. It then stops the clients,
reads the whole topic with new consumers, and checks the histories.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from random import Random
from typing import NamedTuple

import rayqueue
from rayqueue.config.names import GROUPS_TOPIC
from rayqueue.errors import RayQueueError
from tests.chaos import nemesis
from tests.chaos.checker import check
from tests.chaos.clients import Workload
from tests.chaos.context import FaultContext
from tests.chaos.group_member import SESSION_TIMEOUT_MS
from tests.chaos.history import load
from tests.chaos.proxy import Proxy
from tests.chaos.ray_cluster import running_cluster
from tests.chaos.report import Report
from tests.chaos.waiting import WaitTimeout, pause, wait_for
from tests.chaos.log_clients import MAX_MESSAGE_BYTES
from tests.simulation.framework import current_commit

TOPIC = "chaos"
TOPIC_CONFIG = {"segment.bytes": 64 * 1024, "max.message.bytes": MAX_MESSAGE_BYTES}
# With these settings, the groups topic is compacted continuously.
GROUPS_TOPIC_CONFIG = {"segment.bytes": 4096, "min.cleanable.dirty.ratio": 0.01}
GROUP_START_TIMEOUT_S = 120.0
ADMIN_TIMEOUT_MS = 2_000
RECOVERY_TIMEOUT_S = 90.0
# The clients keep working for this time after the cluster has recovered.
QUIET_PERIOD_S = 3.0
FINAL_READ_TIMEOUT_S = 60.0


@dataclass(frozen=True)
class Settings:
    """The options of a run.

    Attributes:
        seconds: The time for which faults are injected, unless `rounds` is set.
        rounds: The number of rounds, each with at most one fault.
        rate: The number of values that each producer sends per second.
        use_proxy: Whether connections go through a proxy that can cut them.
        disk_bytes: The size of a file system for one node that a fault can fill, or 0 for none.
        planted: A key of `PLANTED_BUGS`, or "" for none.
        standbys: The number of standby replica actors of each broker.
        clients: `native`, or `kafka` for confluent-kafka.
    """

    seed: int
    seconds: float = 60.0
    rounds: int | None = None
    partitions: int = 4
    rate: float = 80.0
    faults: tuple[str, ...] = tuple(nemesis.FAULTS)
    use_proxy: bool = True
    disk_bytes: int = 0
    planted: str = ""
    standbys: int = 0
    clients: str = "native"


class Durability(NamedTuple):
    """The producers' `acks` and the topic's `min.insync.replicas`."""

    acks: str
    min_insync_replicas: int


DURABLE = Durability(acks="all", min_insync_replicas=2)
# A planted bug weakens the workload's settings while the checker still expects every guarantee. The run must then find
# an anomaly, which shows that the suite can detect one on a real cluster.
PLANTED_BUGS = {"acks-1": Durability(acks="1", min_insync_replicas=1)}


def run(settings: Settings, directory: Path, log: Callable[[str], None], on_ray_start: Callable[[], None]) -> Report:
    """Performs a run and returns its report.

    Args:
        settings: The options of the run.
        directory: The directory for the disks of the nodes and the histories of the clients.
        log: Receives progress messages.
        on_ray_start: See `ChaosCluster`.
    """
    report = Report(settings.seed, current_commit(), asdict(settings))
    started = time.monotonic()
    durability = PLANTED_BUGS[settings.planted] if settings.planted else DURABLE
    config: dict[str, object] = {
        "num.standby.replica.actors": settings.standbys,
        "group.consumer.session.timeout.ms": SESSION_TIMEOUT_MS,
    }
    log("Starting rayqueue on three Ray nodes.")
    with contextlib.ExitStack() as stack:
        proxy = None
        if settings.use_proxy:
            proxy = stack.enter_context(contextlib.closing(Proxy()))
            config.update(proxy.cluster_config)
        cluster = stack.enter_context(running_cluster(directory / "nodes", config, settings.disk_bytes, on_ray_start))
        admin = stack.enter_context(
            rayqueue.AdminClient(bootstrap_servers=cluster.bootstrap_servers, request_timeout_ms=ADMIN_TIMEOUT_MS)
        )
        topic_config = {**TOPIC_CONFIG, "min.insync.replicas": durability.min_insync_replicas}
        admin.create_topic(TOPIC, settings.partitions, replication_factor=3, config=topic_config)
        workload = Workload(
            directory=directory / "histories",
            bootstrap_servers=cluster.bootstrap_servers,
            topic=TOPIC,
            partitions=settings.partitions,
            seed=settings.seed,
            rate=settings.rate,
            acks=durability.acks,
            client_library=settings.clients,
        )
        stack.callback(workload.close)
        workload.start()
        context = FaultContext(cluster, workload, admin, Random(settings.seed), proxy)
        _prepare_groups(context)

        schedule = nemesis.Schedule(Random(settings.seed), settings.faults)
        report.rounds = nemesis.run(context, schedule, settings.seconds, settings.rounds, log)
        report.problems += [f"{entry.fault}: {entry.error}" for entry in report.rounds if entry.error]

        log("All faults have ended. Waiting for the cluster to recover.")
        _check_recovery(context, report)
        pause(QUIET_PERIOD_S)
        for kind in ("producer", "consumer", "member"):
            report.problems += workload.stop_clients(kind)

        log("Reading the whole topic.")
        report.problems += workload.final_read(FINAL_READ_TIMEOUT_S)
        _inspect_cluster(context, report)
    events = list(load(workload.histories()))
    report.add_histories(events, check(events))
    report.duration_s = time.monotonic() - started
    return report


def _prepare_groups(context: FaultContext) -> None:
    """Enables frequent compaction of the groups topic, and waits until every group has committed an offset."""

    def configure_groups_topic() -> bool:
        context.admin.alter_topic_config(GROUPS_TOPIC, GROUPS_TOPIC_CONFIG)
        return True

    def all_groups_have_committed() -> bool:
        groups = [context.admin.describe_group(group) for group in context.workload.groups]
        return all(any(offset.committed for offset in group.offsets) for group in groups)

    wait_for(configure_groups_topic, GROUP_START_TIMEOUT_S, "the groups topic")
    wait_for(all_groups_have_committed, GROUP_START_TIMEOUT_S, "every group to commit an offset")


def _check_recovery(context: FaultContext, report: Report) -> None:
    """Waits for the cluster to recover, and adds the recovery time or the problems to the report."""

    def has_recovered() -> bool:
        processes = [p for p in context.cluster.status().processes if p.broker_id not in context.lost_brokers]
        return all(process.state == "running" for process in processes) and context.all_in_sync()

    started = time.monotonic()
    try:
        wait_for(has_recovered, RECOVERY_TIMEOUT_S, "all processes to run and all replicas to be in sync")
        report.recovery_s = round(time.monotonic() - started, 1)
    except WaitTimeout as error:
        report.problems.append(str(error))
    broker_ids = {process.broker_id for process in context.processes("broker")} - context.lost_brokers
    node_count = len(context.cluster.nodes)
    if len(broker_ids) != node_count:
        report.problems.append(f"Expected one broker on each of {node_count} nodes, but found {sorted(broker_ids)}.")


def _inspect_cluster(context: FaultContext, report: Report) -> None:
    """Adds the findings in the servers' logs and the cluster's final status to the report."""
    for node in context.cluster.nodes:
        report.problems += node.failed_assertions()
        report.compactions += node.count_in_logs("Compacted the log in")
    try:
        report.final_status = str(context.cluster.status())
    except RayQueueError as error:
        report.final_status = f"{type(error).__name__}: {error}"
