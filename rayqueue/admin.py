"""The `AdminClient` class."""

from __future__ import annotations

import contextlib
import difflib
import logging
import weakref
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NoReturn

import pyarrow as pa

from rayqueue.client.admin.groups import AdminGroups
from rayqueue.client.admin.logs import ask_logs, delete_records, truncations
from rayqueue.client.admin.partitions import Election, first_error, partition_of, reassign_request, reassignments
from rayqueue.client.admin.topics import (
    config_changes,
    config_entries,
    describe,
    describe_cluster,
    difference,
    split_specs,
    topic_spec,
)
from rayqueue.client.arguments import PartitionLike, PartitionMap, as_int64, topic_names
from rayqueue.client.cluster_client import ClusterClient
from rayqueue.client.descriptions import (
    INTERNAL_PREFIX,
    BrokerDescription,
    ClusterDescription,
    ConfigEntry,
    NewTopic,
    PartitionDescription,
    PartitionReassignment,
    TopicDescription,
)
from rayqueue.client.leader_queries import Question, try_leaders
from rayqueue.config.clients import AdminConfig
from rayqueue.config.names import check_topic_name
from rayqueue.config.settings import merge
from rayqueue.errors import (
    ConfigError,
    InvalidPartitions,
    RayQueueError,
    TopicAlreadyExists,
    UnknownTopicOrPartition,
)
from rayqueue.protocol.api import Api
from rayqueue.protocol.controller import (
    ALTER_CONFIG,
    CREATE_PARTITIONS,
    CREATE_TOPICS,
    DELETE_TOPICS,
    ELECT_LEADERS,
    METADATA,
    REASSIGN_PARTITIONS,
    AlterConfigRequest,
    CreatePartitionsRequest,
    CreateTopicsRequest,
    DeleteTopicsRequest,
    MetadataRequest,
    MetadataResponse,
    TopicInfo,
    TopicsResponse,
)
from rayqueue.protocol.replica import LogDescription
from rayqueue.types import TopicPartition

__all__ = [
    "AdminClient",
    "BrokerDescription",
    "ClusterDescription",
    "ConfigEntry",
    "NewTopic",
    "PartitionDescription",
    "PartitionReassignment",
    "TopicDescription",
]

log = logging.getLogger(__name__)

# How long the coordinator may wait for the replica actors concerned, and we a little longer for its answer.
CHANGE_TIMEOUT_MS = 30_000
CHANGE_MARGIN_S = 5.0
DESCRIBE_TIMEOUT_S = 3.0  # also when a leader is away; what is missing is then said
# How long a broker may take to see a change in its own copy of the metadata before we stop waiting for it.
SETTLE_TIMEOUT_S = 2.0


