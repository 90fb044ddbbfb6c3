"""Removes what a user may not see from the figures that all visitors share.

A user sees a topic, a group or a transactional id only with DESCRIBE on it. Its name appears nowhere else either, such
as in the offsets of a group or in the timeline. A lag counts only the visible objects, and a rate or a history that
includes hidden ones is unknown. The totals of the cluster and its brokers remain, because their routes need DESCRIBE on
the cluster.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial

import msgspec
from aiohttp import web

from rayqueue.client.admin.descriptions import GroupMember
from rayqueue.client.admin.queues import QueueDescription
from rayqueue.client.admin.transactions import HANGING, TransactionDescription
from rayqueue.common.config.names import dead_letter_queue_name
from rayqueue.common.health.cluster_status import ClusterStatus
from rayqueue.common.health.stages import StageStatus
from rayqueue.common.health.status import Finding
from rayqueue.common.protocol.metrics import ProcessMetrics
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.console.history import Columns
from rayqueue.console.http import json_response
from rayqueue.console.sample import GroupSample, Sample, TopicSample
from rayqueue.console.sampler import MAX_AGE_S, SAMPLER
from rayqueue.console.timeline import Event
from rayqueue.console.visitor import VISITOR, Visitor
from rayqueue.types import TopicPartition

_HIDDEN_FINDINGS = Finding(
    "cluster",
    "The descriptions of the problems can name any topic, group or transactional id, so they need DESCRIBE on all of "
    "them.",
)
_HIDDEN_STAGE_TEXT = "The reason and the last error need DESCRIBE on the dead-letter topic of the stage."


async def visible_sample(request: web.Request, max_age_s: float = MAX_AGE_S) -> Sample:
    """Returns the part of the latest sample that the visitor may see."""
    sample = await request.app[SAMPLER].sample(max_age_s)
    visitor = VISITOR.get()
    return sample if visitor.user is None else Visibility(visitor).sample(sample)


async def sample_with(request: web.Request, has_object: Callable[[Sample], bool]) -> Sample:
    """Returns a `visible_sample`. It is a new one if the latest lacks an object, which may have been created since."""
    sample = await visible_sample(request)
    return sample if has_object(sample) else await visible_sample(request, max_age_s=0)


async def sample_with_stage(request: web.Request, group_id: str) -> Sample:
    """Returns the result of `sample_with` for the stage of a group."""
    return await sample_with(request, lambda sample: any(stage.group_id == group_id for stage in sample.stages))


async def respond_after_change(request: web.Request) -> web.Response:
    """Takes a new sample, so that the next page shows a change, and returns an empty response."""
    await request.app[SAMPLER].sample(max_age_s=0)
    return json_response({})


def without_figure(history: Columns, name: str) -> Columns:
    """Returns a history in which one figure is unknown."""
    return history | {name: [None] * len(history[name])}


class Visibility:
    """The filters for one response. The object remembers its decisions, so it must not outlive the response.

    Attributes:
        sees_topic: Returns whether the visitor may describe a topic.
        sees_group: Returns whether the visitor may describe a group.
    """

    def __init__(self, visitor: Visitor) -> None:
        self.sees_topic = cache(partial(visitor.may, Operation.DESCRIBE, ResourceType.TOPIC))
        self.sees_group = cache(partial(visitor.may, Operation.DESCRIBE, ResourceType.GROUP))
        self._sees_transaction = partial(visitor.may, Operation.DESCRIBE, ResourceType.TRANSACTIONAL_ID)

    def events(self, events: list[Event]) -> list[Event]:
        """Returns the events that name only visible topics and groups."""
        return [
            event
            for event in events
            if all(map(self.sees_topic, event.named_topics)) and all(map(self.sees_group, event.named_groups))
        ]

    def sample(self, sample: Sample) -> Sample:
        """Returns the visible part of a sample."""
        sees_topic = self.sees_topic
        sees_group = self.sees_group
        topics = {name: self._topic(topic) for name, topic in sample.topics.items() if sees_topic(name)}
        # The topics of a stage may have been deleted, so they are not all among those of the sample.
        restricted_stages = {stage.group_id for stage in sample.stages if self._stage(stage) is not stage}
        groups = {
            name: self._group(group, name in restricted_stages)
            for name, group in sample.groups.items()
            if sees_group(name)
        }
        sees_topics = all(name in topics or topic.internal for name, topic in sample.topics.items())
        sees_all = sees_topics and len(groups) == len(sample.groups) and not restricted_stages
        names = {transaction.transactional_id for transaction in sample.transactions}
        sees_transactions = all(map(self._sees_transaction, filter(None, names)))
        return replace(
            sample,
            status=self._status(sample.status, sees_all and sees_transactions),
            processes={process: metrics and self._metrics(metrics) for process, metrics in sample.processes.items()},
            topics=topics,
            groups=groups,
            source_rates={name: rate for name, rate in sample.source_rates.items() if name in groups},
            queues={
                name: self._queue(one) for name, one in sample.queues.items() if name in topics and sees_group(name)
            },
            share_problems=[
                # The text is that of an error, which can name another topic.
                problem if sees_all else replace(problem, text=str(_HIDDEN_FINDINGS))
                for problem in sample.share_problems
                if problem.topic in topics and sees_group(problem.group)
            ],
            transactions=list(filter(None, map(self._transaction, sample.transactions))),
            logs={key: log for key, log in sample.logs.items() if key[0] in topics},
        )

    def _status(self, status: ClusterStatus, sees_all: bool) -> ClusterStatus:
        """Findings and the messages of rejections without a topic are free text, which can contain any name."""
        return replace(
            status,
            topics=[topic for topic in status.topics if self.sees_topic(topic.name)],
            queues=[queue for queue in status.queues if self.sees_topic(queue.name) and self.sees_group(queue.name)],
            stages=list(filter(None, map(self._stage, status.stages))),
            findings=status.findings if sees_all or status.healthy else [_HIDDEN_FINDINGS],
            backup=status.backup
            if sees_all or status.backup is None
            else replace(status.backup, cause="", cleanup_error=""),
            obstacles=status.obstacles if sees_all or status.ready else [str(_HIDDEN_FINDINGS)],
            rejections=[one for one in status.rejections if (self.sees_topic(one.topic) if one.topic else sees_all)],
        )

    def _metrics(self, metrics: ProcessMetrics) -> ProcessMetrics:
        """Filters the only part of a process's response from which `/metrics` takes names."""
        change = msgspec.structs.replace
        report = metrics.health.report
        rejections = [one for one in report.rejections if not one.topic or self.sees_topic(one.topic)]
        return change(metrics, health=change(metrics.health, report=change(report, rejections=rejections)))

    def _topic(self, topic: TopicSample) -> TopicSample:
        groups = {group_id: lag for group_id, lag in topic.groups.items() if self.sees_group(group_id)}
        return topic if len(groups) == len(topic.groups) else replace(topic, groups=groups, is_partial=True)

    def _stage(self, stage: StageStatus) -> StageStatus | None:
        """The reason and the error of a stage are free text, which can name each of its topics."""
        topics = (stage.subscription, *stage.targets)
        if not self.sees_group(stage.group_id) or not all(map(self.sees_topic, topics)):
            return None
        if not stage.dead_letter_topic or self.sees_topic(stage.dead_letter_topic):
            return stage
        reason = _HIDDEN_STAGE_TEXT if stage.reason or stage.error else ""
        return replace(stage, dead_letter_topic="", reason=reason, error="")

    def _group(self, group: GroupSample, hides_stage: bool) -> GroupSample:
        offsets = [offset for offset in group.description.offsets if self.sees_topic(offset.topic)]
        members = list(map(self._member, group.description.members))
        stored_stage = group.description.stored_stage
        # The metadata of a stage's offsets contains its targets and its error, and so can a worker's problem.
        if hides_stage:
            offsets = [replace(offset, metadata="") for offset in offsets]
            members = [replace(member, problem="") for member in members]
            stored_stage = None
        if stored_stage is not None and stored_stage.wait is not None:
            stored_stage = msgspec.structs.replace(stored_stage, wait=stored_stage.wait.restricted(self.sees_topic))
        description = replace(group.description, members=members, offsets=offsets, stored_stage=stored_stage)
        if len(offsets) == len(group.description.offsets):
            return replace(group, description=description)
        return GroupSample(description, description.lag, description.lag_s, None, None, is_partial=True)

    def _member(self, member: GroupMember) -> GroupMember:
        return replace(
            member,
            topics=list(filter(self.sees_topic, member.topics)),
            assignment=self._partitions(member.assignment),
            revoking=self._partitions(member.revoking),
            target=self._partitions(member.target),
        )

    def _queue(self, queue: QueueDescription) -> QueueDescription:
        return queue if self.sees_topic(dead_letter_queue_name(queue.name)) else replace(queue, dead_letters=None)

    def _transaction(self, transaction: TransactionDescription) -> TransactionDescription | None:
        """A hanging transaction may lack its id, so it is visible together with whatever it blocks."""
        groups = list(filter(self.sees_group, transaction.groups))
        visible = replace(transaction, partitions=self._partitions(transaction.partitions), groups=groups)
        if transaction.transactional_id and self._sees_transaction(transaction.transactional_id):
            return visible
        if transaction.state == HANGING and (visible.partitions or visible.groups):
            return replace(visible, transactional_id="")
        return None

    def _partitions(self, partitions: list[TopicPartition]) -> list[TopicPartition]:
        return [partition for partition in partitions if self.sees_topic(partition.topic)]
