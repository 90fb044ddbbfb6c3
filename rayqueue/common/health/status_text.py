"""Lays out the parts of a cluster's status as text. `ClusterStatus.format` chooses them."""

from __future__ import annotations

import textwrap
from collections.abc import Callable, Container, Iterable, Mapping, Sequence

from rayqueue.common.health.stages import StageStatus, activity_cells, backlog_cells, command_argument, stage_notes
from rayqueue.common.health.status import (
    GroupStatus,
    NodePorts,
    PartitionStatus,
    ProcessStatus,
    QueueStatus,
    TopicStatus,
    format_ids,
)
from rayqueue.common.network.addresses import is_loopback_host
from rayqueue.common.text.columns import aligned
from rayqueue.common.text.control_characters import printable
from rayqueue.common.util.clock import utc_text
from rayqueue.common.util.commands import ADVISED_COMMAND, words_and_commands

WIDTH = 100
LABEL_WIDTH = 19


class StatusText:
    """A text that fits into `WIDTH` columns. Each method appends to it.

    Args:
        for_cluster: Makes the commands that a text advises select the cluster.
    """

    def __init__(self, for_cluster: Callable[[str], str]) -> None:
        self.lines: list[str] = []
        self._for_cluster = for_cluster

    def _wrap(self, text: str, first_indent: str = "", indent: str = "  ", break_long_words: bool = False) -> list[str]:
        """Returns the lines of a paragraph. An advised command is never split, because a shell would run each line."""
        lines = [first_indent]
        for word in words_and_commands(self._for_cluster(printable(text.replace("\n", " ")))):
            is_splittable = break_long_words and not ADVISED_COMMAND.search(word)
            for part in textwrap.wrap(word, WIDTH - len(indent), break_on_hyphens=False) if is_splittable else [word]:
                if lines == [first_indent]:
                    lines[0] += part
                elif len(lines[-1]) + len(part) < WIDTH:
                    lines[-1] += f" {part}"
                else:
                    lines.append(indent + part)
        return [] if lines == [first_indent] else lines

    def add_line(self, text: str) -> None:
        """Appends a sentence."""
        self.lines += self._wrap(text)

    def add_paragraph(self, text: str) -> None:
        """Appends a blank line and a sentence."""
        self.lines += ["", *self._wrap(text)]

    def add_list(self, heading: str, items: Sequence[str], break_long_words: bool = True) -> None:
        """Appends a list under a heading, unless it is empty."""
        if items:
            self.add_paragraph(heading)
            self._add_items(items, break_long_words)

    def _add_items(self, items: Iterable[str], break_long_words: bool = True) -> None:
        for item in items:
            self.lines += self._wrap(item, "  - ", "    ", break_long_words)

    def add_fields(self, fields: Mapping[str, str], addresses: Container[str]) -> None:
        """Appends the values that are not empty, after their labels. `addresses` has the labels of lists of those."""
        self.lines.append("")
        for label, value in fields.items():
            prefix = label.ljust(LABEL_WIDTH)
            # A list of addresses stays on one line if it fits, so that it can be copied.
            text = value.replace(",", ", ") if label in addresses and len(prefix + value) > WIDTH else value
            self.lines += self._wrap(text, prefix, " " * len(prefix))

    def _add_table(self, headings: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
        if rows:
            self.lines += ["", *aligned(headings, rows, width=WIDTH)]

    def add_stages(self, stages: list[StageStatus], topics: list[TopicStatus]) -> None:
        """Appends the stages and their notes."""
        rows = [
            (
                one.label,
                one.state,
                one.workers,
                one.lag,
                one.waiting_dead_letters,
                *activity_cells(one),
                *backlog_cells(one),
            )
            for one in stages
        ]
        self._add_table(
            ("STAGE", "STATE", "WORKERS", "LAG", "DEAD-LETTERS", "BUSY", "BATCH", "BEHIND", "CATCH-UP"), rows
        )
        keys = {topic.name: topic.key_column for topic in topics if topic.compacted}
        for stage in stages:
            self._add_items(stage_notes(stage, command_argument(stage, stages), stages, keys))

    def add_topics(self, topics: list[TopicStatus]) -> None:
        """Appends one row for each topic."""
        rows = [
            (
                topic.name,
                len(topic.partitions),
                max((len(p.replicas) - len(p.adding) for p in topic.partitions), default=0),
                sum(p.under_replicated for p in topic.partitions),
                sum(p.offline for p in topic.partitions),
            )
            for topic in topics
        ]
        self._add_table(("TOPIC", "PARTITIONS", "REPLICAS", "UNDER-REPLICATED", "OFFLINE"), rows)

    def add_partitions(self, topics: list[TopicStatus]) -> None:
        """Appends one row for each partition."""
        rows = [
            (
                topic.name,
                p.partition,
                "none" if p.leader < 0 else f"{p.leader} (offline)" if p.offline else p.leader,
                p.leader_epoch,
                _replicas(p),
                format_ids(p.isr)
                + (f" (eligible {format_ids(p.elr)})" if p.elr else "")
                + (f" (suspect {format_ids(p.suspect)})" if p.suspect else ""),
            )
            for topic in topics
            for p in topic.partitions
        ]
        self._add_table(("TOPIC", "PARTITION", "LEADER", "EPOCH", "REPLICAS", "ISR"), rows)

    def add_queues(self, queues: list[QueueStatus], unnamed: set[str]) -> None:
        """Appends the queues and their notes. Those in `unnamed` share one row, and have no notes."""
        listed = [queue for queue in queues if queue.name not in unnamed]
        total = _total(f"({len(unnamed)} unnamed)", [queue for queue in queues if queue.name in unnamed])
        rows = []
        for queue in [*listed, total] if unnamed else listed:
            longest_task = f"{queue.longest_task_s:,.0f} s" if queue.in_flight else "-"
            figures = queue.ready, queue.delayed, queue.in_flight, longest_task, queue.dead_letters
            rows.append((queue.name, *("?" if figure is None else figure for figure in figures)))
        self._add_table(("QUEUE", "READY", "DELAYED", "IN-FLIGHT", "LONGEST-TASK", "DEAD-LETTERS"), rows)
        self._add_items(note for queue in listed for note in queue.notes)

    def add_groups(self, groups: list[GroupStatus]) -> None:
        """Appends one row for each group."""
        self._add_table(
            ("GROUP", "STATE", "MEMBERS", "LAG"), [(one.group, one.state, one.members, one.lag) for one in groups]
        )

    def add_processes(self, processes: list[ProcessStatus]) -> None:
        """Appends one row for each process, and then their ids and files."""
        rows = [(*_process_row(p), p.pid or "-", utc_text(p.started_ms) if p.started_ms else "-") for p in processes]
        self._add_table(("PROCESS", "STATE", "ENDPOINT", "NODE", "RELEASE", "PID", "STARTED"), rows)
        for heading, values in (
            ("Kafka node ids", [(p, str(p.kafka_node_id)) for p in processes if p.kafka_node_id >= 0]),
            ("Directories", [(p, p.data_dir) for p in processes if p.data_dir]),
            ("Log files", [(p, p.log_file) for p in processes if p.log_file]),
        ):
            if values:
                self.lines += ["", f"{heading}:", *(f"  {p.name:<{LABEL_WIDTH}} {value}" for p, value in values)]

    def add_ports(self, ports: list[NodePorts]) -> None:
        """Appends the ports, except those of an internal listener that only its own machine can reach."""
        external = [one.summary for one in ports if one.listener == "external"]
        internal = [one.summary for one in ports if one.listener == "internal" and not is_loopback_host(one.node)]
        self.add_list("Ports to open for external clients:", external, break_long_words=False)
        self.add_list(
            "Ports to open between the nodes, and for clients on their network:", internal, break_long_words=False
        )


def _total(name: str, queues: list[QueueStatus]) -> QueueStatus:
    """Adds up the counts of queues. A sum is unknown if one of its parts is."""

    def add(counts: list[int | None]) -> int | None:
        return None if None in counts else sum(filter(None, counts))

    return QueueStatus(
        name,
        ready=add([queue.ready for queue in queues]),
        delayed=add([queue.delayed for queue in queues]),
        in_flight=add([queue.in_flight for queue in queues]),
        dead_letters=add([queue.dead_letters for queue in queues]),
        longest_task_s=max((queue.longest_task_s for queue in queues), default=0.0),
    )


def process_state(process: ProcessStatus) -> str:
    """Returns the most specific word for the state of a process."""
    return (process.quorum_role or process.drain or process.state) if process.state == "running" else process.state


def _process_row(process: ProcessStatus) -> tuple[str, ...]:
    state = process_state(process)
    return process.name, state, process.endpoint or "-", process.node_id[:8] or "-", process.release or "-"


def _replicas(partition: PartitionStatus) -> str:
    """Format the replicas as in "0,-1,+2", where a reassignment removes broker 1 and adds broker 2."""
    signs = {**dict.fromkeys(partition.removing, "-"), **dict.fromkeys(partition.adding, "+")}
    return ",".join(f"{signs.get(broker_id, '')}{broker_id}" for broker_id in partition.replicas)
