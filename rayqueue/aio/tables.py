"""The asyncio forms of `rayqueue.read_table` and `rayqueue.TableView`."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from types import TracebackType
from typing import Any, Self

import pyarrow as pa

from rayqueue.errors import RayQueueError
from rayqueue.pipelines.datasets.topic_range import OnMissing, Positions, TopicRange
from rayqueue.tables.follower import Follower
from rayqueue.tables.read import TableRead, Time
from rayqueue.tables.view import BaseTableView
from rayqueue.types import Duration


async def read_table(
    topic: str | TopicRange,
    *,
    columns: Sequence[str] | None = None,
    since: Time | None = None,
    until: Time | None = None,
    latest_per_key: bool | None = None,
    start_offset: Positions = "earliest",
    end_offset: Positions = "latest",
    on_missing: OnMissing = "error",
    **settings: Any,
) -> pa.Table:
    """Returns records of a topic as an Arrow table. See `rayqueue.read_table`. Cancelling the call ends the read."""
    read = TableRead(topic, columns, since, until, latest_per_key, start_offset, end_offset, on_missing, settings)
    try:
        return await asyncio.to_thread(read.run)
    except asyncio.CancelledError:
        read.stop()
        raise


class TableView(BaseTableView):
    """A read-only mapping from each key of a topic to its latest value, like `rayqueue.TableView`.

    The view loads the topic when you enter its `async with` block, or await `open`. Lookups are ordinary calls, because
    they never wait for the network. Unpickling a view blocks until it has loaded the topic.

    Args:
        topic: The name of a topic whose records have keys.
        columns: The columns of the values. The default is all columns of the topic.
        **settings: Consumer settings, such as `bootstrap_servers`, `value_type` and `value_format`.
    """

    async def open(self) -> Self:
        """Returns the view when it has reached the end that the topic had. It raises as `rayqueue.TableView` does."""
        await asyncio.wrap_future(self._start().loaded)
        return self

    async def refresh(self, timeout: Duration | None = None) -> None:
        """Waits until the view has every record that was acknowledged before. See `rayqueue.TableView.refresh`."""
        seconds = self._refresh_timeout_s(timeout)
        await self.open()
        follower = self._start()
        refresh = follower.request_refresh()
        try:
            await asyncio.wait_for(asyncio.wrap_future(refresh), seconds)
        except TimeoutError:
            raise self._refresh_timed_out(seconds) from None
        finally:
            follower.withdraw(refresh)

    async def close(self) -> None:
        """Stops following the topic and frees the memory. A later lookup raises `ClientClosed`."""
        if (follower := self._stop()) is not None:
            await asyncio.to_thread(follower.join)

    async def __aenter__(self) -> Self:
        try:
            return await self.open()
        except BaseException:
            self._stop()
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def _loaded_follower(self) -> Follower:
        follower = self._follower
        has_loaded = follower is not None and follower.loaded.done() and not follower.has_failed_to_open
        if not (has_loaded or self._is_closed):
            raise RayQueueError(
                f"The view of topic {self.topic!r} is not open in this process. Use it in an `async with` block, or "
                "call `await view.open()` first."
            )
        return self._wait_until_loaded()
