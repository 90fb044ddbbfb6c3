"""Commands about topics: creating, deleting and enlarging them, and their settings.

An error of one topic is an outcome of that topic alone."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

import msgspec

from rayqueue.config.broker import DEFAULT_REPLICAS_MAX
from rayqueue.config.names import GROUPS_TOPIC
from rayqueue.config.topic import topic_setting_name
from rayqueue.coordination.commands.result import Actors, Result, Surroundings
from rayqueue.coordination.placement import Placement
from rayqueue.coordination.records import ConfigRecord, PartitionRecord, Record, RemoveTopicRecord, TopicRecord
from rayqueue.coordination.state import ClusterState, Topic
from rayqueue.coordination.topic_rules import (
    check_compaction,
    check_key_columns,
    check_min_insync,
    check_name,
    check_not_internal,
    check_partitions,
    checked_overrides,
)
from rayqueue.errors import (
    ConfigError,
    InvalidPartitions,
    InvalidTopic,
    RayQueueError,
    RequestTimeout,
    TopicAlreadyExists,
    UnknownTopicOrPartition,
)
from rayqueue.protocol.controller import (
    AlterConfigRequest,
    CreateGroupsTopic,
    CreatePartitionsRequest,
    CreateTopicsRequest,
    DeleteTopicsRequest,
    NamedError,
    TopicSpec,
    TopicsResponse,
)

FIRST_LEADER_EPOCH = 0
TOPIC_ID_BYTES = 16
# The topic of groups is always read as a whole, however old. So it is compacted, and its segments are small, because
# the segment that is being written to is not compacted. The cluster's topic defaults are meant for the users' topics.
GROUPS_TOPIC_SETTINGS = {
    "cleanup.policy": "compact",
    "segment.bytes": str(16 << 20),
    "retention.ms": "-1",
    "retention.bytes": "-1",
    "retention.records": "-1",
    "message.timestamp.type": "CreateTime",
    "unclean.leader.election.enable": "false",
}
# The largest says what a member has: some ten bytes a partition.
GROUPS_RECORD_BYTES_MAX = 8 * 1024 * 1024

# By the name of a topic, the replica actors that its outcome waits for.
Waits = Mapping[str, Callable[[], Actors]]


def outcome(name: str, error: RayQueueError | None = None) -> NamedError:
    """How it went for one topic."""
    return NamedError(name) if error is None else NamedError(name, type(error).__name__, str(error))


def _once_served(records: list[Record], results: list[NamedError], waits: Waits, timeout_ms: int) -> Result:
    """A response that waits for the leaders of topics, also for those whose process is away."""

    def waits_for() -> Actors:
        return frozenset(actor for of_topic in waits.values() for actor in of_topic())

    on_timeout = partial(_timed_out, "created, but not yet served", waits)
    return Result(records, TopicsResponse(-1, results), waits_for, True, timeout_ms, on_timeout)


def _timed_out(what: str, waits: Waits, response: TopicsResponse, missing: Actors) -> TopicsResponse:
    """The response, with RequestTimeout for each topic that has no error yet and waits for one of the missing."""
    late = {}
    for name, of_topic in waits.items():
        if where := ", ".join(f"broker {broker_id} slot {slot}" for broker_id, slot in sorted(of_topic() & missing)):
            error = RequestTimeout(f"{what}: no answer from {where}; `rayqueue status` shows what is down")
            late[name] = outcome(name, error)
    return TopicsResponse(response.index, [one if one.error else late.get(one.name, one) for one in response.results])


def create_topics(state: ClusterState, request: CreateTopicsRequest, around: Surroundings) -> Result:
    """Creates topics, each on its own. The response waits until the leaders of all partitions serve, also those of a
    topic that exists already: it may be only a moment old. Lost leaders count only for the request's own topics."""
    creation = _Creation(state, around)
    results = []
    for spec in request.topics:
        try:
            creation.add(spec)
            results.append(outcome(spec.name))
        except RayQueueError as error:
            results.append(outcome(spec.name, error))
    return _once_served(creation.records, results, creation.waits, request.timeout_ms)


def create_groups_topic(state: ClusterState, request: CreateGroupsTopic, around: Surroundings) -> Result:
    """Creates the topic of groups, unless it is there; the response waits until the leaders of all partitions serve."""
    topic = state.topics.get(GROUPS_TOPIC)
    if topic is not None:
        return _unchanged(state, topic, request.timeout_ms)
    config = around.config
    factor = config.offsets_topic_replication_factor or -1
    largest = min(GROUPS_RECORD_BYTES_MAX, config.socket_request_max_bytes)
    settings = {**GROUPS_TOPIC_SETTINGS, "max.message.bytes": str(largest)}
    spec = TopicSpec(GROUPS_TOPIC, config.offsets_topic_num_partitions, factor, settings, b"", "")
    creation = _Creation(state, around)
    try:
        creation.make(spec)
    except RayQueueError as error:
        return Result([], TopicsResponse(-1, [outcome(GROUPS_TOPIC, error)]))
    return _once_served(creation.records, [outcome(GROUPS_TOPIC)], creation.waits, request.timeout_ms)


