"""Performs one chaos run.

A run starts a cluster and its clients, injects faults, and waits for the cluster to recover. It then stops the clients,
reads all that remains with new clients, and checks the histories.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from pathlib import Path
from random import Random

import pyarrow as pa

import rayqueue
from rayqueue.common.config.names import INTERNAL_TOPICS
from rayqueue.errors import RayQueueError
from rayqueue.server.storage.quarantine import KEPT_INFIX
from tests.chaos import features, nemesis
from tests.chaos.context import FaultContext
from tests.chaos.faults.files import COMPRESSED_SEGMENTS, segment_files
from tests.chaos.group_member import SESSION_TIMEOUT_MS
from tests.chaos.log_workload import LogWorkload
from tests.chaos.proxy import Proxy
from tests.chaos.ray_cluster import running_cluster
from tests.chaos.report import Report
from tests.chaos.s3_server import S3Server
from tests.chaos.settings import Settings
from tests.chaos.waiting import WaitTimeout, pause, wait_for
from tests.chaos.workload import Workload
from tests.client.queue.chaos.queue_workload import QueueWorkload
from tests.pipelines.sources.chaos.files_workload import FilesWorkload
from tests.pipelines.stages.chaos.stage_workload import StageWorkload
from tests.server.tiering.chaos.tiering_workload import TIERED_CONFIG, TieringWorkload
from tests.server.transactions.chaos.transaction_workload import TransactionWorkload
from tests.simulation.framework import current_commit

WORKLOADS: dict[str, type[Workload]] = {
    "log": LogWorkload,
    "queue": QueueWorkload,
    "transaction": TransactionWorkload,
    "stage": StageWorkload,
    "files": FilesWorkload,
    "tiering": TieringWorkload,
}
START_TIMEOUT_S = 120.0
ADMIN_TIMEOUT_MS = 2_000
RECOVERY_TIMEOUT_S = 90.0
# The clients keep working for this time after the cluster has recovered.
QUIET_PERIOD_S = 3.0
FINAL_READ_TIMEOUT_S = 60.0
SCRUBBER_INTERVAL_MS = 5_000


def run(settings: Settings, directory: Path, log: Callable[[str], None], on_ray_start: Callable[[], None]) -> Report:
    """Performs a run and returns its report.

    Args:
        settings: The options of the run.
        directory: The directory for the disks of the nodes and the histories of the clients.
        log: Receives progress messages.
        on_ray_start: See `ChaosCluster`.
    """
    workload_type = WORKLOADS[settings.workload]
    report = Report(settings.seed, current_commit(), asdict(settings), workload_type.anomaly_kinds)
    started = time.monotonic()
    environment = workload_type.planted_bugs[settings.planted].node_environment() if settings.planted else {}
    config: dict[str, object] = {
        "num.standby.replica.actors": settings.standbys,
        "group.consumer.session.timeout.ms": SESSION_TIMEOUT_MS,
        "log.scrubber.interval.ms": SCRUBBER_INTERVAL_MS,
    }
    if settings.all_features:
        config.update(features.CLUSTER_CONFIG)
    disk_bytes = [settings.disk_bytes] if settings.disk_bytes else []
    log("Starting rayqueue on three Ray nodes.")
    with contextlib.ExitStack() as stack:
        proxy = store = None
        if settings.use_proxy:
            proxy = stack.enter_context(contextlib.closing(Proxy()))
            config.update(proxy.cluster_config)
        if workload_type.needs_store or settings.all_features:
            store = stack.enter_context(contextlib.closing(S3Server(settings.seed)))
            config["remote.storage.uri"] = store.uri
            environment.update(store.environment)
        cluster = stack.enter_context(
            running_cluster(directory / "nodes", config, disk_bytes, environment, on_ray_start)
        )
        admin = stack.enter_context(
            rayqueue.AdminClient(bootstrap_servers=cluster.bootstrap_servers, request_timeout_ms=ADMIN_TIMEOUT_MS)
        )
        workload = workload_type(settings, directory / "histories", cluster.bootstrap_servers, store)
        stack.callback(workload.close)
        workload.create_topics(admin)
        registrar = None
        if settings.all_features:
            features.create_user(admin)
            admin.alter_topic_config(workload.topic, TIERED_CONFIG)
            registrar = stack.enter_context(contextlib.closing(features.SchemaRegistrar(cluster.bootstrap_servers)))
        workload.start()
        context = FaultContext(cluster, workload, admin, Random(settings.seed), proxy)
        _wait_for_clients(context)

        schedule = nemesis.Schedule(Random(settings.seed), settings.faults)
        report.rounds = nemesis.run(context, schedule, settings.seconds, settings.rounds, log)
        report.problems += [f"{entry.fault}: {entry.error}" for entry in report.rounds if entry.error]

        log("All faults have ended. Waiting for the cluster to recover.")
        _check_recovery(context, report)
        pause(QUIET_PERIOD_S)
        report.problems += workload.stop_clients()

        log("Reading all that remains.")
        report.problems += workload.final_read(FINAL_READ_TIMEOUT_S)
        if registrar is not None:
            report.problems += registrar.check(admin)
        _inspect_cluster(context, report)
        _check_compressed_segments(context, report)
        _check_scrubber(context, report)
    events = workload.events()
    report.add_histories(events, workload.check(events))
    report.duration_s = time.monotonic() - started
    return report


def _wait_for_clients(context: FaultContext) -> None:
    """Enables frequent compaction of the coordinators' state, and waits until the clients are working."""
    workload, admin = context.workload, context.admin
    config = {"segment.bytes": workload.coordinator_segment_bytes, "min.cleanable.dirty.ratio": 0.01}

    def configure(topic: str) -> bool:
        admin.alter_topic_config(topic, config)
        return True

    for topic in INTERNAL_TOPICS & {workload.coordinator_topic, *workload.topics}:
        wait_for(partial(configure, topic), START_TIMEOUT_S, f"the topic {topic}")
    wait_for(lambda: workload.has_started(admin), START_TIMEOUT_S, "the clients to start working")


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


