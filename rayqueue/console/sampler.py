"""Polls the metrics of all processes, and combines them with the metadata into samples.

The sampler takes a sample periodically and shortly after every change of the metadata. A process that does not respond
costs only its own figures. The figures that the command line also shows are computed by the same functions.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from aiohttp import web

from rayqueue.client.admin import descriptions, queues, transactions
from rayqueue.client.admin.descriptions import (
    INTERNAL_PREFIX,
    BrokerDescription,
    GroupDescription,
    RangeKey,
    RecordKey,
    TopicDescription,
    add_known,
)
from rayqueue.client.admin.group_findings import add_groups
from rayqueue.client.admin.transactions import TransactionDescription
from rayqueue.common.config.names import GROUPS_TOPIC, SHARE_STATE_TOPIC, TRANSACTION_STATE_TOPIC
from rayqueue.common.health.cluster_status import ClusterStatus
from rayqueue.common.health.model import HealthModel
from rayqueue.common.health.queues import current_problems, problem_finding
from rayqueue.common.health.stages import StageStatus
from rayqueue.common.health.status import TopicStatus
from rayqueue.common.metadata.records import ProducerIdsRecord, Record
from rayqueue.common.metadata.responses import describe_cluster
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.api import MAX_SHORT_LIST, Api, Empty
from rayqueue.common.protocol.controller import MetadataRequest, TopicInfo
from rayqueue.common.protocol.groups import SHARE_GROUP, DescribeGroupResponse, shard_of
from rayqueue.common.protocol.health import REPORT_TIMEOUT_S, Process
from rayqueue.common.protocol.metrics import (
    METRICS,
    SCRUBBER_FAILURES,
    SCRUBBER_FINDINGS,
    SCRUBBER_FINISHED_S,
    SCRUBBER_PROGRESS,
    ProcessMetrics,
    Traffic,
)
from rayqueue.common.protocol.offset_ranges import count_offsets
from rayqueue.common.protocol.replica import (
    COUNT_SKIPPED,
    FIND_TIMESTAMPS,
    CountSkippedRequest,
    FindTimestampsRequest,
    LogDescription,
    RangeQuery,
    TimestampQuery,
)
from rayqueue.common.protocol.share import SharePartitionSummary
from rayqueue.common.protocol.stage_progress import finished_ranges
from rayqueue.common.util.clock import wall_ms
from rayqueue.console.context import CONTEXT, ConsoleContext
from rayqueue.console.history import History
from rayqueue.console.sample import (
    BrokerSample,
    GroupSample,
    Rates,
    Sample,
    ScrubberSample,
    ShareProblemSample,
    TieringSample,
    TopicSample,
    add_rates,
)
from rayqueue.console.timeline import Timeline
from rayqueue.server.cluster.health_poller import ProcessPoller, cluster_report, expected_processes

Responses = dict[Process, ProcessMetrics | None]

# The pause between samples is the CPU time of the last sample times `PAUSE_FACTOR`, within these bounds.
MIN_PAUSE_S = 2.0
MAX_PAUSE_S = 4.0
PAUSE_FACTOR = 50
# After a change of the metadata, the sampler waits at least this long for the related changes.
SETTLE_S = 0.1
SETTLE_FACTOR = 4
MAX_AGE_S = 5.0

TRAFFIC_WINDOW_S = 5.0
GROUP_WINDOW_S = 30.0  # Several times the usual interval between commits.
# A window takes a new point only after this time, and a rate needs two points that are this far apart.
MIN_STEP_S = 1.0


class Sampler:
    """Takes the samples, and keeps the latest one, the history and the timeline. Only the console's loop may use it."""

    def __init__(self, context: ConsoleContext) -> None:
        self.history = History()
        self.timeline = Timeline()
        self._context = context
        self._latest: Sample | None = None
        self._latest_started_s = 0.0
        self._version = 0
        self._published = asyncio.Event()
        self._wanted = asyncio.Event()
        self._view: MetadataView | None = None
        self._poller = ProcessPoller(context.connector)
        self._timestamps: dict[RecordKey, int] = {}
        self._skipped: descriptions.Skipped = {}
        self._traffic = TrafficMeter()
        self._progress = ProgressMeter()
        self._sources = SourceMeter()
        self._uploads = UploadMeter()

    async def sample(self, max_age_s: float = MAX_AGE_S) -> Sample:
        """Returns the latest sample, or waits for a new one if that was started more than `max_age_s` ago.

        Raises:
            BrokerNotAvailable: The console has not received the metadata yet.
        """
        self._context.check_ready()
        oldest_s = time.monotonic() - max_age_s
        while self._latest is None or self._latest_started_s < oldest_s:
            self._wanted.set()
            await self._published.wait()
        return self._latest

    async def wait(self, version: int) -> int:
        """Waits for a sample or an event that is newer than `version`, and returns the new version. Start with -1."""
        while self._version <= version:
            await self._published.wait()
        return self._version

    def on_metadata(self, state: ClusterState, records: list[Record], index: int, is_snapshot: bool) -> None:
        """Records the events in a change of the metadata, and requests a new sample."""
        if is_snapshot or not all(isinstance(record, ProducerIdsRecord) for record in records):
            self.timeline.on_metadata(state, records, is_snapshot, wall_ms())
            self._view = None
            self._wanted.set()

    async def run(self) -> None:
        """Takes samples until it is cancelled."""
        await self._context.ready.wait()
        try:
            while True:
                self._wanted.clear()
                if self.timeline.flush():
                    self._publish()  # The events do not wait for a process that hangs.
                started_s = time.monotonic()
                cpu_s = time.thread_time()
                self._latest = await self._take_sample()
                self._latest_started_s = started_s
                self.history.add(self._latest)
                self.timeline.on_sample(self._latest)
                self._publish()
                cpu_s = time.thread_time() - cpu_s
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(min(max(MIN_PAUSE_S, cpu_s * PAUSE_FACTOR), MAX_PAUSE_S)):
                        await self._wanted.wait()
                        await asyncio.sleep(min(max(SETTLE_S, cpu_s * SETTLE_FACTOR), REPORT_TIMEOUT_S))
        finally:
            self._poller.close()

    def _publish(self) -> None:
        self._version += 1
        published, self._published = self._published, asyncio.Event()
        published.set()

    # Polling

    async def _take_sample(self) -> Sample:
        view = self._view = self._view or MetadataView(self._context)
        self._poller.close(keep=view.processes)
        time_ms = wall_ms()
        polled = await asyncio.gather(*map(self._poll, view.processes))
        responses = dict(zip(view.processes, polled, strict=True))
        logs = view.logs(responses)
        found, progress, is_complete = view.groups(responses)
        consumed = [(group, descriptions.group_topics(group, view.topics, view.topics_by_id)) for group in found]
        unconsumed = [descriptions.first_unconsumed(group.offsets, topics, logs) for group, topics in consumed]
        ranges = descriptions.topic_ranges(logs)
        for group, topics in consumed:
            ranges |= descriptions.group_ranges(group.offsets, progress.get(group.group_id, ()), topics, logs)
        await asyncio.gather(
            self._update_timestamps(view, [*unconsumed, queues.oldest_items(view.queues, progress, logs)]),
            self._update_skipped(view, ranges),
        )
        described = [
            descriptions.describe_group(
                group, topics, logs, self._timestamps, self._skipped, time_ms, progress.get(group.group_id, ())
            )
            for group, topics in consumed
        ]
        groups = self._progress.measure(described, time.monotonic())
        tiered = [
            descriptions.describe_topic(one, logs, self._skipped) for one in view.topics.values() if one.remote_uri
        ]
        tiering = self._uploads.measure(tiered, time.monotonic())

        open_transactions, transactions_complete = view.open_transactions(responses, time_ms)
        status = add_groups(view.status(responses), described)
        rates = self._traffic.rates(responses)
        internal = {topic.topic_id for topic in view.topics.values() if topic.name.startswith(INTERNAL_PREFIX)}
        totals = [
            add_rates(one for topic_id, one in by_topic.items() if topic_id not in internal)
            for by_topic in rates.values()
        ]
        return Sample(
            time_ms=time_ms,
            status=status,
            processes=responses,
            brokers=[_broker_sample(broker, responses) for broker in view.brokers],
            topics=_topic_samples(view, status, logs, self._skipped, rates.values(), described, tiering),
            groups=groups,
            source_rates=self._sources.measure(status.stages, time.monotonic()),
            queues={
                q.name: queues.describe_queue(q, view.topics, progress, logs, self._timestamps, time_ms)
                for q in view.queues
            },
            share_problems=view.share_problems(responses),
            transactions=open_transactions,
            transactions_complete=transactions_complete,
            groups_complete=is_complete,
            rates=add_rates(totals) if totals else None,
            logs=logs,
            skipped=self._skipped,
            offline_replicas=view.offline_replicas,
            registry_size=view.registry_size,
        )

    async def _poll(self, process: Process) -> ProcessMetrics | None:
        metrics = await self._poller.call(process, METRICS, Empty())
        if metrics is not None and metrics.replica is not None:
            self._traffic.add(process, metrics.replica.traffic, time.monotonic())
        return metrics

    async def _update_timestamps(
        self, view: MetadataView, unconsumed: Iterable[Mapping[tuple[str, int], RecordKey]]
    ) -> None:
        """Looks up the timestamps of the first unconsumed records. Those of the previous sample remain valid."""
        keys = {key for of_group in unconsumed for key in of_group.values()}
        self._timestamps = {
            key: at for key, at in self._timestamps.items() if key in keys and at != descriptions.NO_RECORD
        }

        def request(batch: list[RecordKey]) -> FindTimestampsRequest:
            return FindTimestampsRequest([TimestampQuery(*key) for key in batch])

        results = await self._ask_leaders(view, keys - self._timestamps.keys(), FIND_TIMESTAMPS, request)
        self._timestamps.update((key, descriptions.found_timestamp(result)) for key, result in results.items())

    async def _update_skipped(self, view: MetadataView, ranges: set[RangeKey]) -> None:
        """Counts the markers and the aborted records in ranges. The counts of the previous sample remain valid."""

        def request(batch: list[RangeKey]) -> CountSkippedRequest:
            return CountSkippedRequest([RangeQuery(*key, read_committed=True) for key in batch])

        known = {key: result for key, result in self._skipped.items() if key in ranges}
        results = await self._ask_leaders(view, ranges - known.keys(), COUNT_SKIPPED, request)
        self._skipped = known | results

    async def _ask_leaders[Key: (RecordKey, RangeKey), T](
        self, view: MetadataView, keys: set[Key], api: Api[T, Any], request: Callable[[list[Key]], T]
    ) -> dict[Key, Any]:
        """Returns the result for each key whose leader has responded without an error."""
        by_leader: defaultdict[Process, list[Key]] = defaultdict(list)
        for key in keys:
            by_leader[view.leaders[key[0], key[1]]].append(key)
        results: dict[Key, Any] = {}

        async def ask(leader: Process, wanted: list[Key]) -> None:
            for start in range(0, len(wanted), MAX_SHORT_LIST):
                batch = wanted[start : start + MAX_SHORT_LIST]
                if (response := await self._poller.call(leader, api, request(batch))) is None:
                    return
                results.update((key, one) for key, one in zip(batch, response.results, strict=True) if not one.error)

        await asyncio.gather(*(ask(leader, wanted) for leader, wanted in by_leader.items()))
        return results


