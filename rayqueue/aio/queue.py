"""`rayqueue.aio.Queue`. It is in a separate module, so that `rayqueue.aio` does not import Ray until it is used."""

from __future__ import annotations

from collections.abc import Coroutine, Generator, Iterable
from types import TracebackType
from typing import Any, Literal

from rayqueue.admin.dead_letters import resend_dead_letters
from rayqueue.admin.runner import OperationRunner
from rayqueue.client.queue.handle import QueueHandle, Task, TaskBatch, item_count, run_async
from rayqueue.client.queue.optional_ray import is_object_ref
from rayqueue.types import Duration


class Queue:
    """A durable queue for asyncio. Its arguments and errors are those of `rayqueue.Queue`, except `actor_options`.

    The first call creates or opens the queue. A background thread does the I/O, so locks are renewed even while the
    event loop is blocked, and any loop can use the same object.
    """

    def __init__(
        self,
        maxsize: int | None = None,
        *,
        name: str | None = None,
        max_deliveries: int | None = None,
        retry_delay: Duration | None = None,
        lock_timeout: Duration | None = None,
        time_limit: Duration | None = None,
        format: Literal["pickle", "json", "bytes"] | None = None,
        **settings: Any,
    ) -> None:
        self._handle = QueueHandle.create(
            maxsize, name, max_deliveries, retry_delay, lock_timeout, format, settings, time_limit
        )

    @property
    def name(self) -> str:
        """The name of the queue. An unnamed queue has a generated one."""
        return self._handle.name

    @property
    def dead_letters(self) -> Queue:
        """The queue of the items that were rejected, could not be read, or failed `max_deliveries` times."""
        queue = Queue.__new__(Queue)
        queue._handle = self._handle.dead_letters()
        return queue

    def __repr__(self) -> str:
        return f"aio.Queue(name={self.name!r})"

    async def qsize(self) -> int:
        """Returns the number of items that wait for a consumer or for the end of a delay."""
        return (await run_async(self._handle.size())).size

    async def in_flight(self) -> int:
        """Returns the number of items that consumers have received and have not finished."""
        return (await run_async(self._handle.size())).in_flight

    async def empty(self) -> bool:
        """Returns whether no item is waiting."""
        return not await self.qsize()

    async def full(self) -> bool:
        """Returns whether `put` would wait."""
        response = await run_async(self._handle.size())
        return 0 < response.max_size <= response.size

    async def put(
        self, item: Any, block: bool = True, timeout: Duration | None = None, *, delay: Duration | None = None
    ) -> None:
        """Adds an item. See `rayqueue.Queue.put`. A cancelled call may still add the item."""
        await run_async(self._handle.put([await item if is_object_ref(item) else item], block, timeout, delay))

    async def put_nowait(self, item: Any) -> None:
        """Works like `put` with `block=False`."""
        await self.put(item, block=False)

    async def put_nowait_batch(self, items: Iterable[Any]) -> None:
        """Adds all items, or raises `Full` and adds none."""
        await run_async(self._handle.put(items, False, None))

    async def get(self, block: bool = True, timeout: Duration | None = None) -> Any:
        """Removes and returns the oldest item. See `rayqueue.Queue.get`. A cancelled call loses no item."""
        return (await run_async(self._handle.get(1, block, timeout)))[0]

    async def get_nowait(self) -> Any:
        """Works like `get` with `block=False`."""
        return await self.get(block=False)

    async def get_nowait_batch(self, num_items: int) -> list[Any]:
        """Removes and returns exactly `num_items` items, or raises `Empty` and removes none."""
        return await run_async(self._handle.get(item_count(num_items), False, None))

    def receive(self, block: bool = True, timeout: Duration | None = None) -> _Receiving[Task]:
        """Locks the oldest item. See `rayqueue.Queue.receive`. Await the result, or use it in an `async with` block.

        ```python
        async with queue.receive(timeout=5) as task:
            await process(task.value)
        ```
        """
        return _Receiving(run_async(self._handle.receive(block, timeout)))

    def receive_batch(
        self, max_items: int, block: bool = True, timeout: Duration | None = None, *, batch_wait_timeout: Duration = 0
    ) -> _Receiving[TaskBatch]:
        """Locks up to `max_items` items. See `rayqueue.Queue.receive_batch`. Use the result as that of `receive`."""
        return _Receiving(run_async(self._handle.receive_batch(max_items, block, timeout, batch_wait_timeout)))

    async def resend_dead_letters(self, limit: int | None = None) -> int:
        """Moves the current dead letters to the end of this queue. See `rayqueue.Queue.resend_dead_letters`."""
        count = None if limit is None else item_count(limit)
        await run_async(self._handle.size())  # This fails if the name now belongs to another queue.
        runner = OperationRunner(self._handle.settings)
        result = await runner.run_async(resend_dead_letters, self.name, count, None)
        return result.resent

    async def join(self, timeout: Duration | None = None) -> None:
        """Waits until no item is waiting, delayed or in flight. See `rayqueue.Queue.join`."""
        await run_async(self._handle.join(timeout))

    async def purge(self) -> int:
        """Removes the waiting and the delayed items, and returns their number. See `rayqueue.Queue.purge`."""
        return await run_async(self._handle.purge())

    async def shutdown(self) -> None:
        """Deletes an unnamed queue. A named queue keeps its items."""
        if self._handle.is_unnamed:
            await self.delete()
        self._handle.disconnect()

    async def delete(self) -> None:
        """Permanently deletes the queue with its items and its dead letters."""
        await run_async(self._handle.delete())


class _Receiving[Received: (Task, TaskBatch)]:
    """A call of `receive` or `receive_batch` that can be awaited or entered."""

    _received: Received

    def __init__(self, call: Coroutine[Any, Any, Received]) -> None:
        self._call: Coroutine[Any, Any, Received] = call

    def __await__(self) -> Generator[Any, None, Received]:
        return self._call.__await__()

    async def __aenter__(self) -> Received:
        self._received = await self._call
        return self._received

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._received.__aexit__(kind, error, trace)