def _unchanged(state: ClusterState, topic: Topic, timeout_ms: int) -> Result:
    """The topic is as it was asked for already: a success, once its leaders that are not lost serve."""
    waits = {topic.name: partial(_leaders, state, topic.topic_id, lost_too=False)}
    return _once_served([], [outcome(topic.name)], waits, timeout_ms)


class _Creation:
    """The topics of one request: later ones see the names, partitions and load of earlier ones."""

    def __init__(self, state: ClusterState, around: Surroundings) -> None:
        self._state = state
        self._around = around
        self._placement = Placement(state)
        self._names = set(state.topics)
        self._ids = set(state.topics_by_id)
        self._partitions = state.partition_count
        self.records: list[Record] = []
        self.waits: dict[str, Callable[[], Actors]] = {}

    def add(self, spec: TopicSpec) -> None:
        check_name(spec.name)
        if spec.topic_id in self._state.deleted:
            return  # an earlier try has made it, and it was deleted since: its id must not come back
        topic = self._state.topics.get(spec.name)
        if topic is not None:
            own = topic.topic_id == spec.topic_id
            self.waits[spec.name] = partial(_leaders, self._state, topic.topic_id, lost_too=own)
            if own:
                return  # an earlier try has made it, and the answer was lost
        self.make(spec)

    def make(self, spec: TopicSpec) -> None:
        """`add`, whatever the name."""
        if spec.name in self._names:
            raise TopicAlreadyExists(
                f"Topic {spec.name!r} already exists. Pass exist_ok=True (--exist-ok) to accept an existing topic."
            )
        if len(spec.topic_id) not in (0, TOPIC_ID_BYTES) or spec.topic_id in self._ids:
            raise InvalidTopic(f"the id of topic {spec.name!r} is taken or malformed: draw {TOPIC_ID_BYTES} new bytes")
        config = self._around.config
        partitions = config.num_partitions if spec.partitions == -1 else spec.partitions
        check_partitions(partitions, self._partitions, config.max_partitions)
        factor = self._default_factor() if spec.replication_factor == -1 else spec.replication_factor
        self._placement.check(factor)
        overrides = checked_overrides(spec.configs, config.socket_request_max_bytes)
        name = "min.insync.replicas"
        check_min_insync(overrides.get(name, config.topic_defaults.get(name)), factor, f"topic {spec.name!r}")
        schema = self._around.schemas.log_schema(spec.schema)
        typed = bool(spec.schema)
        columns = self._around.schemas.columns(schema)
        check_key_columns(columns, typed, spec.key_column, overrides.get("partition.by", ""))
        policy = overrides.get("cleanup.policy", config.topic_defaults.get("cleanup.policy"))
        check_compaction(policy, typed, spec.key_column)

        topic_id = spec.topic_id or self._around.new_topic_id()
        self.records.append(TopicRecord(spec.name, topic_id, schema, typed, spec.key_column))
        self.records += [ConfigRecord(topic_id, name, value) for name, value in sorted(overrides.items())]
        self.records += new_partitions(self._placement, topic_id, range(partitions), factor)
        self.waits[spec.name] = partial(_leaders, self._state, topic_id)
        self._ids.add(topic_id)
        self._names.add(spec.name)
        self._partitions += partitions

    def _default_factor(self) -> int:
        """Counts every broker that ever registered: a topic made while one is away must not live on fewer for ever."""
        given = self._around.config.default_replication_factor
        return given or max(1, min(DEFAULT_REPLICAS_MAX, len(self._state.brokers)))


def new_partitions(placement: Placement, topic_id: bytes, numbers: range, factor: int) -> list[PartitionRecord]:
    """Records of new partitions.

    A replica whose process counts as lost is left out of the ISR, for its loss would not be noticed again; it follows
    when it is back."""
    records = []
    for number in numbers:
        replicas, slots = placement.place(factor)
        places = dict(zip(replicas, slots, strict=True))
        isr = [one for one in replicas if placement.is_there(one, places[one])] or list(replicas)
        records.append(PartitionRecord(topic_id, number, replicas, slots, isr, [], isr[0], FIRST_LEADER_EPOCH, 0))
    return records