class MetadataView:
    """What the samples need from one version of the metadata. Unlike the metadata, it never changes.

    Attributes:
        processes: The processes that should be running, in the order of `rayqueue status`.
        topics: The topics by name, in sorted order.
        queues: The topics that `rayqueue queue list` shows.
        leaders: The replica actor that leads each partition, by topic id and partition.
    """

    def __init__(self, context: ConsoleContext) -> None:
        state = context.state
        self._options = context.options
        self._metadata = describe_cluster(state, MetadataRequest(None), context.metadata_index, ("", 0), -1)
        self.processes = expected_processes(state)
        self.brokers = descriptions.describe_cluster(self._metadata).brokers
        self.topics = {topic.name: topic for topic in self._metadata.topics}
        self.topics_by_id = {topic.topic_id: topic for topic in self._metadata.topics}
        self.queues = queues.listed_queues(self.topics)
        self._queue_names = [name for name, topic in self.topics.items() if topic.is_queue]
        by_incarnation = {process.incarnation: process for process in self.processes if process.incarnation}
        self.leaders = {
            (topic.topic_id, info.partition): by_incarnation[info.incarnation]
            for topic in self._metadata.topics
            for info in topic.partitions
            if info.incarnation in by_incarnation
        }
        offline = Counter(
            broker_id
            for _, one in state.partitions()
            for broker_id in one.replicas
            if not state.is_online(one, broker_id)
        )
        self.offline_replicas = {broker.broker_id: offline[broker.broker_id] for broker in self.brokers}
        self.registry_size = state.registry.size
        self._health = HealthModel(self._metadata)

    def logs(self, responses: Responses) -> descriptions.Logs:
        """Returns the leader's description of each partition, or the reason why there is none."""
        found = {
            key: description
            for process, metrics in responses.items()
            if metrics is not None and metrics.replica is not None
            for description in metrics.replica.logs
            if self.leaders.get(key := (description.topic_id, description.partition)) is process
        }
        return {
            (topic.name, info.partition): found.get((topic.topic_id, info.partition))
            or ("The partition has no leader." if info.leader < 0 else "The leader did not respond.")
            for topic in self.topics.values()
            for info in topic.partitions
        }

    def groups(self, responses: Responses) -> tuple[list[DescribeGroupResponse], queues.ShareProgress, bool]:
        """Returns the sorted groups, the progress of the share groups and queues, and whether no group is missing.

        A share group is left out while its progress is unknown.
        """
        shards = self._shards(GROUPS_TOPIC, responses, lambda metrics: metrics.shards)
        found = sorted((group for groups in shards for group in groups or ()), key=lambda group: group.group_id)
        share_groups = [group.group_id for group in found if group.group_type == SHARE_GROUP]
        progress = self._share_progress([*share_groups, *self._queue_names], responses)
        groups = [
            descriptions.with_start_offsets(group, progress[group.group_id])
            if group.group_type == SHARE_GROUP
            else group
            for group in found
            if group.group_type != SHARE_GROUP or group.group_id in progress
        ]
        return groups, progress, None not in shards and len(groups) == len(found)

    def open_transactions(self, responses: Responses, now_ms: int) -> tuple[list[TransactionDescription], bool]:
        """Returns the open transactions, oldest first, and whether none is missing."""
        shards = self._shards(TRANSACTION_STATE_TOPIC, responses, lambda metrics: metrics.transaction_shards)
        found = [
            transactions.transaction_from_response(one, self.topics_by_id, now_ms)
            for shard in shards
            for one in shard or ()
        ]
        reports = [metrics.health.report for metrics in responses.values() if metrics]
        hanging = [transaction for report in reports for transaction in report.hanging_transactions]
        found += transactions.describe_hanging(hanging, self.topics_by_id, now_ms)
        return sorted(found, key=transactions.oldest_first), None not in shards

    def share_problems(self, responses: Responses) -> list[ShareProblemSample]:
        """Returns the problems of the queues and the share groups."""
        reports = [metrics.health.report for metrics in responses.values() if metrics]
        found = []
        for problem in current_problems(reports, self.topics_by_id):
            topic = self.topics_by_id[problem.partition.topic_id]
            text = str(problem_finding(problem, topic))
            found.append(ShareProblemSample(problem.group_id, topic.name, problem.kind, text))
        return found

    def _share_progress(self, group_ids: list[str], responses: Responses) -> dict[str, list[SharePartitionSummary]]:
        shards = self._shards(SHARE_STATE_TOPIC, responses, lambda metrics: metrics.share_shards)
        stored = {state.group_id: state.partitions for states in shards for state in states or ()}
        return {
            group_id: stored.get(group_id, [])
            for group_id in group_ids
            if group_id in stored or not shards or shards[shard_of(group_id, len(shards))] is not None
        }

    def _shards[T](
        self, topic: str, responses: Responses, loaded: Callable[[ProcessMetrics], dict[int, T]]
    ) -> list[T | None]:
        """Returns what the owner of each shard of an internal topic has reported, or None if it has not."""
        partitions = self.topics[topic].partitions if topic in self.topics else []
        found = {
            number: content
            for process, metrics in responses.items()
            for number, content in (loaded(metrics).items() if metrics else ())
            if number < len(partitions) and partitions[number].leader == process.member_id
        }
        return [found.get(number) for number in range(len(partitions))]

    def status(self, responses: Responses) -> ClusterStatus:
        """Returns what `rayqueue status` shows."""
        report = cluster_report({process: one.health if one else None for process, one in responses.items()})
        options = self._options
        return dataclasses.replace(
            self._health.status(report, wall_ms()),
            name=options.name,
            needs_token=options.needs_token,
            data_dir=options.data_dir,
        )


