"""The findings about transactions that block their readers until an operator acts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

from rayqueue.common.health.leaders import from_current_leaders
from rayqueue.common.health.status import MAX_LISTED, Finding
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.health import ClusterReport
from rayqueue.common.protocol.transactions import OpenTransaction, OverdueTransaction
from rayqueue.common.util.commands import advised

SUBJECT = "transactions"


def blocked_by(
    transactions: Iterable[OpenTransaction], topics: Mapping[bytes, TopicInfo]
) -> tuple[list[tuple[str, int]], list[str]]:
    """Returns the sorted partitions and groups that the result of `from_current_leaders` blocks."""
    partitions = set()
    groups = set()
    for transaction in transactions:
        if transaction.group_id is None:
            partitions.add((topics[transaction.partition.topic_id].name, transaction.partition.partition))
        else:
            groups.add(transaction.group_id)
    return sorted(partitions), sorted(groups)


def transaction_findings(report: ClusterReport, topics: Mapping[bytes, TopicInfo]) -> list[Finding]:
    """Describes the hanging transactions, and those that have been renewed beyond the longest timeout."""
    hanging: defaultdict[str, list[OpenTransaction]] = defaultdict(list)
    overdue: dict[str, OverdueTransaction] = {}
    for _, process in report.processes:
        if process is not None:
            for transaction in from_current_leaders(process.hanging_transactions, topics):
                hanging[transaction.transactional_id].append(transaction)
            overdue |= {transaction.transactional_id: transaction for transaction in process.overdue_transactions}
    findings = [_hanging_finding(name, *blocked_by(hanging[name], topics)) for name in sorted(hanging)]
    findings += [_overdue_finding(overdue[name]) for name in sorted(overdue)]
    if len(findings) > MAX_LISTED:
        description = f"{len(findings) - MAX_LISTED} more transactions hang or exceed transaction.max.timeout.ms."
        findings[MAX_LISTED:] = [Finding(SUBJECT, description, "Run 'rayqueue transaction list'.")]
    return findings


def _hanging_finding(name: str, partitions: list[tuple[str, int]], groups: list[str]) -> Finding:
    blocked = [f"partition {topic}-{number}" for topic, number in partitions] + [f"group {group}" for group in groups]
    others = f" and {len(blocked) - MAX_LISTED} more" if len(blocked) > MAX_LISTED else ""
    owner = f"of {name!r}" if name else "with an unknown transactional id"
    description = (
        f"A hanging transaction {owner} blocks {', '.join(blocked[:MAX_LISTED])}{others}. No coordinator knows it as "
        "open, so it never times out."
    )
    if name:
        abort = advised("transaction abort", name)
    elif partitions:
        topic, number = partitions[0]
        abort = advised("transaction abort", topic=topic, partition=number)
    else:
        abort = advised("transaction abort", group=groups[0])
    return Finding(SUBJECT, description, f"Run {abort} to discard it. It may have been committed elsewhere.")


def _overdue_finding(transaction: OverdueTransaction) -> Finding:
    name = transaction.transactional_id
    return Finding(
        SUBJECT,
        f"The transaction of {name!r} has been open for {transaction.age_ms / 1000:,.0f} s, because its producer "
        f"renews it beyond transaction.max.timeout.ms={transaction.max_timeout_ms}. Readers with read_committed wait "
        "for it.",
        "If it is a large atomic write, let it finish or raise the setting. If its producer is stuck, run "
        f"{advised('transaction abort', name)}.",
    )