class AdminClient(AdminGroups):
    """Manages topics, partitions, consumer groups and leaders.

    All methods block until the change has taken effect. The client is thread-safe. Use it in a `with` block or call
    `close`.

    Args:
        config: A dict of settings by their dotted names, or just the bootstrap servers as a string or a list.
        **settings: The same settings as keyword arguments, such as `bootstrap_servers`, `cluster` and `token`.

    Raises:
        ConfigError: A setting is unknown or invalid.
    """

    def __init__(self, config: Mapping[str, Any] | str | Sequence[str] | None = None, /, **settings: Any) -> None:
        given = {"bootstrap.servers": config} if isinstance(config, (str, list, tuple)) else config
        self._config = AdminConfig.parse(merge(given, settings))  # type: ignore[arg-type]  # merge checks it
        self._client = ClusterClient(self._config)
        self._index = -1  # newest metadata index one of our changes has reached; later reads wait for it
        self._closing = weakref.finalize(self, self._client.close)

    def __repr__(self) -> str:
        return f"AdminClient({self._config.bootstrap_servers!r})"

    def __enter__(self) -> AdminClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __reduce__(self) -> NoReturn:
        raise TypeError("An AdminClient cannot be pickled. Create it in the process that uses it.")

    def close(self) -> None:
        """Closes the connections. Further calls have no effect."""
        self._closing()

    # --- topics ----------------------------------------------------------------------------------------------------

    def create_topic(
        self,
        name: str,
        partitions: int = 1,
        replication_factor: int | None = None,
        config: Mapping[str, Any] | None = None,
        schema: pa.Schema | None = None,
        key_column: str | None = None,
        exist_ok: bool = False,
    ) -> None:
        """Creates a topic and waits until every partition has a leader.

        Args:
            name: 1 to 249 characters from `a-z`, `A-Z`, `0-9`, `.`, `_` and `-`.
            partitions: The number of partitions.
            replication_factor: The number of replicas of each partition. The default is the cluster's
                `default.replication.factor`.
            config: Topic settings, such as `{"retention.ms": "7d"}`.
            schema: The columns of a typed topic, as a `pyarrow.Schema` or the schema of a Ray dataset. Dictionary
                columns are stored as their value type, and tensors as lists. Without a schema, the topic is untyped and
                stores keys, values and headers as bytes.
            key_column: The column of `schema` that serves as the record key.
            exist_ok: Whether to succeed if an identical topic already exists.

        Raises:
            TopicAlreadyExists: The topic exists. With `exist_ok`, it exists with a different definition.
            InvalidTopic: The name is invalid.
            InvalidPartitions: The number of partitions is out of range.
            InvalidReplicationFactor: The replication factor is below 1 or above the number of brokers.
            SchemaMismatch: The schema has an unsupported type or a reserved column name.
            ConfigError: A setting is unknown or invalid.
            RequestTimeout: A leader was not ready within 30 seconds. The topic may have been created.
        """
        topic = NewTopic(name, partitions, replication_factor, config, schema, key_column)
        try:
            self.create_topics([topic])
        except TopicAlreadyExists:
            if not exist_ok:
                raise
            differs = difference(self._client.topic(name, refresh=True), topic)
            if differs:
                raise TopicAlreadyExists(
                    f"Topic {name!r} already exists with a different definition: {differs}."
                ) from None

    def create_topics(self, topics: Sequence[NewTopic]) -> None:
        """Creates several topics. The operation is not atomic.

        Raises:
            RayQueueError: A topic could not be created, for one of the reasons listed under `create_topic`. The message
                lists the topics that were created.
        """
        if isinstance(topics, NewTopic) or not isinstance(topics, Iterable):
            raise ConfigError(f"create_topics takes a list of NewTopic objects, not {topics!r}.")
        specs = [topic_spec(topic) for topic in topics]
        doubled = sorted({spec.name for spec in specs if [other.name for other in specs].count(spec.name) > 1})
        if doubled:
            raise TopicAlreadyExists(f"Topic {doubled[0]!r} is listed twice. Remove one of the entries.")
        self._change(CREATE_TOPICS, *(CreateTopicsRequest(group, CHANGE_TIMEOUT_MS) for group in split_specs(specs)))

    def delete_topic(self, name: str) -> None:
        """Permanently deletes a topic and its records.

        Raises:
            UnknownTopicOrPartition: The topic does not exist.
            RequestTimeout: The topic was deleted, but a running broker has not removed its replicas in time.
        """
        names = [topic.name for topic in self._metadata().topics]
        if name not in names:
            near = difflib.get_close_matches(str(name), names, n=1)
            hint = f"Did you mean {near[0]!r}?" if near else "Run `rayqueue topic list` to see all topics."
            raise UnknownTopicOrPartition(f"Cannot delete topic {name!r} because it does not exist. {hint}")
        with contextlib.suppress(UnknownTopicOrPartition):  # a first try has deleted it, and its answer was lost
            self._change(DELETE_TOPICS, DeleteTopicsRequest([name], CHANGE_TIMEOUT_MS))

    def create_partitions(self, name: str, partitions: int) -> None:
        """Increases the number of partitions of a topic (KIP-195).

        Existing records stay in their partitions. New records with the same key may go to a different partition.

        Args:
            name: The name of the topic.
            partitions: The new total number of partitions.

        Raises:
            UnknownTopicOrPartition: The topic does not exist.
            InvalidPartitions: The new total is not greater than the current number.
        """
        present = len(self._topic(name).partitions)
        total = as_int64(partitions)
        if total is None or total <= present:
            raise InvalidPartitions(
                f"Topic {name!r} has {present} partitions. The new total must be greater than that, not {partitions!r}."
            )
        self._change(CREATE_PARTITIONS, CreatePartitionsRequest(name, total, CHANGE_TIMEOUT_MS))

    def list_topics(self, internal: bool = False) -> list[str]:
        """Returns the sorted names of all topics. `internal=True` includes topics such as `__consumer_offsets`."""
        names = (topic.name for topic in self._metadata().topics)
        return sorted(name for name in names if internal or not name.startswith(INTERNAL_PREFIX))

    def describe_topic(self, name: str) -> TopicDescription:
        """Returns a topic's schema, settings and partitions, with their leaders, replicas, offsets and sizes.

        If a leader does not respond within 3 seconds, its partitions have `None` as offsets and the reason in `error`.

        Raises:
            UnknownTopicOrPartition: The topic does not exist.
        """
        return self.describe_topics([name])[0]

    def describe_topics(self, names: Iterable[str] | None = None, internal: bool = False) -> list[TopicDescription]:
        """Describes several topics, like `describe_topic`.

        Args:
            names: The topics, in the order of the result. The default is all topics, sorted by name.
            internal: Whether the default includes internal topics.

        Raises:
            UnknownTopicOrPartition: One of the topics does not exist.
        """
        wanted = None if names is None else topic_names(names)
        topics = {topic.name: topic for topic in self._metadata().topics}
        wanted = self.list_topics(internal) if wanted is None else wanted
        found = [topics[name] if name in topics else self._topic(name) for name in wanted]
        logs, problems = self._logs(found)
        return [describe(topic, logs[topic.name], problems[topic.name]) for topic in found]

    def _logs(self, topics: list[TopicInfo]) -> tuple[dict[str, dict[int, LogDescription]], dict[str, dict[int, str]]]:
        """What the leaders say of their logs, and why some do not; by topic and partition."""
        questions = [Question(topic.name, part.partition) for topic in topics for part in topic.partitions]
        timeout_s = min(DESCRIBE_TIMEOUT_S, self._client.request_timeout_s)
        answers = try_leaders(self._client, questions, ask_logs, timeout_s)
        logs: dict[str, dict[int, LogDescription]] = {topic.name: {} for topic in topics}
        problems: dict[str, dict[int, str]] = {topic.name: {} for topic in topics}
        for question, answer in zip(questions, answers, strict=True):
            if isinstance(answer, RayQueueError):
                problems[question.topic][question.partition] = str(answer)
            elif answer.description is not None:
                logs[question.topic][question.partition] = answer.description
        return logs, problems

    # --- settings --------------------------------------------------------------------------------------------------

    def describe_topic_config(self, name: str) -> dict[str, ConfigEntry]:
        """Returns every setting of a topic by its dotted name, with its effective value and the source of that value.

        Raises:
            UnknownTopicOrPartition: The topic does not exist.
        """
        return config_entries(self._topic(name))

    def alter_topic_config(self, name: str, config: Mapping[str, Any]) -> None:
        """Changes settings of a topic and waits until all online replicas have applied them (KIP-339).

        Args:
            name: The name of the topic.
            config: The settings to change. A value of `None` restores the default. Other settings are unchanged.

        Raises:
            UnknownTopicOrPartition: The topic does not exist.
            ConfigError: A setting is unknown, is invalid, or contradicts another setting.
            RequestTimeout: A replica did not apply the change within 30 seconds. The change is not rolled back.
        """
        changes = config_changes(config, self._topic(name))
        self._change(ALTER_CONFIG, AlterConfigRequest(name, changes, CHANGE_TIMEOUT_MS))

    # --- records ---------------------------------------------------------------------------------------------------

    def delete_records(self, offsets: PartitionMap[int] | Iterable[PartitionLike]) -> dict[TopicPartition, int]:
        """Deletes all records before the given offset in each partition (KIP-107).

        Args:
            offsets: A dict from partition to offset, or a list of `TopicPartition` objects with offsets. `OFFSET_END`
                deletes all records.

        Returns:
            The new log start offset of each partition.

        Raises:
            UnknownTopicOrPartition: A topic or partition does not exist.
            OffsetOutOfRange: An offset is beyond the end of its partition. The other partitions may have been changed.
        """
        wanted = truncations(offsets)
        for tp in wanted:
            partition_of(self._topic(tp.topic), tp.partition)
        return delete_records(self._client, wanted)

    # --- the cluster -----------------------------------------------------------------------------------------------

    def describe_cluster(self) -> ClusterDescription:
        """Returns the brokers, the active coordinator, and the partitions that are offline or under-replicated."""
        return describe_cluster(self._metadata())

    def elect_leaders(self, partitions: Iterable[PartitionLike] | None = None, unclean: bool = False) -> int:
        """Makes the preferred replica of each partition its leader, if that replica is in sync (KIP-460).

        The preferred replica is the first one in the partition's replica list. Use this method to spread the leaders
        evenly after brokers have restarted.

        Args:
            partitions: The partitions. The default is all partitions.
            unclean: Whether to elect an out-of-sync replica for partitions that have no leader. Acknowledged records
                that this replica lacks are permanently lost. You must name the partitions.

        Returns:
            The number of partitions whose leader changed.

        Raises:
            UnknownTopicOrPartition: A topic or partition does not exist.
            NotEnoughReplicas: A named partition has no suitable replica. The leaders of other partitions may have
                changed.
        """
        election = Election.of(partitions, unclean, self._topic)
        response = self._ask(ELECT_LEADERS, election.request)
        election.check(response)
        return int(response.moved)

    def reassign_partitions(self, assignment: PartitionMap[Sequence[int] | None], throttle: int | None = None) -> None:
        """Starts moving partitions to other brokers, and returns without waiting for the move (KIP-455).

        The new replicas copy the log from the leader. When they are in sync, the removed replicas delete their data. A
        new reassignment of a partition replaces one that is in progress. Use `list_partition_reassignments` to follow
        the progress.

        Args:
            assignment: A dict from partition to broker ids, with the preferred leader first. A list of a different
                length changes the replication factor. `None` cancels the partition's reassignment.
            throttle: The maximum rate at which each leader process sends data to new replicas, in bytes per second. It
                applies to all reassignments in progress. `None` removes the limit, unless the call only cancels
                reassignments.

        Raises:
            UnknownTopicOrPartition: A topic or partition does not exist.
            InvalidReplicaAssignment: A broker is listed twice, does not exist, or is offline.
            NoReassignmentInProgress: There is no reassignment to cancel.
            ConfigError: There would be fewer replicas than the topic's `min.insync.replicas`.
            NotEnoughReplicas: None of the remaining replicas is in sync. Other partitions may have been reassigned.
        """
        request = reassign_request(assignment, throttle, self._topic)
        response = self._ask(REASSIGN_PARTITIONS, request)
        failed = [result for result in response.results if result.error]
        if failed:
            raise first_error(failed, [r.name for r in response.results if not r.error], "reassigned")

    def list_partition_reassignments(self) -> dict[TopicPartition, PartitionReassignment]:
        """Returns the reassignments that are in progress."""
        return reassignments(self._metadata())

    # --- how it asks -----------------------------------------------------------------------------------------------

    def _metadata(self) -> MetadataResponse:
        return self._client.refresh(None, self._index)

    def _topic(self, name: str) -> TopicInfo:
        """The topic, asked anew, so that what we changed is seen."""
        check_topic_name(name)
        self._client.refresh([name], self._index)
        return self._client.topic(name)

    def _change(self, api: Api[Any, TopicsResponse], *requests: Any) -> None:
        """Asks the coordinator for a change of topics, and waits until the brokers know of it.

        Raises:
            RayQueueError: the first topic's error.
        """
        results = [result for request in requests for result in self._ask(api, request).results]
        failed = [result for result in results if result.error]
        if failed:
            raise first_error(failed, [r.name for r in results if not r.error], "created")

    def _ask(self, api: Api[Any, Any], request: Any) -> Any:
        """Asks the coordinator, and waits until the brokers know of what it did."""
        timeout_s = CHANGE_TIMEOUT_MS / 1000 + CHANGE_MARGIN_S
        response = self._client.call_coordinator(api, request, timeout_s=timeout_s)
        self._index = max(self._index, response.index)
        self._settle()
        return response

    def _settle(self) -> None:
        """Waits until every living broker's metadata has our change, so that no client asks one that lags behind."""
        for broker in self._client.refresh([], self._index).brokers:
            if not broker.alive:
                continue
            try:
                channel = self._client.channel(broker.host, broker.port)
                channel.call(METADATA, MetadataRequest([], self._index), SETTLE_TIMEOUT_S)
            except RayQueueError as error:
                # It is dying or stopped; it learns of the change when it is back, as after any outage.
                log.info("broker %d has not confirmed metadata index %d: %s", broker.broker_id, self._index, error)