def _broker_sample(broker: BrokerDescription, responses: Responses) -> BrokerSample:
    own = {p: one for p, one in responses.items() if p.role != "coordinator" and p.member_id == broker.broker_id}
    responded = [metrics for metrics in own.values() if metrics is not None]
    replicas = [metrics.replica if metrics else None for process, metrics in own.items() if process.role == "replica"]
    disk = next((metrics.disk for metrics in responded if metrics.disk), None)
    return BrokerSample(
        description=broker,
        log_bytes=add_known(replica.log_bytes if replica else None for replica in replicas),
        disk_free_bytes=disk.free_bytes if disk else None,
        disk_total_bytes=disk.total_bytes if disk else None,
        scrubber=_scrubber_sample(responded),
    )


def _scrubber_sample(processes: list[ProcessMetrics]) -> ScrubberSample | None:
    scrubbing = [metrics for metrics in processes if metrics.figure(SCRUBBER_FINDINGS) is not None]

    def known(name: str) -> list[float]:
        return [value for metrics in scrubbing if (value := metrics.figure(name)) is not None]

    if not scrubbing:
        return None
    finished_s = known(SCRUBBER_FINISHED_S)
    return ScrubberSample(
        progress=min(known(SCRUBBER_PROGRESS), default=None),
        finished_ms=int(min(finished_s) * 1000) if len(finished_s) == len(scrubbing) else None,
        findings=int(sum(known(SCRUBBER_FINDINGS))),
        failures=int(sum(known(SCRUBBER_FAILURES))),
    )


