"""The figures of the queues, and the findings about queues and share groups whose records cannot move."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from rayqueue.common.config.names import dead_letter_queue_name
from rayqueue.common.health.leaders import from_current_leaders
from rayqueue.common.health.status import MAX_LISTED, Finding, QueueStatus
from rayqueue.common.protocol import health
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.health import ProcessReport, ShareProblem
from rayqueue.common.util.commands import advised

SUBJECT = "queues"

Topics = Mapping[bytes, TopicInfo]  # By topic id.

# The description and the advice for each kind of problem. The advice has a place for each command in `_commands`.
_TEXTS = {
    health.STATE_UNAVAILABLE: (
        "cannot deliver or finish its {records}, because the leader cannot load or store their state.",
        "Bring back the group coordinators, and enough replicas of __share_group_state. No attempt is used meanwhile.",
    ),
    health.DEAD_LETTERS_FAIL: (
        "cannot write its dead letters, so its failed {records} stay in flight.",
        "Remove that cause, or run {set_topic} with another topic. The leader keeps retrying.",
    ),
    health.LOCK_LIMIT: (
        "delivers nothing, because its workers hold as many {records} as share.partition.max.record.locks allows.",
        "End the workers that hang, or raise the limit with {set_locks}. A share.record.time.limit.ms applies only "
        "to later deliveries.",
    ),
    health.STATE_LIMIT: (
        "delivers no new {records}, because too many others wait for a retry or for their dead letters.",
        "Fix the cause of their failures. The deliveries continue when some of them are finished.",
    ),
    health.DELAY_LIMIT: (
        "has reached its limit for delayed items, and rejects further puts with a delay.",
        "Wait until some of them are due, or spread them over several queues.",
    ),
    health.QUEUE_FULL: (
        "is full and blocks its producers, and no worker takes its items.",
        "Start the workers if items are ready. Otherwise raise the limit with {set_size}, or run {purge}.",
    ),
    health.BROKEN_WORKER: (
        "has a worker that fails all of its tasks while others succeed.",
        "Repair or stop that worker. Until then, the queue slows it down and gives its failed items to the others.",
    ),
    health.RESERVED_ITEM: (
        "has failed items that wait for a healthy worker, which is busy.",
        "First repair or stop the workers that fail or die. Then restart the busy worker if its task hangs.",
    ),
}


def current_problems(reports: Iterable[ProcessReport], topics: Topics) -> list[ShareProblem]:
    """Returns the problems that the current leaders have reported, once for each group, topic and kind."""
    problems = from_current_leaders([problem for report in reports for problem in report.share_problems], topics)
    distinct = {(problem.group_id, problem.partition.topic_id, problem.kind): problem for problem in problems}
    return [distinct[key] for key in sorted(distinct)]


def problem_finding(problem: ShareProblem, topic: TopicInfo) -> Finding:
    """Describes a problem of a queue or a share group in a topic."""
    owner = f"Queue {topic.name!r}" if topic.is_queue else f"Share group {problem.group_id!r} of topic {topic.name!r}"
    # A later release can report further kinds.
    description, advice = _TEXTS.get(problem.kind, ("has a problem.", ""))
    description = description.format(records="items" if topic.is_queue else "records")
    return Finding(
        SUBJECT, f"{owner} {description} {problem.detail}".rstrip(), advice.format_map(_commands(problem.group_id))
    )


def _commands(group: str) -> dict[str, str]:
    return {
        "set_topic": advised("group alter-config", group, "errors.deadletterqueue.topic.name=TOPIC"),
        "set_locks": advised("group alter-config", group, "share.partition.max.record.locks=N"),
        "set_size": advised("queue create", group, exist_ok=True, max_size="N"),
        "purge": advised("queue purge", group),
    }


def queue_findings(reports: Iterable[ProcessReport], topics: Topics) -> list[Finding]:
    """Describes the problems of the queues and the share groups."""
    problems = current_problems(reports, topics)
    findings = [problem_finding(problem, topics[problem.partition.topic_id]) for problem in problems]
    if len(findings) > MAX_LISTED:
        names = sorted({problem.group_id for problem in problems[MAX_LISTED:]})
        findings[MAX_LISTED:] = [Finding(SUBJECT, f"Further queues or share groups have problems: {', '.join(names)}.")]
    return findings


def queue_statuses(reports: Iterable[ProcessReport], topics: Topics) -> list[QueueStatus]:
    """Returns the queues that have items or dead letters or are offline, sorted by name."""
    reported = from_current_leaders([queue for report in reports for queue in report.queues], topics)
    by_name = {topics[queue.partition.topic_id].name: queue for queue in reported}
    names = {topic.name for topic in topics.values() if topic.is_queue}
    offline = {topic.name for topic in topics.values() if topic.name in names and not topic.partitions[0].leader_online}
    statuses = []
    for name in sorted(names - set(map(dead_letter_queue_name, names))):
        queue = by_name.get(name)
        letters = by_name.get(dead_letter_queue_name(name))
        letter_count: int | None = 0 if letters is None else letters.waiting + letters.in_flight
        if dead_letter_queue_name(name) in offline:
            letter_count = None
        if name in offline:
            statuses.append(QueueStatus(name, None, None, None, letter_count))
        elif queue is not None:
            counts = queue.waiting - queue.delayed, queue.delayed, queue.in_flight, letter_count
            statuses.append(QueueStatus(name, *counts, queue.longest_task_ms / 1000, queue.idle_ms / 1000))
        elif letter_count != 0:
            statuses.append(QueueStatus(name, dead_letters=letter_count))
    return statuses
