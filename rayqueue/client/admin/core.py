"""The lookups and requests that the operations of the admin client share.

An operation is a coroutine function in the module of its subject, and takes an `AdminCore` as its first argument. It
does no I/O itself, so both admin clients can run it. The public operations are documented on `rayqueue.AdminClient`.

Every operation ends in bounded time. A lookup is limited by `request.timeout.ms`, and a change of the metadata by
`CHANGE_TIMEOUT_MS`, unless it waits for an object store. An operation can be cancelled at any `await`, because the
client keeps no state for it. A change that has already been sent may still take effect.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from rayqueue.client.arguments import check_text, topic_names
from rayqueue.client.network.coordinators import coordinator_endpoint
from rayqueue.client.network.metadata import ClusterMetadata, unknown_partition
from rayqueue.client.network.scheduler import Operation
from rayqueue.common.config.clients import AdminConfig
from rayqueue.common.config.environment import with_environment
from rayqueue.common.config.names import check_topic_name, is_topic_name
from rayqueue.common.config.settings import merge
from rayqueue.common.format.tiered.retries import OUTAGE_TIMEOUT_S, is_unavailable
from rayqueue.common.protocol.api import MAX_LONG_LIST, Api
from rayqueue.common.protocol.controller import (
    METADATA,
    BrokerInfo,
    ChangeResponse,
    Endpoint,
    MetadataRequest,
    MetadataResponse,
    NamedError,
    TopicFilter,
    TopicInfo,
)
from rayqueue.common.protocol.groups import (
    DESCRIBE_GROUP,
    FIND_GROUP_COORDINATOR,
    DescribeGroupRequest,
    DescribeGroupResponse,
    FindGroupCoordinatorRequest,
)
from rayqueue.errors import (
    ConfigError,
    NotGroupCoordinator,
    RayQueueError,
    RemoteStorageError,
    UnsupportedVersion,
    from_code,
)

log = logging.getLogger("rayqueue.client")

PartitionKey = tuple[str, int]

# The time that the coordinator may wait for the affected replicas to apply a change.
CHANGE_TIMEOUT_MS = 30_000
# The additional time that the client waits for the coordinator's response.
CHANGE_MARGIN_S = 5.0
# The time that a broker has to replay a change before the client stops waiting for it.
PROPAGATION_TIMEOUT_S = 2.0
# The number of queues, groups or transactions that are looked up at the same time.
CONCURRENT_LOOKUPS = 32


@contextmanager
def requiring_known_settings() -> Iterator[None]:
    """Raises `UnsupportedVersion` if the cluster does not know a setting that this client has validated."""
    try:
        yield
    except ConfigError as error:
        if not (unknown := re.match(r"Unknown (?:broker|topic|group) setting ('[^']+')", str(error))):
            raise
        raise UnsupportedVersion(
            f"The cluster's release does not have the setting {unknown[1]}. Upgrade the cluster, and run "
            "'rayqueue upgrade --finalize'."
        ) from None


class AdminCore:
    """Looks up topics and sends requests with one client's metadata cache and connections."""

    def __init__(self, metadata: ClusterMetadata) -> None:
        self.metadata = metadata
        self.network = metadata.network
        self.scheduler = metadata.scheduler
        self.bounded = metadata.with_default_timeout
        # The metadata index of this client's latest change. Lookups wait for it, so that the client reads its writes.
        self.change_index = -1

    # Lookups

    async def look_up_each[Item, T](self, look_up: Callable[[Item], Operation[T]], items: Sequence[Item]) -> list[T]:
        """Returns the result for each item, with a bounded number of lookups in progress."""
        results: list[T] = []
        for first in range(0, len(items), CONCURRENT_LOOKUPS):
            results += await self.scheduler.gather(map(look_up, items[first : first + CONCURRENT_LOOKUPS]))
        return results

    async def find_topic(self, name: str) -> TopicInfo | None:
        """Returns the current metadata of a topic, or None if it does not exist."""
        return next(iter((await self.refresh([name])).topics), None)

    async def refresh(self, topics: list[str] | None = None) -> MetadataResponse:
        return await self.bounded(self.metadata.refresh(topics, self.change_index))

    async def all_topics(self) -> dict[str, TopicInfo]:
        """Returns all topics by name."""
        return {topic.name: topic for topic in (await self.refresh()).topics}

    async def existing_topics(self, names: Iterable[str], topic_ids: Iterable[bytes] = ()) -> dict[str, TopicInfo]:
        """Returns the topics with some names or ids, by name. The result can have further topics.

        As in `all_topics`, a topic that does not exist or that the user may not describe is omitted. That does not
        count as a rejected request.
        """
        only = TopicFilter(list(filter(is_topic_name, names)), list(set(topic_ids)))
        is_too_long = max(len(only.names), len(only.topic_ids)) > MAX_LONG_LIST
        response = await self.bounded(
            self.metadata.refresh(None, self.change_index, only=None if is_too_long else only)
        )
        return {topic.name: topic for topic in response.topics}

    async def check_visible(self, name: str) -> None:
        """Raises `TopicAuthorizationFailed` if a topic is missing from a list because the user may not describe it."""
        if is_topic_name(name):
            await self.refresh([name])

    async def topics_by_id(self, topic_ids: Iterable[bytes]) -> dict[bytes, TopicInfo]:
        """Works like `existing_topics`, but returns the topics by id."""
        return {topic.topic_id: topic for topic in (await self.existing_topics((), topic_ids)).values()}

    async def topics(self, names: Iterable[str]) -> dict[str, TopicInfo]:
        """Returns the current metadata of topics by name, or raises `UnknownTopicOrPartition`."""
        names = list(dict.fromkeys(names))
        found = {topic.name: topic for topic in (await self.refresh(topic_names(names))).topics}
        # For a missing topic, `ClusterMetadata.topic` raises the error that suggests a similar name.
        return {name: found.get(name) or await self.bounded(self.metadata.topic(name, refresh=True)) for name in names}

    async def topic(self, name: str) -> TopicInfo:
        check_topic_name(name)
        return (await self.topics([name]))[name]

    async def topics_of(self, keys: Iterable[PartitionKey]) -> dict[str, TopicInfo]:
        """Works like `topics` for the topics of some partitions, and also checks that the partitions exist."""
        keys = list(keys)
        topics = await self.topics(name for name, _ in keys)
        for name, number in keys:
            if not 0 <= number < len(topics[name].partitions):
                raise unknown_partition(topics[name], number)
        return topics

    async def group(self, group_id: str) -> DescribeGroupResponse:
        """Returns what the group coordinator knows about a group, or raises `GroupNotFound`."""
        return await self.call_group(group_id, DESCRIBE_GROUP, DescribeGroupRequest(group_id))

    # Requests

    async def ask_broker[T](self, api: Api[Any, T], request: Any) -> T:
        """Sends a request that any broker can answer."""
        return await self.bounded(self.metadata.call_broker(api, request))

    async def ask_coordinator[T](self, api: Api[Any, T], request: Any) -> T:
        """Sends a request that changes nothing to the active coordinator."""
        with requiring_known_settings():
            return await self.bounded(self.metadata.call_coordinator(api, request, self.network.request_timeout))

    async def change[ChangeT: ChangeResponse](self, api: Api[Any, ChangeT], request: Any) -> ChangeT:
        """Sends a change to the active coordinator, and waits until the live brokers have replayed it."""
        # An unreachable cluster fails here after `request.timeout.ms`, instead of after the longer time for a change.
        await self.refresh([])
        timeout = CHANGE_TIMEOUT_MS / 1000 + CHANGE_MARGIN_S
        deadline_s = self.scheduler.now() + OUTAGE_TIMEOUT_S
        while True:
            try:
                call = self.metadata.call_coordinator(api, request, timeout)
                with requiring_known_settings():
                    response = await self.scheduler.with_timeout(call, timeout)
                break
            except RemoteStorageError as error:  # The coordinator checks an object store before it makes the change.
                if not is_unavailable(error) or self.scheduler.now() >= deadline_s:
                    raise
        await self.await_brokers(response.index)
        return response

    async def await_brokers(self, index: int) -> None:
        """Waits until the live brokers have replayed a change, because another client may ask any of them next."""
        self.change_index = max(self.change_index, index)
        brokers = (await self.refresh([])).brokers
        await self.scheduler.gather(self._await_replay(broker, index) for broker in brokers if broker.alive)

    async def _await_replay(self, broker: BrokerInfo, index: int) -> None:
        call = self.network.call(Endpoint(-1, broker.host, broker.port, ""), METADATA, MetadataRequest([], index))
        try:
            await self.scheduler.with_timeout(call, PROPAGATION_TIMEOUT_S)
        except RayQueueError as error:  # The broker has failed, and will replay the change when it returns.
            log.info("Broker %d did not confirm metadata index %d: %s", broker.broker_id, index, error)

    async def call_group[T](self, group: str, api: Api[Any, T], request: Any) -> T:
        if not check_text(group, "The group id"):
            raise ConfigError("The group id must be a non-empty string.")
        return await self.bounded(self.call_group_coordinator(FindGroupCoordinatorRequest(group), api, request))

    async def call_group_coordinator[T](self, find: FindGroupCoordinatorRequest, api: Api[Any, T], request: Any) -> T:
        """Sends a request to a group coordinator, and repeats it after a failover."""

        async def locate() -> Endpoint:
            return coordinator_endpoint(await self.metadata.call_broker(FIND_GROUP_COORDINATOR, find))

        return await self.metadata.call_with_failover(locate, NotGroupCoordinator, api, request)


@requiring_known_settings()
def check_results(results: list[NamedError], verb: str) -> None:
    """Raises the first error. If there are several results, the message lists the outcome of each."""
    failed = [result for result in results if result.error]
    if not failed:
        return
    if len(results) == 1:
        raise from_code(failed[0].error, failed[0].message)
    message = " ".join(f"Failed to {verb} {result.name!r}: {result.message}" for result in failed)
    if succeeded := [repr(result.name) for result in results if not result.error]:
        message += f" The request succeeded for {', '.join(succeeded)}."
    raise from_code(failed[0].error, message)


def admin_settings(config: Any, keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Combines the arguments of an admin client's constructor. `config` may also be just the bootstrap servers."""
    if isinstance(config, (str, list, tuple)):
        config = {"bootstrap.servers": config}
    return AdminConfig.normalize(with_environment(merge(config, keywords)))
