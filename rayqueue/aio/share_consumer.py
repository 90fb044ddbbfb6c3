"""`rayqueue.aio.ShareConsumer`, the asyncio form of `rayqueue.ShareConsumer`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Literal, NoReturn

import pyarrow as pa

from rayqueue.client.arguments import (
    column_names,
    split_arguments,
    timeout_seconds,
)
from rayqueue.client.consumer.message import Message
from rayqueue.client.network.asyncio_driver import AsyncioDriver
from rayqueue.client.share.core import ShareConsumerCore, subscribed_names
from rayqueue.client.share.fetcher import Demand
from rayqueue.common.config.clients import ShareConsumerConfig
from rayqueue.errors import ClientClosed
from rayqueue.types import Duration


class ShareConsumer:
    """Takes records together with the other members of a share group, like `rayqueue.ShareConsumer`.

    The consumer joins its group at the start of an `async with` block, in `subscribe`, or in the first call that reads
    records. Several tasks can read from it at the same time. A cancelled call gives its records back.

    Args:
        *topics: The names of the topics to subscribe to. One argument may be a dict of settings by their dotted names.
        **settings: Share consumer settings as keyword arguments. `group_id` is required.

    Raises:
        ConfigError: A setting is unknown or invalid.
    """

    def __init__(self, *topics: Any, **settings: Any) -> None:
        names, given = split_arguments(topics, settings)
        self._config = ShareConsumerConfig.parse(given)
        self._driver = AsyncioDriver(self._config)
        self._core = ShareConsumerCore(self._driver.metadata, self._config)
        self._core.topics = subscribed_names(names) if names else []
        self._driver.manage(self, self._core.close)

    async def subscribe(self, topics: str | Iterable[str]) -> None:
        """Replaces the subscription. See `rayqueue.ShareConsumer.subscribe`."""
        await self._driver.run(self._core.subscribe(subscribed_names(topics)))

    def subscription(self) -> list[str]:
        """Returns the names of the subscribed topics."""
        return list(self._core.topics)

    async def poll(self, timeout: Duration | None = 1.0) -> Message | None:
        """Locks and returns one record, or returns `None` after the timeout. See `rayqueue.ShareConsumer.poll`."""
        return next(iter(await self.consume(1, timeout)), None)

    async def consume(self, num_messages: int | None = None, timeout: Duration | None = 1.0) -> list[Message]:
        """Locks and returns records of one topic. See `rayqueue.ShareConsumer.consume`."""
        return await self._read(self._core.demand(num_messages, "num_messages"), timeout, self._core.messages)

    async def consume_arrow(
        self, max_records: int | None = None, timeout: Duration | None = 1.0, columns: Sequence[str] | None = None
    ) -> pa.Table:
        """Locks and returns records as one table. See `rayqueue.ShareConsumer.consume_arrow`."""
        to_table = partial(self._core.table, column_names(columns))
        return await self._read(self._core.demand(max_records, "max_records"), timeout, to_table)

    async def __aiter__(self) -> AsyncIterator[Message]:
        """Yields one locked record at a time, until the consumer is closed."""
        with suppress(ClientClosed):
            while (message := await self.poll(None)) is not None:
                yield message

    async def _read[T](self, demand: Demand, timeout: Duration | None, decode: Callable[[Demand], T]) -> T:
        try:
            await self._driver.run(self._core.poll(demand, timeout_seconds(timeout)))
            return decode(demand)
        except BaseException:
            self._driver.submit(self._core.give_back(demand))
            raise

    async def acknowledge(
        self,
        records: Message | Iterable[Message] | pa.Table,
        type: Literal["accept", "release", "reject", "renew"] = "accept",
        error: str | BaseException | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Reports the outcome for locked records. See `rayqueue.ShareConsumer.acknowledge`."""
        calls = self._core.prepare_acknowledgement(records, type, error)
        await self._driver.run(self._core.acknowledge(calls, timeout_seconds(timeout)))

    def wakeup(self) -> None:
        """Makes the call that is waiting for records raise `Wakeup`. If there is none, the next such call raises it."""
        self._driver.submit(self._core.wakeup())

    async def close(self, timeout: Duration | None = None) -> None:
        """Leaves the group and disconnects. See `rayqueue.ShareConsumer.close`."""
        with suppress(ClientClosed):
            await self._driver.run(self._core.close(timeout_seconds(timeout)))

    async def __aenter__(self) -> ShareConsumer:
        try:
            if self._core.topics:
                await self.subscribe(self._core.topics)
        except BaseException:
            self._driver.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"aio.ShareConsumer({self._config.bootstrap_servers!r}, group {self._config.group_id!r})"

    def __reduce__(self) -> NoReturn:
        raise TypeError("A ShareConsumer cannot be pickled. Create it in the process that uses it.")