def _topic_samples(
    view: MetadataView,
    status: ClusterStatus,
    logs: descriptions.Logs,
    skipped: descriptions.Skipped,
    rates: Iterable[dict[bytes, Rates]],
    groups: list[GroupDescription],
    tiering: dict[str, TieringSample],
) -> dict[str, TopicSample]:
    topic_rates: defaultdict[bytes, list[Rates]] = defaultdict(list)
    for by_topic in rates:
        for topic_id, one in by_topic.items():
            topic_rates[topic_id].append(one)
    lags: defaultdict[str, defaultdict[str, list[int | None]]] = defaultdict(lambda: defaultdict(list))
    for group in groups:
        for offset in group.offsets:
            lags[offset.topic][group.group].append(offset.lag)

    def sample(topic: TopicInfo, status: TopicStatus) -> TopicSample:
        found = [
            one for info in topic.partitions if isinstance(one := logs[topic.name, info.partition], LogDescription)
        ]
        is_complete = len(found) == len(topic.partitions)
        rows_per_batch, bytes_per_record = descriptions.disk_averages(topic, logs, skipped)
        return TopicSample(
            info=topic,
            status=status,
            records=add_known(descriptions.count_records(one, skipped) for one in found) if is_complete else None,
            size=sum(one.size for one in found) if is_complete else None,
            disk_size=sum(one.disk_size or 0 for one in found) if is_complete else None,
            compression_backlog=sum(one.compression_backlog for one in found) if is_complete else None,
            rows_per_batch=rows_per_batch,
            bytes_per_record=bytes_per_record,
            rates=add_rates(topic_rates[topic.topic_id]) if topic.topic_id in topic_rates else None,
            groups={group: add_known(values) for group, values in lags.get(topic.name, {}).items()},
            tiering=tiering.get(topic.name),
        )

    return {one.name: sample(view.topics[one.name], one) for one in status.topics}