def create_partitions(state: ClusterState, request: CreatePartitionsRequest, around: Surroundings) -> Result:
    """Adds partitions to a topic, up to a new total. The total that it has is no error: a request may come twice."""
    try:
        topic = _topic(state, request.name)
        check_not_internal(topic.name, "given more partitions: each group has its own among those that there are")
        present = len(topic.partitions)
        if request.partitions == present:
            return _unchanged(state, topic, request.timeout_ms)
        if request.partitions < present:
            raise InvalidPartitions(
                f"Topic {topic.name!r} has {present} partitions. The new total must be greater than that, not "
                f"{request.partitions}."
            )
        check_partitions(request.partitions - present, state.partition_count, around.config.max_partitions)
        numbers = range(present, request.partitions)
        records = new_partitions(Placement(state), topic.topic_id, numbers, topic.replication_factor)
    except RayQueueError as error:
        return Result([], TopicsResponse(-1, [outcome(request.name, error)]))
    waits = {topic.name: partial(_leaders, state, topic.topic_id, first=present)}
    return _once_served(list(records), [outcome(topic.name)], waits, request.timeout_ms)


def delete_topics(state: ClusterState, request: DeleteTopicsRequest, _: Surroundings) -> Result:
    """Deletes topics; the response waits until the replica actors that are there have let go of them."""
    records: list[Record] = []
    results = []
    actors: set[tuple[int, int]] = set()
    gone: set[str] = set()
    for name in request.names:
        try:
            topic = _topic(state, name)
            check_not_internal(name, "deleted: it holds the offsets of all consumer groups")
            if name in gone:
                raise UnknownTopicOrPartition(f"Topic {name!r} is listed twice.")
        except RayQueueError as error:
            results.append(outcome(name, error))
            continue
        gone.add(name)
        actors |= hosts(state, topic)
        records.append(RemoveTopicRecord(topic.topic_id))
        results.append(outcome(name))
    return Result(records, TopicsResponse(-1, results), lambda: frozenset(actors), False, request.timeout_ms)


def alter_config(state: ClusterState, request: AlterConfigRequest, around: Surroundings) -> Result:
    """Sets and removes overrides of a topic, all or none of them."""
    try:
        topic = _topic(state, request.name)
        named = {topic_setting_name(key): value for key, value in request.configs.items()}
        if len(named) < len(request.configs):
            raise ConfigError("A setting is given twice, with different spellings. Remove one of them.")
        after = {name: value for name, value in topic.overrides.items() if name not in named}
        after |= {name: value for name, value in named.items() if value is not None}
        checked = checked_overrides(after, around.config.socket_request_max_bytes)
        if "min.insync.replicas" in named:
            after_all = {**around.config.topic_defaults, **checked}
            replicas = topic.smallest_factor
            check_min_insync(after_all.get("min.insync.replicas"), replicas, f"topic {topic.name!r}")
        columns = around.schemas.columns(topic.schema)
        check_key_columns(columns, topic.typed, topic.key_column, checked.get("partition.by", ""))
        policy = checked.get("cleanup.policy", around.config.topic_defaults.get("cleanup.policy"))
        check_compaction(policy, topic.typed, topic.key_column)
    except RayQueueError as error:
        return Result([], TopicsResponse(-1, [outcome(request.name, error)]))
    records: list[Record] = []
    for name in sorted(named):
        if checked.get(name) != topic.overrides.get(name):
            records.append(ConfigRecord(topic.topic_id, name, checked.get(name)))
    if any(isinstance(record, ConfigRecord) and record.name == "min.insync.replicas" for record in records):
        # The ELR lists replicas that left while the high watermark could not move. Under another minimum it may move.
        records += [
            msgspec.structs.replace(p, elr=[], partition_epoch=p.partition_epoch + 1) for p in topic.partitions if p.elr
        ]
    response = TopicsResponse(-1, [outcome(request.name)])
    actors = hosts(state, topic)
    on_timeout = partial(_timed_out, "changed, but not yet in effect everywhere", {topic.name: lambda: actors})
    return Result(records, response, lambda: actors, False, request.timeout_ms, on_timeout)


def hosts(state: ClusterState, topic: Topic) -> Actors:
    """The replica actors that host replicas of the topic."""
    found = set()
    for partition in topic.partitions:
        for broker_id in partition.replicas:
            slot = state.slot_of(partition, broker_id)
            assert slot is not None
            found.add((broker_id, slot))
    return frozenset(found)


def _leaders(state: ClusterState, topic_id: bytes, first: int = 0, lost_too: bool = True) -> Actors:
    """The replica actors that lead the topic's partitions from `first` on now, also those that have yet to register.
    Nobody, if the topic has been deleted."""
    topic = state.topics_by_id.get(topic_id)
    partitions = [] if topic is None else topic.partitions[first:]
    found = ((partition.leader, state.slot_of(partition, partition.leader)) for partition in partitions)
    actors = frozenset((broker_id, slot) for broker_id, slot in found if slot is not None)
    return actors if lost_too else actors.difference(state.lost)


def _topic(state: ClusterState, name: str) -> Topic:
    topic = state.topics.get(name)
    if topic is None:
        raise UnknownTopicOrPartition(f"Topic {name!r} does not exist. Run `rayqueue topic list` to see all topics.")
    return topic
