"""The services that all partitions of a replica actor share: deferred work, timers, thread pools and the throttle."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Executor, ThreadPoolExecutor
from typing import Any

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.format.batch_header import BatchHeader
from rayqueue.common.metadata.records import BackupRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.metrics import ReplicationCounters
from rayqueue.common.protocol.replica import ProduceBatch
from rayqueue.common.util.files import FileSystem
from rayqueue.errors import NotLeaderOrFollower, RayQueueError
from rayqueue.server.replication.client_reads import ClientReadQueue
from rayqueue.server.replication.loop_thread import LoopThread
from rayqueue.server.replication.sync_times import SyncTimes
from rayqueue.server.storage.disk_space import DiskSpace
from rayqueue.server.storage.journal_replay import JournalReplay
from rayqueue.server.storage.quarantine import Quarantines

# A set of callbacks that keeps their order.
Callbacks = dict[Callable[[], None], None]
OnVerified = Callable[[int | RayQueueError], None]
VerifyTransaction = Callable[["ReplicaContext", ProduceBatch, OnVerified], None]

TICK_INTERVAL_S = 0.05
WRITE_SLICE_S = 0.02
WRITE_THREADS = 3
READ_THREADS = 3
VALIDATION_THREADS = 2
CONVERSION_THREADS = 2
REMOTE_THREADS = 4
BACKUP_THREADS = 4
CLEANER_NICENESS = 10


class TokenBucket:
    """Limits a rate of bytes.

    Batches are not split, so a caller may take more than is available. The bucket must then refill first. Over any
    period, the total exceeds the rate by at most one burst and one batch.
    """

    BURST_S = 0.2
    MIN_DELAY_S = 0.02  # A caller that must wait does not wake up for every byte.

    def __init__(self, bytes_per_s: int, clock: Callable[[], float]) -> None:
        self.bytes_per_s = bytes_per_s
        self._clock = clock
        self._tokens = bytes_per_s * self.BURST_S
        self._updated_s = clock()

    def available(self) -> int:
        """Returns the number of bytes that may be used now. It is 0 or negative if the caller must wait."""
        now_s = self._clock()
        refill = (now_s - self._updated_s) * self.bytes_per_s
        self._tokens = min(self._tokens + refill, max(1.0, self.bytes_per_s * self.BURST_S))
        self._updated_s = now_s
        return int(self._tokens)

    def take(self, size: int) -> None:
        """Records that `size` bytes were used."""
        self._tokens -= size

    def delay_s(self) -> float:
        """Returns the time until bytes are available again, or 0 if they are available now."""
        available = self.available()
        return 0.0 if available > 0 else -available / self.bytes_per_s + self.MIN_DELAY_S


class ReplicaContext:
    """What the partitions and sessions of one replica actor share. It must be created and used on the event loop.

    Work that is triggered during a loop iteration is deferred to the end of it, and each callback runs once. This
    gives one write per partition and one send per connection, however many requests arrived. The phases run in this
    order, so followers and consumers are served before producers are acknowledged:

    1. `writes` append the pending batches to the logs.
    2. `sends` push batches and watermarks to followers and consumers, and acknowledgements to leaders.
    3. `responses` answer producers.
    4. `cleanups` do what no peer waits for, such as writing index entries.

    The writes of one iteration stop after `WRITE_SLICE_S`. The other phases then run, and the remaining writes continue
    in the next iteration. Heartbeats therefore do not wait for a write to each of many partitions.

    Args:
        broker_id: The broker of this process.
        incarnation: The id of this process.
        config: The cluster's settings.
        files: The file system of the logs.
        directory: The broker's directory.
        wall_clock: Returns the time since the epoch, in seconds.
        on_write_failure: Called with the size in bytes and the error message of each append that the disk rejects.
        clock: Returns the elapsed time in seconds. Unlike the loop's time, it advances during an iteration.
        verify_transaction: Starts the verification of a transactional batch in a task of this context. Its callback
            later receives the number of the transaction or an error.
        check_queue_room: Raises an error if a queue must reject a batch. It receives the batch and its offset.
        on_delayed_batch: Called with the topic id and the header of each delayed batch that a leader has appended.
        on_queue_leadership: Called with the topic id of a queue when this process becomes its leader.
        catch_up: Waits until `metadata` is as new as the controller's was at the call, or raises a `RayQueueError`.
        may_write_journal: Returns whether the directory keeps out the releases that would ignore a journal. It blocks.
        journal_pool: Runs the writes of the journal. The default is a thread.

    Attributes:
        disk_space: The free space of the broker's disk.
        quarantines: The quarantines on that disk, including those of the broker's other replica actors.
        journal_replay: Replays the logs and the quarantines that name a journal.
        throttle: The limit for replicas that a reassignment is adding, or None.
        cached_bytes: The size of the recent batches that the partitions keep in memory.
        counters: The metrics that all partitions share.
        sync_times: The durations of the fsyncs of the segments and of the journal.
        shutdown_until_s: The time of the loop until which the cluster prepares its shutdown. Tiered partitions then
            accept only the records of transactions. See `tiering.shutdown`.
        metadata: The latest metadata. Retention reads the holds from it, so that they apply to all partitions at once.
        backup: The state of the backup in the latest metadata, which can make the leaders reject all writes.
        held: While a cut holds the high watermarks, the callbacks that advance them afterwards. Otherwise None.
    """

    def __init__(
        self,
        broker_id: int,
        incarnation: str,
        config: BrokerConfig,
        files: FileSystem,
        directory: str,
        wall_clock: Callable[[], float] | None = None,
        on_write_failure: Callable[[int, str], None] = lambda size, reason: None,
        clock: Callable[[], float] = time.perf_counter,
        verify_transaction: VerifyTransaction | None = None,
        check_queue_room: Callable[[ProduceBatch, int], None] = lambda batch, offset: None,
        on_delayed_batch: Callable[[bytes, BatchHeader], None] = lambda topic_id, header: None,
        on_queue_leadership: Callable[[bytes], None] = lambda topic_id: None,
        catch_up: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0),
        may_write_journal: Callable[[], bool] = lambda: True,
        journal_pool: Executor | None = None,
    ) -> None:
        self.broker_id = broker_id
        self.incarnation = incarnation
        self.config = config
        self.files = files
        self.directory = directory
        self.disk_space = DiskSpace(files, directory, lambda: self.config.log_disk_reserved_bytes)
        self.journal_replay = JournalReplay(files)
        self.quarantines = Quarantines(files, os.path.join(directory, "partitions"), self.journal_replay)
        self.may_write_journal = may_write_journal
        self.wall_clock = wall_clock or time.time
        self.on_write_failure = on_write_failure
        self.loop = asyncio.get_running_loop()
        self.throttle: TokenBucket | None = None
        self.cached_bytes = 0
        self.shutdown_until_s = 0.0
        self.metadata = ClusterState()
        self.catch_up = catch_up
        self.backup = BackupRecord()
        self.held: Callbacks | None = None
        self.counters = ReplicationCounters()
        self.sync_times = SyncTimes(self.counters.flushes)
        self.check_queue_room = check_queue_room
        self.on_delayed_batch = on_delayed_batch
        self.on_queue_leadership = on_queue_leadership
        self.verify_transaction = verify_transaction or _reject_transaction
        self.writes: Callbacks = {}
        self.sends: Callbacks = {}
        self.responses: Callbacks = {}
        self.cleanups: Callbacks = {}
        # Reads have their own threads, so that a queue of fsyncs does not delay consumers and followers.
        self.write_pool = ThreadPoolExecutor(WRITE_THREADS, "log-writer")
        self.journal_pool = journal_pool or LoopThread(self.loop, "journal-writer")
        self.read_pool = ThreadPoolExecutor(READ_THREADS, "log-reader")
        self.client_reads = ClientReadQueue(READ_THREADS - 1)  # Clients leave a thread for followers.
        # Validation has its own threads too, so that it never waits for a disk and never delays a read.
        self.validation_pool = ThreadPoolExecutor(VALIDATION_THREADS, "log-validator")
        # Converting the batches of Kafka producers is much slower, and must not delay the validation of native ones.
        self.conversion_pool = ThreadPoolExecutor(CONVERSION_THREADS, "kafka-converter")
        # Only the threads of these two pools wait for a store.
        self.remote_pool = ThreadPoolExecutor(REMOTE_THREADS, "remote-reader")
        self.backup_pool = ThreadPoolExecutor(BACKUP_THREADS, "backup")
        self.recovery_slots = asyncio.Semaphore(WRITE_THREADS - 1)  # Long recoveries leave a thread for fsyncs.
        self.deletion_slots = asyncio.Semaphore(WRITE_THREADS - 1)  # So do the deletions that clients request.
        self.copy_slot = asyncio.Lock()  # A full disk has room for the copy of only one segment.
        self.cleaner_pool = ThreadPoolExecutor(1, "log-cleaner", initializer=lower_thread_priority)
        self.compression_pool = ThreadPoolExecutor(1, "log-compressor", initializer=lower_thread_priority)
        self.urgent_compression_pool = ThreadPoolExecutor(1, "urgent-log-compressor")
        self._clock = clock
        self._deferred_work_scheduled = False
        self._ticking: dict[Callable[[float], bool], None] = {}
        self._tick_timer: asyncio.TimerHandle | None = None
        self._tasks: dict[asyncio.Task[Any], None] = {}

    def wall_ms(self) -> int:
        """Returns the time since the epoch, in milliseconds."""
        return int(self.wall_clock() * 1000)

    def loss_epoch_of_removed(self, key: tuple[bytes, int]) -> int | None:
        """Returns the `last_loss_epoch` of a partition that has left this broker, or None if its topic was deleted."""
        topic = self.metadata.topics_by_id.get(key[0])
        return None if topic is None else topic.partitions[key[1]].last_loss_epoch

    def defer(self, phase: Callbacks, callback: Callable[[], None]) -> None:
        """Runs `callback` once at the end of this loop iteration, in the given phase."""
        phase[callback] = None
        if not self._deferred_work_scheduled:
            self._deferred_work_scheduled = True
            self.loop.call_soon(self._run_deferred_work)

    def _run_deferred_work(self) -> None:
        if self.writes:
            end_s = self._clock() + WRITE_SLICE_S
            for callback in list(self.writes):
                del self.writes[callback]
                callback()
                if self._clock() >= end_s:
                    break
        while phase := self.sends or self.responses or self.cleanups:
            callbacks = list(phase)
            phase.clear()
            for callback in callbacks:
                callback()
        if self.writes:
            self.loop.call_soon(self._run_deferred_work)
        else:
            self._deferred_work_scheduled = False

    def hold_watermarks(self) -> None:
        """Keeps all leaders of this process from advancing their high watermarks, including later ones."""
        self.held = {}

    def release_watermarks(self) -> None:
        """Ends `hold_watermarks`."""
        callbacks = self.held or {}
        self.held = None
        for callback in callbacks:
            callback()

    def tick(self, callback: Callable[[float], bool]) -> None:
        """Calls `callback` with the loop's time every `TICK_INTERVAL_S` until it returns False.

        One timer serves all deadlines. A request creates no timer, and an idle partition costs nothing.
        """
        self._ticking[callback] = None
        if self._tick_timer is None:
            self._tick_timer = self.loop.call_later(TICK_INTERVAL_S, self._run_ticks)

    def _run_ticks(self) -> None:
        callbacks = self._ticking
        self._ticking = {}
        self._tick_timer = None
        now_s = self.loop.time()
        for callback in callbacks:
            if callback(now_s):
                self.tick(callback)

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Runs a background task. An exception in it goes to the loop's exception handler, which ends the process."""
        task = self.loop.create_task(coroutine)
        self._tasks[task] = None
        task.add_done_callback(self._task_done)
        return task

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            self.loop.call_exception_handler({"message": "A replication task failed", "exception": error})

    def close(self) -> None:
        """Cancels the background tasks and releases the threads."""
        for task in list(self._tasks):
            task.cancel()
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        self.client_reads.close()
        pools = [self.write_pool, self.journal_pool, self.read_pool, self.validation_pool, self.conversion_pool]
        pools += [self.cleaner_pool, self.remote_pool, self.backup_pool]
        for pool in (*pools, self.compression_pool, self.urgent_compression_pool):
            pool.shutdown(wait=False, cancel_futures=True)


def _reject_transaction(context: ReplicaContext, batch: ProduceBatch, on_verified: OnVerified) -> None:
    raise NotLeaderOrFollower("This replica actor cannot verify transactions.")


def lower_thread_priority() -> None:
    """Lets the calling thread yield to the record path."""
    if sys.platform == "linux":  # Other systems have only one priority per process.
        thread = threading.get_native_id()
        os.setpriority(os.PRIO_PROCESS, thread, max(CLEANER_NICENESS, os.getpriority(os.PRIO_PROCESS, thread)))