# Rates


def _slide[T](window: deque[tuple[float, T]], now_s: float, value: T, duration_s: float) -> tuple[float, T] | None:
    """Adds a point to a window. Returns the age and the value of the oldest point, or None if that is too recent."""
    if not window or now_s - window[-1][0] >= MIN_STEP_S:
        window.append((now_s, value))
    while len(window) > 1 and now_s - window[1][0] >= duration_s:
        window.popleft()
    return (now_s - window[0][0], window[0][1]) if now_s - window[0][0] >= MIN_STEP_S else None


class TrafficMeter:
    """Derives rates from the counters of the replica actors.

    A restarted actor is another `Process`, so its counters are never compared with those of its predecessor.
    """

    def __init__(self) -> None:
        self._windows: defaultdict[Process, deque[tuple[float, dict[bytes, Traffic]]]] = defaultdict(deque)
        self._rates: dict[Process, dict[bytes, Rates]] = {}

    def add(self, process: Process, traffic: dict[bytes, Traffic], now_s: float) -> None:
        """Records the counters of a process."""
        if (oldest := _slide(self._windows[process], now_s, traffic, TRAFFIC_WINDOW_S)) is None:
            return
        age_s, before = oldest
        idle = Rates()
        zero = Traffic()
        rates = self._rates[process] = {}
        for topic_id, new in traffic.items():
            old = before.get(topic_id, zero)
            pairs = ((getattr(new, name), getattr(old, name)) for name in Rates._fields)
            rates[topic_id] = idle if new == old else Rates(*((after - earlier) / age_s for after, earlier in pairs))

    def rates(self, responses: Responses) -> dict[Process, dict[bytes, Rates]]:
        """Returns the rates by topic id of the processes that have responded, and forgets the replaced processes."""
        for process in self._windows.keys() - responses.keys():
            del self._windows[process]
        self._rates = {process: rates for process, rates in self._rates.items() if responses.get(process) is not None}
        return dict(self._rates)


