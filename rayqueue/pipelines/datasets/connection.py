"""Metadata and offset lookups for the data connectors and the command line, and the settings for their tasks."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from typing import Any

from rayqueue.client.network.blocking_driver import BlockingDriver
from rayqueue.client.network.metadata import ClusterMetadata, PartitionQuery
from rayqueue.client.network.scheduler import Operation
from rayqueue.common.config.clients import AdminConfig, adding_cluster_to_errors
from rayqueue.common.config.environment import with_environment
from rayqueue.common.network.addresses import format_addresses
from rayqueue.common.protocol.api import Api
from rayqueue.common.protocol.controller import Endpoint, TopicInfo
from rayqueue.common.protocol.replica import IntervalsResponse
from rayqueue.common.util.commands import advised
from rayqueue.consumer import Consumer
from rayqueue.errors import ConfigError

log = logging.getLogger("rayqueue.client")


# Settings that every kind of client accepts, by attribute name.
ConnectionSettings = dict[str, Any]
RequestBuilder = Callable[[list[PartitionQuery]], Any]


class MetadataClient:
    """Runs lookups on the network client and waits for them. Each one is limited by `request.timeout.ms`.

    Attributes:
        metadata: The metadata cache, whose operations can be passed to `run`.
    """

    def __init__(self, config: AdminConfig) -> None:
        self._driver = BlockingDriver(config, "rayqueue-metadata")
        self.metadata = self._driver.metadata

    def close(self) -> None:
        """Closes the connections."""
        self._driver.close()

    def stop(self) -> None:
        """Makes a lookup of another thread raise a `RayQueueError`. It does not wait."""
        self._driver.abandon()

    def run[T](self, operation: Operation[T]) -> T:
        """Runs an operation of `metadata` and returns its result."""
        return self._driver.run(self.metadata.with_default_timeout(operation))

    def topic(self, name: str, *, refresh: bool = False, auto_create: bool = False) -> TopicInfo:
        """Returns a topic's metadata. See `ClusterMetadata.topic`."""
        return self.run(self.metadata.topic(name, refresh=refresh, auto_create=auto_create))

    def list_offsets(self, topic: str, timestamps: Mapping[int, int], read_committed: bool = False) -> dict[int, int]:
        """Returns the offset for a timestamp in each partition, or -1 if no record is that recent."""
        queries = [PartitionQuery(topic, *item) for item in timestamps.items()]
        results = self.run(self.metadata.list_offsets(queries, read_committed))
        return {partition: result.offset for partition, result in zip(timestamps, results, strict=True)}

    def query_leaders(self, api: Api[Any, Any], queries: Sequence[PartitionQuery], build: RequestBuilder) -> list[Any]:
        """Runs the function `query_leaders` and returns its results."""
        return self.run(query_leaders(self.metadata, api, queries, build))

    def search_logs(
        self, api: Api[Any, IntervalsResponse], info: TopicInfo, starts: Mapping[int, int], build: RequestBuilder
    ) -> dict[int, list[tuple[int, int]]]:
        """Repeats a search until the leaders have returned all of its intervals, and returns them by partition.

        Args:
            api: The search.
            info: The topic.
            starts: The offset at which the search starts in each partition. It is the argument of the queries.
            build: Returns the request for the queries of one leader.
        """
        intervals: dict[int, list[tuple[int, int]]] = {partition: [] for partition in starts}
        while starts:
            queries = [PartitionQuery(info.name, number, start, info.topic_id) for number, start in starts.items()]
            results = dict(zip(starts, self.query_leaders(api, queries, build), strict=True))
            for number, result in results.items():
                intervals[number] += result.intervals
            starts = {number: result.next_offset for number, result in results.items() if result.next_offset >= 0}
        return intervals


async def query_leaders(
    metadata: ClusterMetadata, api: Api[Any, Any], queries: Sequence[PartitionQuery], build: RequestBuilder
) -> list[Any]:
    """Sends queries to the leaders of their partitions, and returns the results in the same order.

    Args:
        metadata: The client's metadata cache.
        api: An RPC whose response has one entry in `results` for each query.
        queries: The queries.
        build: Returns the request for the queries of one leader.
    """

    async def send(leader: Endpoint, batch: list[PartitionQuery]) -> Sequence[Any]:
        return (await metadata.network.call(leader, api, build(batch))).results

    return await metadata.query_leaders(queries, send)


@contextmanager
def connect(settings: Mapping[str, Any]) -> Iterator[tuple[MetadataClient, ConnectionSettings]]:
    """Yields a client for lookups, and the settings with which a client in any process reaches the same cluster.

    The settings contain the result of the discovery through Ray, so that tasks do not repeat it.

    Args:
        settings: The caller's connection settings. A value of `None` means the default.

    Raises:
        ConfigError: A setting is unknown or invalid.
        ClusterNotRunning: Ray has no cluster with the configured name.
    """
    given = {name: value for name, value in settings.items() if value is not None}
    connection = AdminConfig.normalize(with_environment(given))
    with closing(MetadataClient(AdminConfig.parse(connection))) as client, adding_cluster_to_errors(dict(connection)):
        endpoints = client.run(client.metadata.bootstrap())
        security = client.metadata.network.security
        connection.pop("cluster", None)
        connection["bootstrap_servers"] = format_addresses([(endpoint.host, endpoint.port) for endpoint in endpoints])
        if security.token is not None:
            connection["token"] = security.token
        if security.tls:
            connection |= {"security_protocol": "SSL", "ssl_ca_location": security.ca_location}
        if security.certificate_location is not None:
            connection["ssl_certificate_location"] = security.certificate_location
            connection["ssl_key_location"] = security.key_location
        yield client, connection


def check_restored_start(topic: TopicInfo, group_id: str, settings: Mapping[str, Any]) -> None:
    """Raises `ConfigError` if a pipeline has no offsets in a topic that `restore_topic` has taken over."""
    if not topic.is_restored:
        return
    with closing(Consumer(settings, group_id=group_id, enable_auto_commit=False)) as consumer:
        committed = consumer.committed([(topic.name, one.partition) for one in topic.partitions])
    if any(one.offset is not None for one in committed):
        return
    message = (
        f"The topic {topic.name!r} was restored from an object store, and the group {group_id!r} has no offsets in it. "
        "If the group has run in the old cluster, it would repeat or skip records. To continue exactly, start on empty "
        "disks with that cluster's backup.uri. Otherwise choose the position, for example with "
        f"{advised('group seek', group_id, topic=topic.name, to='start', yes=True)}."
    )
    if not topic.is_read_only:
        raise ConfigError(message)
    log.warning("%s", message)  # The owner still runs its pipelines, so this one is probably an analysis.
