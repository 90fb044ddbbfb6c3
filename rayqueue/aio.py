"""The asyncio clients. They have the same settings and method names as the blocking clients.

The clients run on the caller's event loop and have no threads of their own. Every call is safe to cancel.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, Concatenate, ParamSpec, TypeVar

import pyarrow as pa

from rayqueue.client.admin_core import AdminCore, admin_settings
from rayqueue.client.arguments import PartitionLike, PartitionMap
from rayqueue.client.descriptions import (
    ClusterDescription,
    ConfigEntry,
    GroupDescription,
    GroupSummary,
    NewTopic,
    OffsetReset,
    PartitionReassignment,
    TopicDescription,
)
from rayqueue.client.drivers import AsyncioDriver
from rayqueue.client.scheduler import Operation
from rayqueue.config.clients import AdminConfig
from rayqueue.errors import ClientClosed
from rayqueue.types import TopicPartition

__all__ = ["AdminClient"]

T = TypeVar("T")
P = ParamSpec("P")


class AdminClient:
    """Manages topics, partitions, consumer groups and leaders, like `rayqueue.AdminClient`.

    Use the client in an `async with` block or await `close`. If you cancel a call, a change that it has already sent
    may still take effect.

    Args:
        config: A dict of settings by their dotted names, or just the bootstrap servers as a string or a list.
        **settings: The same settings as keyword arguments.

    Raises:
        ConfigError: A setting is unknown or invalid.
    """

    def __init__(self, config: Mapping[str, Any] | str | Sequence[str] | None = None, /, **settings: Any) -> None:
        self._settings = admin_settings(config, settings)
        self._config = AdminConfig.parse(self._settings)
        self._closed = False
        self._open()

    def _open(self) -> None:
        self._driver = AsyncioDriver(self._config)
        self._driver.manage(self)
        self._core = AdminCore(self._driver.metadata)

    async def _run(
        self, method: Callable[Concatenate[AdminCore, P], Operation[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        if self._closed:
            raise ClientClosed("The client is closed. Create a new one.")
        if self._driver.forked:
            self._open()
        return await self._driver.run(method(self._core, *args, **kwargs))

    def __repr__(self) -> str:
        return f"aio.AdminClient({self._config.bootstrap_servers!r})"

    def __reduce__(self) -> tuple[type[AdminClient], tuple[dict[str, Any]]]:
        return type(self), (self._settings,)

    async def __aenter__(self) -> AdminClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections. Calls that are in progress raise `ClientClosed`. Closing twice has no effect."""
        self._closed = True
        self._driver.close()
        await asyncio.sleep(0)  # The driver closes its sockets in the next iteration of the loop.

    # Topics

    async def create_topic(
        self,
        name: str,
        partitions: int = 1,
        replication_factor: int | None = None,
        config: Mapping[str, Any] | None = None,
        schema: pa.Schema | None = None,
        key_column: str | None = None,
        exist_ok: bool = False,
    ) -> None:
        """Creates a topic and waits until every partition has a leader. See `rayqueue.AdminClient.create_topic`."""
        await self._run(
            AdminCore.create_topic, NewTopic(name, partitions, replication_factor, config, schema, key_column), exist_ok
        )

    async def create_topics(self, topics: Sequence[NewTopic]) -> None:
        """Creates several topics. See `rayqueue.AdminClient.create_topics`."""
        await self._run(AdminCore.create_topics, topics)

    async def delete_topic(self, name: str) -> None:
        """Permanently deletes a topic and its records. See `rayqueue.AdminClient.delete_topic`."""
        await self._run(AdminCore.delete_topic, name)

    async def create_partitions(self, name: str, partitions: int) -> None:
        """Increases the number of partitions of a topic. See `rayqueue.AdminClient.create_partitions`."""
        await self._run(AdminCore.create_partitions, name, partitions)

    async def list_topics(self, internal: bool = False) -> list[str]:
        """Returns the sorted names of all topics. See `rayqueue.AdminClient.list_topics`."""
        return await self._run(AdminCore.list_topics, internal)

    async def describe_topic(self, name: str) -> TopicDescription:
        """Returns a topic's schema, settings and partitions. See `rayqueue.AdminClient.describe_topic`."""
        return (await self.describe_topics([name]))[0]

    async def describe_topics(
        self, names: Iterable[str] | None = None, internal: bool = False
    ) -> list[TopicDescription]:
        """Describes several topics. See `rayqueue.AdminClient.describe_topics`."""
        return await self._run(AdminCore.describe_topics, names, internal)

    async def describe_topic_config(self, name: str) -> dict[str, ConfigEntry]:
        """Returns every setting of a topic. See `rayqueue.AdminClient.describe_topic_config`."""
        return await self._run(AdminCore.describe_topic_config, name)

    async def alter_topic_config(self, name: str, config: Mapping[str, Any]) -> None:
        """Changes settings of a topic. See `rayqueue.AdminClient.alter_topic_config`."""
        await self._run(AdminCore.alter_topic_config, name, config)

    async def delete_records(self, offsets: PartitionMap[int] | Iterable[PartitionLike]) -> dict[TopicPartition, int]:
        """Deletes all records before the given offsets. See `rayqueue.AdminClient.delete_records`."""
        return await self._run(AdminCore.delete_records, offsets)

    # Brokers and leaders

    async def describe_cluster(self) -> ClusterDescription:
        """Returns the brokers and the state of the cluster. See `rayqueue.AdminClient.describe_cluster`."""
        return await self._run(AdminCore.describe_cluster)

    async def elect_leaders(self, partitions: Iterable[PartitionLike] | None = None, unclean: bool = False) -> int:
        """Elects the preferred leaders. See `rayqueue.AdminClient.elect_leaders`."""
        return await self._run(AdminCore.elect_leaders, partitions, unclean)

    async def reassign_partitions(
        self, assignment: PartitionMap[Sequence[int] | None], throttle: int | None = None
    ) -> None:
        """Starts moving partitions to other brokers. See `rayqueue.AdminClient.reassign_partitions`."""
        await self._run(AdminCore.reassign_partitions, assignment, throttle)

    async def list_partition_reassignments(self) -> dict[TopicPartition, PartitionReassignment]:
        """Returns the reassignments in progress. See `rayqueue.AdminClient.list_partition_reassignments`."""
        return await self._run(AdminCore.list_partition_reassignments)

    # Consumer groups

    async def list_groups(self) -> list[GroupSummary]:
        """Returns all consumer groups. See `rayqueue.AdminClient.list_groups`."""
        return await self._run(AdminCore.list_groups)

    async def describe_group(self, group: str) -> GroupDescription:
        """Returns a group's members, offsets and lag. See `rayqueue.AdminClient.describe_group`."""
        return await self._run(AdminCore.describe_group, group)

    async def reset_group_offsets(
        self,
        group: str,
        to: str | datetime | int | PartitionMap[int] = "earliest",
        dry_run: bool = False,
        topics: Iterable[str] | None = None,
    ) -> list[OffsetReset]:
        """Sets the offsets of a group without members. See `rayqueue.AdminClient.reset_group_offsets`."""
        return await self._run(AdminCore.reset_group_offsets, group, to, dry_run, topics)

    async def delete_group(self, group: str) -> None:
        """Deletes a group and its committed offsets. See `rayqueue.AdminClient.delete_group`."""
        await self._run(AdminCore.delete_group, group)

    async def delete_group_offsets(self, group: str, partitions: Iterable[PartitionLike]) -> None:
        """Deletes some of a group's committed offsets. See `rayqueue.AdminClient.delete_group_offsets`."""
        await self._run(AdminCore.delete_group_offsets, group, partitions)