class ProgressMeter:
    """Derives the rates at which the committed offsets of groups and the ends of their partitions advance."""

    def __init__(self) -> None:
        # Each point has the numbers of all and of committed partitions, the sum of their ends, and that of the commits.
        self._windows: dict[str, deque[tuple[float, tuple[tuple[int, int], int, int]]]] = {}

    def measure(self, groups: list[GroupDescription], now_s: float) -> dict[str, GroupSample]:
        """Records the offsets of all groups, and returns their samples."""
        self._windows = {group.group: self._windows.get(group.group, deque()) for group in groups}
        return {group.group: self._measure(group, now_s) for group in groups}

    def _measure(self, group: GroupDescription, now_s: float) -> GroupSample:
        window = self._windows[group.group]
        lag = group.lag
        if lag is not None:
            end = sum(offset.last_stable_offset or 0 for offset in group.offsets)
            committed = [offset.committed for offset in group.offsets if offset.committed is not None]
            # A share group finishes records out of order, so its oldest unfinished offset understates its progress.
            position = end - lag if group.type == SHARE_GROUP else sum(committed)
            # The jump of a stage at the end of a replay is no consumption.
            position += sum(count_offsets(finished_ranges(offset.metadata)) for offset in group.offsets)
            point = (len(group.offsets), len(committed)), end, position
            if window and (window[-1][1][0] != point[0] or window[-1][1][1] > end or window[-1][1][2] > position):
                window.clear()  # The group has other partitions, or its offsets were reset.
            if (oldest := _slide(window, now_s, point, GROUP_WINDOW_S)) is not None:
                age_s, (_, old_end, old_position) = oldest
                return GroupSample(group, lag, group.lag_s, (position - old_position) / age_s, (end - old_end) / age_s)
        return GroupSample(group, lag, group.lag_s, None, None)


