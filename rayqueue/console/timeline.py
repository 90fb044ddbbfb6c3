"""The recent events of a cluster, as sentences. It starts empty whenever the console starts.

Changes of partitions and processes come from the metadata log, and rebalances from comparing successive samples. The
same change to many partitions becomes one event.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from rayqueue.client.admin.descriptions import INTERNAL_PREFIX, GroupDescription, GroupMember
from rayqueue.client.admin.schema_changes import describe_versions
from rayqueue.common.format.schema.schema_changes import SchemaDefinition
from rayqueue.common.metadata.records import (
    NO_LEADER,
    PartitionRecord,
    Record,
    RemoveTopicRecord,
    SchemaRecord,
    TopicRecord,
)
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.controller import DrainReason
from rayqueue.common.protocol.groups import process_of_member
from rayqueue.console.sample import Sample

MAX_EVENTS = 500
MAX_NAMES = 3  # A message lists this many partitions, topics or members, and counts the others.
MAX_NAME_CHARACTERS = 80
MAX_MEMBER_CHARACTERS = 3 * MAX_NAME_CHARACTERS
MAX_REBALANCES_PER_SAMPLE = 10

_DRAINS = {
    DrainReason.REMOVAL: ("info", "Broker {} is being removed."),
    DrainReason.NODE_DRAIN: ("info", "Broker {} is leaving, because its node is being drained."),
    DrainReason.NODE_LOSS: ("error", "Broker {} is being replaced, because its node was lost."),
    None: ("info", "Broker {} is in service again."),
}


@dataclass(frozen=True)
class Event:
    """An entry of the timeline.

    Attributes:
        kind: "election", "isr", "broker", "rebalance", "topic", "schema" or "coordinator".
        severity: "info", "warning" or "error".
        message: One or two sentences. They contain names that clients have chosen.
        topic: The topic that the event concerns, if it is only one.
        group: The group that the event concerns, if it is only one.
        named_topics: The topics that the message names. A user must be allowed to describe all of them.
        named_groups: The same for groups.
    """

    time_ms: int
    kind: str
    severity: str
    message: str
    topic: str | None = None
    group: str | None = None
    named_topics: tuple[str, ...] = ()
    named_groups: tuple[str, ...] = ()


def limit_events(events: list[Event], limit: int) -> list[Event]:
    """Returns at most `limit` events in their order. It drops the oldest of the most frequent kind and severity.

    One lost node is followed by hundreds of replicas that rejoin. Those events therefore displace only each other.
    """
    if len(events) <= limit:
        return events
    counts = Counter((event.kind, event.severity) for event in events)
    excess: Counter[tuple[str, str]] = Counter()
    for _ in range(len(events) - limit):
        excess[max(counts, key=lambda category: counts[category] - excess[category])] += 1
    kept = []
    for event in events:
        excess[event.kind, event.severity] -= 1
        if excess[event.kind, event.severity] < 0:
            kept.append(event)
    return kept


@dataclass(frozen=True)
class _Change:
    """The kind and the severity of an event, and its message with `{}` in the place of the subjects."""

    kind: str
    severity: str
    template: str


# A topic, and one of its partitions or None.
_Subject = tuple[str, int | None]


class Timeline:
    """Collects the events. Changes of the metadata are held back until `flush`, so that they can be combined."""

    def __init__(self) -> None:
        self._events: list[Event] = []
        self._pending: dict[_Change, tuple[int, list[_Subject]]] = {}
        # The previous state.
        self._has_metadata = False
        self._topics: dict[bytes, tuple[str, list[PartitionRecord], int]] = {}  # The last item is the schema version.
        self._processes: dict[str, tuple[str, bool]] = {}  # The incarnation and whether it is fenced, by description.
        self._drains: dict[int, DrainReason | None] = {}
        self._groups: dict[str, GroupDescription] | None = None
        self._coordinator: tuple[int, int] | None = None  # The id and the epoch, or -1 for both.

    def events(self) -> list[Event]:
        """Returns the events, oldest first."""
        return list(self._events)

    def _add(
        self,
        time_ms: int,
        kind: str,
        severity: str,
        message: str,
        topics: Sequence[str] = (),
        groups: Sequence[str] = (),
    ) -> None:
        """Adds an event. `topics` and `groups` have the subjects in the order in which the message enumerates them."""
        topic, group = (names[0] if len(set(names)) == 1 else None for names in (topics, groups))
        named = tuple(topics[:MAX_NAMES]), tuple(groups[:MAX_NAMES])
        self._events.append(Event(time_ms, kind, severity, message, topic, group, *named))
        self._events = limit_events(self._events, MAX_EVENTS)

    # Changes of the metadata

    def on_metadata(self, state: ClusterState, records: Sequence[Record], is_snapshot: bool, time_ms: int) -> None:
        """Compares the metadata with its previous state."""
        if is_snapshot:
            topic_ids: Iterable[bytes] = {*self._topics, *state.topics_by_id}
        else:
            types = (TopicRecord, PartitionRecord, RemoveTopicRecord, SchemaRecord)
            topic_ids = dict.fromkeys(record.topic_id for record in records if isinstance(record, types))
        changes: list[tuple[_Change, _Subject | None]] = [(one, None) for one in self._compare_processes(state)]
        for topic_id in topic_ids:
            changes += self._compare_topic(state, topic_id)
        for change, subject in changes if self._has_metadata else ():
            subjects = self._pending.setdefault(change, (time_ms, []))[1]
            if subject is not None:
                subjects.append(subject)
        self._has_metadata = True

    def flush(self) -> bool:
        """Turns the changes since the previous call into events, and returns whether there were any."""
        pending, self._pending = self._pending, {}
        for change, (time_ms, subjects) in pending.items():
            # The user's own topics are named first.
            unique = sorted(set(subjects), key=lambda subject: (subject[0].startswith(INTERNAL_PREFIX), subject))
            names = _enumerate([topic if number is None else f"{topic}-{number}" for topic, number in unique])
            noun = ("topic" if change.kind in ("topic", "schema") else "partition") + ("s" if len(unique) > 1 else "")
            message = change.template.format(f"{noun} {names}")
            topics = [topic for topic, _ in unique]
            self._add(time_ms, change.kind, change.severity, message[0].upper() + message[1:], topics)
        return bool(pending)

    def _compare_processes(self, state: ClusterState) -> Iterable[_Change]:
        processes = {
            f"Broker {broker_id}": (broker.incarnation, broker_id in state.fenced_brokers)
            for broker_id, broker in state.brokers.items()
        } | {
            f"Replica actor {slot} of broker {broker_id}": (actor.incarnation, (broker_id, slot) in state.fenced_actors)
            for (broker_id, slot), actor in state.replica_actors.items()
        }
        for name, (incarnation, fenced) in processes.items():
            old_incarnation, was_fenced = self._processes.get(name, ("", False))
            if old_incarnation != incarnation and (old_incarnation or name.startswith("Broker")):
                yield _Change("broker", "info", f"{name} {'restarted' if old_incarnation else 'joined the cluster'}.")
            elif was_fenced and not fenced:
                yield _Change("broker", "info", f"{name} is responding again.")
            if fenced and not (was_fenced and old_incarnation == incarnation):
                yield _Change("broker", "warning", f"{name} stopped responding and was fenced.")
        drains = {broker_id: state.drain_reason(broker_id) for broker_id in state.brokers}
        for broker_id, reason in drains.items():
            if reason != self._drains.get(broker_id):
                severity, message = _DRAINS[reason]
                yield _Change("broker", severity, message.format(broker_id))
        self._processes = processes
        self._drains = drains

    def _compare_topic(self, state: ClusterState, topic_id: bytes) -> Iterable[tuple[_Change, _Subject]]:
        name, old_partitions, old_version = self._topics.pop(topic_id, ("", [], 0))
        topic = state.topics_by_id.get(topic_id)
        if topic is None:
            if name:
                yield _Change("topic", "info", "Deleted {}."), (name, None)
            return
        self._topics[topic_id] = topic.name, list(topic.partitions), topic.schema.version
        if not name:
            yield _Change("topic", "info", "Created {}."), (topic.name, None)
        elif len(topic.partitions) > len(old_partitions):
            yield _Change("topic", "info", "Added partitions to {}."), (name, None)
        if name and topic.schema.version > old_version:
            for change in _describe_schema_changes(topic.schema, old_version):
                yield change, (name, None)
        for old, new in zip(old_partitions, topic.partitions, strict=False):
            if old is not new:
                for change in _compare_partition(old, new):
                    yield change, (name, new.partition)

    # Changes between samples

    def on_sample(self, sample: Sample) -> None:
        """Compares the active coordinator and the groups with those of the previous sample."""
        active = [process.coordinator_id for process in sample.status.processes if process.quorum_role == "active"]
        coordinator = (active[0], sample.status.coordinator_epoch) if active else (-1, -1)
        if self._coordinator not in (None, coordinator):
            if active:
                self._add(sample.time_ms, "coordinator", "info", f"Coordinator {active[0]} is the active coordinator.")
            else:
                self._add(sample.time_ms, "coordinator", "error", "No active coordinator responded.")
        self._coordinator = coordinator

        groups = {group_id: group.description for group_id, group in sample.groups.items()}
        previous = groups if self._groups is None else self._groups
        messages = {key: text for key, new in groups.items() if (text := _describe_rebalance(previous.get(key), new))}
        if len(messages) > MAX_REBALANCES_PER_SAMPLE:
            names = list(messages)
            self._add(sample.time_ms, "rebalance", "info", f"Groups {_enumerate(names)} rebalanced.", groups=names)
        else:
            for group_id, message in messages.items():
                self._add(sample.time_ms, "rebalance", "info", message, groups=[group_id])
        if sample.groups_complete:
            self._groups = groups
        elif self._groups is not None:
            self._groups |= groups


def _describe_schema_changes(definition: SchemaDefinition, old_version: int) -> Iterable[_Change]:
    for version in describe_versions(definition)[old_version:]:
        sentences = [_shorten(change, 2 * MAX_NAME_CHARACTERS) for change in version.changes[:MAX_NAMES]]
        if len(version.changes) > MAX_NAMES:
            sentences.append(f"It has {len(version.changes):,} changes in total.")
        details = " ".join(sentences).replace("{", "{{").replace("}", "}}")
        yield _Change("schema", "info", f"{{}} has schema version {version.version}. {details}")


def _compare_partition(old: PartitionRecord, new: PartitionRecord) -> Iterable[_Change]:
    if new.unclean_epoch > old.unclean_epoch:
        message = f"Broker {new.leader} became the leader of {{}} in an unclean election. Records may have been lost."
        yield _Change("election", "error", message)
    elif new.leader == NO_LEADER != old.leader:
        yield _Change("election", "error", f"No replica could take over {{}} from broker {old.leader}.")
    elif old.leader == NO_LEADER != new.leader:
        yield _Change("election", "info", f"Broker {new.leader} became the leader of {{}}.")
    elif new.leader != old.leader:
        severity = "info" if old.leader in new.isr or old.leader not in new.replicas else "warning"
        yield _Change(
            "election", severity, f"Broker {new.leader} took over from broker {old.leader} as the leader of {{}}."
        )
    for broker_id in sorted(set(old.isr) - set(new.isr)):
        if broker_id in new.replicas:
            yield _Change("isr", "warning", f"Broker {broker_id} left the in-sync replicas of {{}}.")
        else:
            yield _Change("isr", "info", f"A reassignment removed broker {broker_id} from {{}}.")
    for broker_id in sorted(set(new.isr) - set(old.isr)):
        yield _Change("isr", "info", f"Broker {broker_id} joined the in-sync replicas of {{}}.")
    for broker_id in sorted(set(new.suspect) - set(old.suspect)):
        yield _Change("isr", "error", f"Broker {broker_id} found corrupt or missing data in {{}}.")


def _describe_rebalance(old: GroupDescription | None, new: GroupDescription) -> str:
    """Describes how the members of a group or their target assignments have changed, or returns ""."""
    before = {member.member_id: member for member in old.members} if old else {}
    after = {member.member_id: member for member in new.members}
    causes = []
    if joined := [_member_name(member) for key, member in after.items() if key not in before]:
        causes.append(f"{_enumerate(joined, MAX_MEMBER_CHARACTERS)} joined")
    if left := [_member_name(member) for key, member in before.items() if key not in after]:
        causes.append(f"{_enumerate(left, MAX_MEMBER_CHARACTERS)} left")
    name = _enumerate([new.group])
    if causes:
        count = f"{len(after) or 'no'} member{'' if len(after) == 1 else 's'}"
        return f"Group {name} rebalanced after {' and '.join(causes)}. It has {count}."
    # A rebalance that was in progress in the previous sample has already been reported.
    if old is not None and old.state == "Stable" and any(before[key].target != after[key].target for key in after):
        return f"Group {name} rebalanced its partitions."
    return ""


def _member_name(member: GroupMember) -> str:
    """Returns a name such as "billing on web-1 (process 4711, member 3f2a9c1d)". Most members share their client id."""
    pid = process_of_member(member.member_id)
    # The id of a classic member starts with its client id.
    details = f"member {member.member_id[-8:]}" if pid is None else f"process {pid}, member {member.member_id[:8]}"
    name = _shorten(member.instance_id or member.client_id or "a client", MAX_NAME_CHARACTERS)
    return f"{name} on {_shorten(member.host, MAX_NAME_CHARACTERS)} ({details})"


def _shorten(text: str, characters: int) -> str:
    return text if len(text) <= characters else f"{text[:characters]}…"


def _enumerate(names: list[str], characters: int = MAX_NAME_CHARACTERS) -> str:
    """Formats names as in "a, b and c" or "a, b, c and 7 more"."""
    shown = [_shorten(name, characters) for name in names[:MAX_NAMES]]
    if len(names) > MAX_NAMES:
        shown.append(f"{len(names) - MAX_NAMES:,} more")
    return " and ".join([", ".join(shown[:-1]), shown[-1]] if len(shown) > 1 else shown)
