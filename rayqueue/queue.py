"""A durable queue with the interface of `ray.util.queue`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Literal

from rayqueue.admin.dead_letters import resend_dead_letters
from rayqueue.admin.runner import OperationRunner
from rayqueue.client.queue.handle import QueueHandle, Task, TaskBatch, item_count, run, run_async
from rayqueue.client.queue.optional_ray import Empty, Full, is_object_ref, resolve
from rayqueue.types import Duration

__all__ = ["Empty", "Full", "Queue", "Task", "TaskBatch"]


class Queue:
    """A durable first-in, first-out queue that any number of processes can use. It replaces `ray.util.queue.Queue`.

    The items are replicated, so they survive the loss of a process or a node. `get` removes an item before it returns
    it. `receive` removes an item only after you have processed it, and otherwise delivers it again.

    A queue is thread-safe, and you can pass it to tasks and actors. While the cluster is unavailable, a call retries
    until its timeout. Without a timeout, `get`, `receive` and `join` keep waiting, and the other calls raise an error
    after two minutes. The methods raise `UnknownTopicOrPartition` if the queue has been deleted.
    The queues of a process that have the same client settings share one thread and a pool of connections.

    Opening an existing queue changes the settings that you pass, and keeps the others.

    The formats accept these items:

    * `"pickle"` accepts everything that Ray can pickle. A class of the main script arrives as the reader's own class of
      that name, or else as a copy. A slice of an Arrow table, an Arrow array or a PyTorch tensor is stored without the
      rest of the data. A dictionary, a dense union and a nested `string_view` keep all their values.
    * `"json"` accepts `None`, `bool`, `str`, `int` of up to 2,048 bits, finite `float`, lists, and dicts with `str`
      keys. Tuples and NumPy arrays arrive as lists, and NumPy scalars as Python values.
    * `"bytes"` accepts `bytes`, `bytearray`, `memoryview` and `None`.

    The queue frees finished items in whole segments of 16 MiB, so an unfinished item keeps its segment on the disk. On
    a full disk, `put` fails and the workers continue. Deleting the queue's topic has the effect of `delete`.

    Args:
        maxsize: The number of waiting items at which `put` blocks. 0 means no limit, which is the default.
        actor_options: Accepted for compatibility with Ray. It has no effect, because the queue has no actor.
        name: The name by which any process can open the queue. It is also the name of the queue's topic. A queue
            without a name is deleted by `shutdown`, or a day after its last handle has ended.
        max_deliveries: The number of failed deliveries after which an item moves to `dead_letters`. The default is 5.
        retry_delay: The time between the first failed delivery of an item and the next one, in seconds. It doubles with
            each further failure, up to five minutes. The default is 0.
        lock_timeout: The time after which the items of a frozen or unreachable consumer are delivered again, in
            seconds. The default is 30. It doubles for an item whose lock has expired. It does not limit how long a task
            may run.
        time_limit: The time after which a delivery by `receive` fails, in seconds, up to a year. By default, there is
            no limit. See `Task.time_left`.
        format: How this handle stores and reads items: `"pickle"`, `"json"` or `"bytes"`. A new queue stores it. The
            default is the stored format, or `"pickle"` if the queue has none. Unpickling can run any code, so a reader
            that uses `"pickle"` must trust every client that can write to the queue.
        **settings: Client settings, such as `bootstrap_servers`, `cluster` or `token`.

    Raises:
        ConfigError: An argument or a setting is invalid.
        InvalidTopic: The name is invalid, or belongs to a topic that is not a queue.
        ClusterNotRunning: No cluster is running. Call `rayqueue.start()` first.
        BrokerNotAvailable: No broker has responded within `request.timeout.ms`.
    """

    def __init__(
        self,
        maxsize: int | None = None,
        actor_options: Mapping[str, Any] | None = None,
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
        run(self._handle.open())

    @property
    def name(self) -> str:
        """The name of the queue. An unnamed queue has a generated one."""
        return self._handle.name

    @property
    def maxsize(self) -> int:
        """The number of waiting items at which `put` blocks, or 0 if there is no limit."""
        return self._handle.max_size

    @property
    def dead_letters(self) -> Queue:
        """The queue of the items that were rejected, could not be read, or failed `max_deliveries` times."""
        queue = Queue.__new__(Queue)
        queue._handle = self._handle.dead_letters()
        return queue

    def __repr__(self) -> str:
        return f"Queue(name={self.name!r}, maxsize={self.maxsize})"

    # The size

    def qsize(self) -> int:
        """Returns the number of items that wait for a consumer or for the end of a delay."""
        return run(self._handle.size()).size

    def size(self) -> int:
        """Works like `qsize`."""
        return self.qsize()

    def __len__(self) -> int:
        return self.qsize()

    def in_flight(self) -> int:
        """Returns the number of items that consumers have received and have not finished."""
        return run(self._handle.size()).in_flight

    def empty(self) -> bool:
        """Returns whether no item is waiting."""
        return not self.qsize()

    def full(self) -> bool:
        """Returns whether `put` would block."""
        response = run(self._handle.size())
        return 0 < response.max_size <= response.size

    # Putting

    def put(
        self, item: Any, block: bool = True, timeout: Duration | None = None, *, delay: Duration | None = None
    ) -> None:
        """Adds an item, and returns when it has been replicated.

        Args:
            item: Any object that the queue's format supports, with up to 64 MiB. As in Ray, an `ObjectRef` is replaced
                by its value. An `ObjectRef` inside the item is stored with its object, and arrives as a new reference.
            block: Whether to wait while the queue is full.
            timeout: The maximum time to wait for room and for the objects inside the item, in seconds. `None` waits
                indefinitely. A call that does not block, or has the timeout 0, still waits for the objects.
            delay: The time for which the item is not delivered, in seconds, up to a year. Other items pass it in the
                meantime. It counts toward `maxsize`, and a queue holds up to 140,000 delayed items.

        Raises:
            Full: The queue had no room in time. The item was not added.
            SerializationError: The format cannot represent the item, or the item contains an `ObjectRef` whose object
                is lost or whose task has failed.
            RequestTimeout: The object of an `ObjectRef` inside the item was not ready in time. The item was not added.
            RecordTooLarge: The item exceeds 64 MiB, including the objects of its references.
            DeliveryTimeout: The cluster became unavailable, and the item may or may not have been added.
            ConfigError: The delay is invalid.
            ValueError: The timeout is negative.
        """
        run(self._handle.put([resolve(item)], block, timeout, delay))

    async def put_async(
        self, item: Any, block: bool = True, timeout: Duration | None = None, *, delay: Duration | None = None
    ) -> None:
        """Works like `put`, without blocking the event loop. A cancelled call may still add the item."""
        await run_async(self._handle.put([await item if is_object_ref(item) else item], block, timeout, delay))

    def put_nowait(self, item: Any) -> None:
        """Works like `put` with `block=False`."""
        self.put(item, block=False)

    def put_nowait_batch(self, items: Iterable[Any]) -> None:
        """Adds all items, or raises `Full` and adds none. Together, they can have up to 96 MiB."""
        run(self._handle.put(items, False, None))

    # Taking

    def get(self, block: bool = True, timeout: Duration | None = None) -> Any:
        """Removes and returns the oldest item. A consumer that dies or is interrupted while it waits loses nothing.

        Args:
            block: Whether to wait while the queue is empty.
            timeout: The maximum time to wait, in seconds. `None` waits indefinitely.

        Raises:
            Empty: No item was available in time. It has a `__cause__` if the cluster was unavailable, or if items are
                reserved for an idle worker. Call again in that case.
            SerializationError: The item cannot be deserialized. A corrupt item has moved to `dead_letters`. Any other
                has failed one delivery, for example because this process lacks its module or its class.
            MissingDependency: The item needs Ray or pandas, which this light client lacks. Or it contains an
                `ObjectRef`, and this process is not connected to Ray. It stays in the queue.
            RequestTimeout: The cluster became unavailable before it confirmed the removal. If the item was removed,
                this process puts it back in the background.
            ValueError: The timeout is negative.
        """
        return run(self._handle.get(1, block, timeout))[0]

    async def get_async(self, block: bool = True, timeout: Duration | None = None) -> Any:
        """Works like `get`, without blocking the event loop. A cancelled call loses no item.

        If the call has already removed an item, the process puts it back at the end of the queue. If the queue is still
        full when the process exits, the item moves to the dead letters.
        """
        return (await run_async(self._handle.get(1, block, timeout)))[0]

    def get_nowait(self) -> Any:
        """Works like `get` with `block=False`."""
        return self.get(block=False)

    def get_nowait_batch(self, num_items: int) -> list[Any]:
        """Removes and returns exactly `num_items` items, or raises `Empty` and removes none."""
        return run(self._handle.get(item_count(num_items), False, None))

    def receive(self, block: bool = True, timeout: Duration | None = None) -> Task:
        """Locks the oldest item, for processing it at least once. The arguments and the errors are those of `get`.

        ```python
        with queue.receive(timeout=5) as task:
            process(task.value)
        ```

        The item is delivered again if the block raises an exception, or if the process dies. The lock is renewed for as
        long as the block runs.

        A background thread renews the lock, and cannot run during a call that holds the GIL. Set `lock_timeout` above
        the duration of such a call, or another worker repeats the task. The first success still finishes the item,
        unless it has become a dead letter.

        The last delivery of an item waits for a healthy worker, preferably one that has not failed the item and whose
        last task has succeeded. The threads of a process are one worker, which counts as waiting for ten seconds after
        its last call. If a worker's last two items have failed and another worker is healthy, it leaves the retries to
        the others, and receives new items one at a time until one succeeds.

        A process that dies or freezes fails all of its items. From its third delivery on, or for its last one, such an
        item goes to a process that runs nothing else. That isolation ends after `lock_timeout`.
        """
        return run(self._handle.receive(block, timeout))

    async def receive_async(self, block: bool = True, timeout: Duration | None = None) -> Task:
        """Works like `receive`, without blocking the event loop. Use the task in an `async with` block."""
        return await run_async(self._handle.receive(block, timeout))

    def receive_batch(
        self, max_items: int, block: bool = True, timeout: Duration | None = None, *, batch_wait_timeout: Duration = 0
    ) -> TaskBatch:
        """Locks up to `max_items` of the oldest items, for a model that processes them together.

        ```python
        with queue.receive_batch(32, timeout=5) as tasks:
            save(model([task.value for task in tasks]))
        ```

        An exception in the block fails the delivery of all tasks that have no outcome. Their items are then delivered
        alone, and in growing batches while those succeed. The last delivery of an item is always alone, so a queue with
        `max_deliveries=1` returns one item at a time. A batch also ends at the brokers' `fetch.max.bytes`, which is
        4 MiB by default.

        Args:
            max_items: The maximum number of tasks, at least 1.
            block: Whether to wait while the queue is empty.
            timeout: The maximum time to wait for the first item, in seconds. `None` waits indefinitely.
            batch_wait_timeout: The time for which a batch that is not full then waits for further items, in seconds.
                It adds to `timeout`. The items are not locked during that time, and a retry does not wait.

        Raises:
            Empty: No item was available in time.
            SerializationError: An item cannot be deserialized. See `get`. The other items stay in the queue.
            ValueError: `max_items` is below 1, or the timeout is negative.
            ConfigError: `batch_wait_timeout` is invalid.
        """
        return run(self._handle.receive_batch(max_items, block, timeout, batch_wait_timeout))

    async def receive_batch_async(
        self, max_items: int, block: bool = True, timeout: Duration | None = None, *, batch_wait_timeout: Duration = 0
    ) -> TaskBatch:
        """Works like `receive_batch`, without blocking the event loop. Use the batch in an `async with` block."""
        return await run_async(self._handle.receive_batch(max_items, block, timeout, batch_wait_timeout))

    def resend_dead_letters(self, limit: int | None = None) -> int:
        """Moves the current dead letters to the end of this queue, and returns their number.

        Their delivery counts start again. The call waits while the queue is full. If it is interrupted, some items can
        be in both queues. See `AdminClient.resend_dead_letters`.

        Args:
            limit: The maximum number of items to move. The default is all of them.
        """
        count = None if limit is None else item_count(limit)
        run(self._handle.size())  # This fails if the name now belongs to another queue.
        runner = OperationRunner(self._handle.settings)
        return runner.run(resend_dead_letters, self.name, count, None).resent

    # Ending

    def join(self, timeout: Duration | None = None) -> None:
        """Waits until no item is waiting, delayed or in flight. An item that has become a dead letter is finished.

        Args:
            timeout: The maximum time to wait, in seconds. `None` waits indefinitely.

        Raises:
            RequestTimeout: The queue was not empty in time. The error is also a `TimeoutError`.
            ValueError: The timeout is negative.
        """
        run(self._handle.join(timeout))

    def purge(self) -> int:
        """Permanently removes the waiting and the delayed items, and returns their number.

        Running tasks and dead letters remain. If a failover interrupts the call, the number can be too low.
        """
        return run(self._handle.purge())

    def shutdown(self, force: bool = False, grace_period_s: Duration = 5) -> None:
        """Deletes an unnamed queue. A named queue keeps its items, because other processes may open it later.

        The arguments are accepted for compatibility with Ray, and have no effect.
        """
        if self._handle.is_unnamed:
            self.delete()
        self._handle.disconnect()

    def delete(self) -> None:
        """Permanently deletes the queue with its items and its dead letters. Deleting it again has no effect.

        Raises:
            InvalidTopic: The queue holds the dead letters of another queue, which still needs it.
        """
        run(self._handle.delete())