class SourceMeter:
    """Derives the rates of the sources from the numbers of records that they have committed."""

    def __init__(self) -> None:
        self._windows: dict[str, deque[tuple[float, int]]] = {}

    def measure(self, stages: list[StageStatus], now_s: float) -> dict[str, float | None]:
        """Records the figures of the sources among the stages, and returns their rates by group id."""
        sources = [stage for stage in stages if stage.ledger]
        self._windows = {source.group_id: self._windows.get(source.group_id, deque()) for source in sources}
        return {source.group_id: self._measure(source, now_s) for source in sources}

    def _measure(self, source: StageStatus, now_s: float) -> float | None:
        window = self._windows[source.group_id]
        if window and window[-1][1] > source.records_in:
            window.clear()  # The source was deleted and deployed again.
        if (oldest := _slide(window, now_s, source.records_in, GROUP_WINDOW_S)) is None:
            return None
        age_s, old_records = oldest
        return (source.records_in - old_records) / age_s


class UploadMeter:
    """Measures for how long the partitions of tiered topics have waited for an upload.

    The time of the last upload cannot replace this, because it is also long ago if a quiet topic has a new record.
    """

    def __init__(self) -> None:
        # The start of each wait, by topic id, partition and tiered offset.
        self._since_s: dict[tuple[str, int, int | None], float] = {}

    def measure(self, topics: list[TopicDescription], now_s: float) -> dict[str, TieringSample]:
        """Records the tiered offsets of all tiered topics, and returns their samples."""
        previous, self._since_s = self._since_s, {}
        samples = {}
        for topic in topics:
            is_uploading = topic.configs["remote.log.copy.disable"] != "true" and not topic.read_only
            lags = [partition.upload_lag for partition in topic.partitions]
            stalls_s: list[float | None] = []
            for partition, lag in zip(topic.partitions, lags, strict=True):
                key = topic.topic_id, partition.partition, partition.tiered_offset
                # A leader that does not respond neither starts nor ends a wait.
                if is_uploading and (key in previous if lag is None else lag > 0):
                    self._since_s[key] = previous.get(key, now_s)
                stalls_s.append(now_s - self._since_s.get(key, now_s) if is_uploading and lag is not None else None)
            interval_s = int(topic.configs["remote.upload.interval.ms"]) / 1000
            samples[topic.name] = TieringSample(topic.remote_size, interval_s, lags, stalls_s)
        return samples


SAMPLER = web.AppKey("sampler", Sampler)


def setup(app: web.Application) -> None:
    """Starts the application's sampler."""
    context = app[CONTEXT]
    sampler = app[SAMPLER] = Sampler(context)
    context.metadata_listeners.append(sampler.on_metadata)
    context.spawn(sampler.run())