def _check_compressed_segments(context: FaultContext, report: Report) -> None:
    """Counts the compressed segments, and reads those that no fault has damaged with pyarrow alone."""
    has_flipped_bits = any(entry.fault == "flip-bits" for entry in report.injected)
    for node in context.cluster.nodes:
        paths = segment_files(node.data_dir, (COMPRESSED_SEGMENTS,))
        report.compressed_segments += len(paths)
        if has_flipped_bits and node is context.cluster.nodes[0]:
            continue
        for path in paths:
            try:
                with contextlib.suppress(FileNotFoundError):  # Retention and compaction are still running.
                    pa.ipc.open_stream(pa.input_stream(str(path))).read_all()
            except (OSError, pa.ArrowException) as error:
                report.problems.append(f"{path} is unreadable: {error}")
    if not report.compressed_segments:
        report.problems.append("No segment was compressed.")


def _check_scrubber(context: FaultContext, report: Report) -> None:
    """Checks that the scrubbers have run, that they found only real damage, and that no replica has kept records."""
    has_flipped_bits = any(entry.fault == "flip-bits" for entry in report.injected)
    for node in context.cluster.nodes:
        findings = node.count_in_logs("The scrubber has found damage")
        report.scrubber_findings += findings
        if findings and not (has_flipped_bits and node is context.cluster.nodes[0]):
            report.problems.append(f"The scrubber has reported {findings} intact logs in {node.data_dir}.")
        report.problems += [f"{path} was kept." for path in node.data_dir.glob(f"*/partitions/*{KEPT_INFIX}*")]
    states = [path for node in context.cluster.nodes for path in node.data_dir.glob("*/scrubber-*.json")]
    if not states:
        report.problems.append("No scrubber has run.")


def _inspect_cluster(context: FaultContext, report: Report) -> None:
    """Adds the findings in the servers' logs and the cluster's final status to the report."""
    for node in context.cluster.nodes:
        report.problems += node.failed_assertions()
        report.compactions += node.count_in_logs("Compacted the log in")
    try:
        report.final_status = context.cluster.status().format(verbose=True)
    except RayQueueError as error:
        report.final_status = f"{type(error).__name__}: {error}"
