"""The thread that loads the table of a view, and then applies the topic's new records to it.

One rule covers everything unusual: the follower loads the topic again, and the view keeps its last snapshot until that
load is complete. This happens after a schema change, after partitions were added, if the cleaner may have removed an
unread tombstone, and after any error. If the load fails because the cluster is unavailable, the snapshot stays. If it
fails for another reason, lookups raise that error until a later load succeeds.
"""

from __future__ import annotations

import atexit
import logging
import math
import os
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import closing
from typing import Any, NamedTuple, NoReturn

import numpy as np
import pyarrow as pa

from rayqueue.client.consumer.deserializers import Deserializers
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.replica import CompactionState
from rayqueue.common.util.clock import monotonic_s
from rayqueue.errors import AmbiguousKey, ClientClosed, ClusterNotRunning, RayQueueError, UnknownTopicOrPartition
from rayqueue.pipelines.datasets.compaction import ReadCheck, Verdict, describe_compaction
from rayqueue.pipelines.datasets.keyed_rows import KeyedColumns, KeyedRows, check_keys
from rayqueue.pipelines.datasets.latest import LatestQuery, LatestReader
from rayqueue.pipelines.datasets.reader import warn_about_pickles
from rayqueue.pipelines.datasets.table_source import open_source
from rayqueue.pipelines.datasets.topic_range import range_of
from rayqueue.tables.snapshot import Snapshot, ViewColumns
from rayqueue.tables.values import kept_columns
from rayqueue.types import TopicPartition

log = logging.getLogger("rayqueue.tables")

# The follower asks the leaders for their offsets this often.
CHECK_INTERVAL_S = 1.0
# Each change of the snapshot costs about a millisecond. After a table with fewer rows than this, the follower therefore
# lets further records collect.
_LINGER_ROWS = 5000
_LINGER_S = 0.01
# After a failed load, the follower waits this many times as long as the load took, and at least `CHECK_INTERVAL_S`.
_RETRY_FACTOR = 10


class ViewSpec(NamedTuple):
    """The arguments of a view. The settings have their attribute names."""

    topic: str
    columns: Sequence[str] | None
    settings: Mapping[str, Any]


class Follower:
    """Keeps the snapshot of a view current. Any thread may call its methods and read its attributes.

    Args:
        spec: The view's arguments.
        is_copy: Whether the view is a copy of one that has worked. No caller could handle an error of its first load,
            so the follower treats that load like a later one.
        parent: The follower in the parent of a forked process. Its snapshot is used if the first load meets an outage.

    Attributes:
        snapshot: The latest snapshot. It is None before the first load, and while there is an error.
        error: The error that lookups must raise, or None.
        loaded: Completes when lookups can return or raise. If it fails, the thread ends.
        current_at_s: The snapshot has every record that was acknowledged before this monotonic time, or it is None.
        loads: The number of completed loads.
        applied_records: The number of records that have arrived after a load.
        wanted: It is set while a caller waits for the follower.
    """

    def __init__(self, spec: ViewSpec, is_copy: bool = False, parent: Follower | None = None) -> None:
        self.spec = spec
        self.snapshot: Snapshot | None = None
        self.error: Exception | None = None
        self.loaded = _running_future()
        self.current_at_s: float | None = None if parent is None else parent.current_at_s
        self.loads = 0
        self.applied_records = 0
        self.wanted = threading.Event()
        self.topic_id: bytes = b"" if parent is None else parent.topic_id
        self._inherited: Snapshot | None = None if parent is None else parent.snapshot
        self._is_copy = is_copy
        self._load_started_s = 0.0
        self._lock = threading.RLock()
        self._has_ended = False
        self._refreshes: dict[Future[None], float] = {}
        self._reader: LatestReader | None = None
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="rayqueue-table-view", daemon=True)
        self._pid = os.getpid()
        _followers.add(self)
        self._thread.start()

    @property
    def has_failed_to_open(self) -> bool:
        """Whether the thread has ended because its first load has failed."""
        return self.loaded.done() and self.loaded.exception() is not None

    def request_refresh(self) -> Future[None]:
        """Returns a future that completes when the snapshot has all records that are acknowledged now."""
        future = _running_future()
        with self._lock:
            self._refreshes[future] = monotonic_s()
            self.wanted.set()
            if self._has_ended:
                future.set_exception(_closed())
        if (reader := self._reader) is not None:
            reader.driver.notify_foreground()
        return future

    def withdraw(self, refresh: Future[None]) -> None:
        """Forgets a result of `request_refresh` whose caller has stopped waiting."""
        with self._lock:
            self._refreshes.pop(refresh, None)

    def stop(self) -> None:
        """Ends the thread soon. It does not wait, so a finalizer can call it."""
        if os.getpid() != self._pid:
            return  # A forked child has neither the thread, nor locks that it could use.
        self._stopped.set()
        with self._lock:  # Otherwise the thread could clear the event just after this.
            self.wanted.set()
        if (reader := self._reader) is not None:
            reader.stop()

    def join(self) -> None:
        """Waits for the end of the thread."""
        if threading.current_thread() is not self._thread:
            self._thread.join()

    # The follower's thread

    def on_current(self, time_s: float) -> None:
        """Notes that the snapshot has all records that were acknowledged before a time."""
        self.current_at_s = time_s
        for future in self._take_refreshes(time_s):
            future.set_result(None)

    def _take_refreshes(self, time_s: float) -> list[Future[None]]:
        """Removes and returns the refreshes that were requested up to a time."""
        with self._lock:
            taken = [future for future, requested_s in self._refreshes.items() if requested_s <= time_s]
            for future in taken:
                del self._refreshes[future]
            if not (self._refreshes or self._stopped.is_set()):
                self.wanted.clear()
        return taken

    def _fail(self, error: Exception, time_s: float) -> None:
        """Publishes an error. A refresh that was requested after a time may follow a repair, so it still waits."""
        self.error = error
        self.snapshot = self._inherited = None
        for future in self._take_refreshes(time_s):
            future.set_exception(error)

    def _publish(self, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        self.error = self._inherited = None
        self._end_opening()

    def _end_opening(self) -> None:
        if not self.loaded.done():
            self.loaded.set_result(None)

    def _run(self) -> None:
        while not self._stopped.is_set():
            self._load_started_s = monotonic_s()
            try:
                with closing(LatestReader(self.spec.settings)) as reader:
                    self._reader = reader
                    # The same reader keeps the columns that it has decoded, even if no live value has them any more.
                    while not self._stopped.is_set() and self._follow(self._load(reader)):
                        reader.unassign()
            except Exception as error:  # The thread must pass any error to the view's callers.
                self._on_failed_load(error)
            self._reader = None
        if not self.loaded.done():
            self.loaded.set_exception(self.error or _closed())
        with self._lock:
            self._has_ended = True
            self._fail(_closed(), math.inf)

    def _load(self, reader: LatestReader) -> _Session:
        self._load_started_s = monotonic_s()
        reader.shows_progress = not self.loaded.done()
        info = reader.run_within(None, lambda: reader.core.metadata.topic(self.spec.topic, refresh=True))
        self.topic_id = self.topic_id or info.topic_id
        if info.topic_id != self.topic_id:
            raise UnknownTopicOrPartition(
                f"Topic {info.name!r} was deleted and created again after this view was opened. Open a new view."
            )
        session = _Session(self, reader, info)
        snapshot = session.load()
        reader.shows_progress = False
        self.loads += 1
        self.current_at_s = session.current_at_s(self._load_started_s, self.current_at_s)
        self._publish(snapshot)
        return session

    def _follow(self, session: _Session) -> bool:
        """Applies new records until the topic must be loaded again. Returns whether the reader can do that."""
        try:
            session.follow()
        except _Outdated as reason:
            log.info("The view of topic %s loads it again. %s", self.spec.topic, reason)
            return True
        except Exception as error:  # The next load either succeeds, or passes its own error to the view's callers.
            if not self._stopped.is_set():
                log.info("The view of topic %s loads it again after an error: %s", self.spec.topic, error)
            if self.loads > 1:  # A view that can load its topic, but never follow it, must not do so without a pause.
                self._stopped.wait(self._load_started_s + CHECK_INTERVAL_S - monotonic_s())
            return False

    def _on_failed_load(self, error: Exception) -> None:
        if self._stopped.is_set():
            return
        if not (self.loaded.done() or self._is_copy):
            self.error = error
            self._stopped.set()
        elif _is_outage(error):
            log.warning("The view of topic %s is waiting to load it: %s", self.spec.topic, error)
            if self._inherited is not None:
                self._publish(self._inherited)
            self._stopped.wait(CHECK_INTERVAL_S)
        else:
            if str(error) != str(self.error):
                log.error("The view of topic %s has failed: %s", self.spec.topic, error)
            self._fail(error, self._load_started_s)
            self._end_opening()
            self.wanted.wait(max(CHECK_INTERVAL_S, _RETRY_FACTOR * (monotonic_s() - self._load_started_s)))


_followers: weakref.WeakSet[Follower] = weakref.WeakSet()
os.register_at_fork(after_in_child=_followers.clear)


@atexit.register
def _end_followers() -> None:
    """Ends the threads before the interpreter does, which would abort the process inside a call of Arrow."""
    followers = list(_followers)
    for follower in followers:
        follower.stop()
    for follower in followers:
        follower.join()


class _Outdated(Exception):
    """The snapshot cannot follow the topic, so the follower must load it again."""


class _Goal(NamedTuple):
    """The ends of the partitions, as a lookup that started at a monotonic time has found them."""

    time_s: float
    ends: dict[int, int]

    def is_reached(self, positions: Mapping[int, int]) -> bool:
        return all(positions[partition] >= end for partition, end in self.ends.items())


class _Session:
    """One load of a topic, and the records that follow it."""

    def __init__(self, follower: Follower, reader: LatestReader, info: TopicInfo) -> None:
        self._follower = follower
        self._reader = reader
        self._info = info
        self._partitions = list(range(len(info.partitions)))
        self._deserializers = deserializers = Deserializers.of(reader.core.config)
        self._first_states = states = reader.describe(info, self._partitions)
        self._offsets = range_of(info, {number: [(one.log_start, one.stable_end)] for number, one in states.items()})
        columns = follower.spec.columns
        self._source = open_source(reader, info, self._offsets, lambda one: kept_columns(one, columns, deserializers))
        self._columns = KeyedColumns(self._source.stored)
        self._checks: dict[int, ReadCheck] = {}
        self._unchecked_records: Counter[int] = Counter()
        self._log_starts = np.zeros(len(self._partitions), np.int64)

    def load(self) -> Snapshot:
        """Reads the topic up to its present end."""
        stored = self._reader.read_latest(LatestQuery(self._info, self._offsets), self._columns)
        rows = stored.with_data(self._source.convert(stored.data))
        key_format = self._reader.core.config.key_format
        columns = ViewColumns(self._source.columns, self._follower.spec.columns, self._deserializers, key_format)
        rows = columns.keys.indexed(rows)
        if columns.keys.record_key_column is not None:
            self._check_distinct(rows, stored)
        if not self._follower.loads:
            warn_about_pickles(self._info.name, columns.kept.layout.project(columns.kept.names).schema)
        empty = {number: ReadCheck(state, state.log_start) for number, state in self._first_states.items()}
        self._checks = empty | self._reader.checks
        return Snapshot.of(columns, rows)

    def _check_distinct(self, indexed: KeyedRows, stored: KeyedRows) -> None:
        """Raises `AmbiguousKey` if two record keys, which the cleaner and the other readers separate, decode alike."""
        last_rows = indexed.last_rows()
        (duplicates,) = (last_rows != np.arange(len(indexed))).nonzero()
        if len(duplicates):
            pair = int(duplicates[0]), int(last_rows[duplicates[0]])
            first, second = (stored.keys[row].as_py() for row in pair)
            raise AmbiguousKey(
                f"The record keys {first[:100]!r} and {second[:100]!r} of topic {self._info.name!r} decode to the same "
                "key, but neither replaces the other. Write a tombstone for the outdated bytes, or omit key_format and "
                "key_deserializer to look up keys by their bytes.",
                topic=self._info.name,
                key=first,
                partitions=tuple(int(stored.partitions[row]) for row in pair),
            )

    def current_at_s(self, started_s: float, earlier_s: float | None) -> float | None:
        """Returns `Follower.current_at_s` after the load. An open transaction hides records of an unknown age."""
        hides_records = any(state.stable_end < state.high_watermark for state in self._first_states.values())
        return earlier_s if hides_records and earlier_s is not None else started_s

    def follow(self) -> NoReturn:
        """Applies new records until it raises `_Outdated` or an error.

        In each round, the leaders confirm the records that have arrived, and name the next goal.
        """
        self._assign()
        goal: _Goal | None = None
        while True:
            started_s = monotonic_s()
            positions = self._reader.known_positions()
            records = self._unchecked_records.copy()
            if (states := self._look_up_states()) is None:
                continue
            self._unchecked_records -= records
            goal = goal or _Goal(started_s, {number: state.high_watermark for number, state in states.items()})
            for number, state in states.items():
                verdict = self._checks[number].check(state, positions[number], records[number])
                if verdict is Verdict.START_AGAIN:
                    raise _Outdated(f"The cleaner may have removed a tombstone of partition {number} that it needs.")
                if verdict is Verdict.READ_ON:
                    goal.ends[number] = max(goal.ends[number], state.stable_end)
            self._expire(states)
            # A load or a merge needs several times the memory of its result, and Arrow's allocator would keep it.
            pa.default_memory_pool().release_unused()
            if goal.is_reached(positions):
                self._follower.on_current(goal.time_s)
                goal = None
            self._wait_for_next_round(goal)

    def _wait_for_next_round(self, goal: _Goal | None) -> None:
        if goal is None:
            self._apply_until(self._follower.wanted.is_set, CHECK_INTERVAL_S)
        else:
            self._apply_until(lambda: goal.is_reached(self._reader.known_positions()), CHECK_INTERVAL_S)

    def _assign(self) -> None:
        reader = self._reader
        reader.expect(self._offsets, self._columns.names)
        reader.driver.run(reader.core.clear_ends(reader))  # The load has left its last end in place.
        reader.assign([TopicPartition(self._info.name, number, one.position) for number, one in self._checks.items()])

    def _look_up_states(self) -> dict[int, CompactionState] | None:
        """Asks the leaders, and applies records while it waits. Returns None if a partition is unavailable."""
        core = self._reader.core
        lookup: Future[dict[int, CompactionState]] = Future()

        async def describe() -> dict[int, CompactionState]:
            await core.metadata.topic(self._info.name, refresh=True)
            return await describe_compaction(core.metadata, self._info, self._partitions)

        async def look_up() -> None:
            try:
                lookup.set_result(await core.within(None, describe))
            except Exception as error:  # The follower's thread handles it.
                lookup.set_exception(error)
            self._reader.driver.notify_foreground()

        core.scheduler.call_soon(lambda: core.scheduler.spawn(look_up()))
        self._apply_until(lookup.done, None)
        self._check_metadata()
        if (error := lookup.exception()) is None or not _is_outage(error):
            return lookup.result()
        log.warning("The view of topic %s may be outdated: %s", self._info.name, error)
        self._apply_until(lambda: False, CHECK_INTERVAL_S)
        return None

    def _apply_until(self, is_done: Callable[[], bool], timeout_s: float | None) -> None:
        """Applies the records that arrive, until a condition holds or some time has passed."""
        take_table = self._reader.core.table_taker(None, self._columns.names)
        deadline_s = math.inf if timeout_s is None else monotonic_s() + timeout_s

        def take() -> pa.Table | bool | None:
            # A position can reach a goal without a table, because the end of a transaction takes an offset.
            return table if (table := take_table()) is not None else is_done() or None

        while not is_done() and (remaining_s := deadline_s - monotonic_s()) > 0:
            table = self._reader.wait_for_result(take, min(remaining_s, CHECK_INTERVAL_S))
            if self._reader.core.closing:
                raise _closed()
            if isinstance(table, pa.Table):
                self._apply(table)
                if table.num_rows < _LINGER_ROWS:
                    self._follower.wanted.wait(_LINGER_S)

    def _apply(self, table: pa.Table) -> None:
        self._check_metadata()
        snapshot = self._follower.snapshot
        assert snapshot is not None
        stored = self._columns.rows_of(table)
        check_keys(self._info.name, stored)
        rows = stored.with_data(self._source.convert(stored.data))
        if self._source.columns.declared != snapshot.columns.kept.declared:
            raise _Outdated("Its values have new fields.")
        if (changed := snapshot.with_changes(snapshot.columns.keys.indexed(rows))) is None:
            raise _Outdated("A key has a record in another partition, or with other bytes.")
        self._follower.applied_records += len(rows)
        self._follower.snapshot = changed
        partitions, counts = np.unique(rows.partitions, return_counts=True)
        self._unchecked_records.update(dict(zip(partitions.tolist(), counts.tolist(), strict=True)))

    def _check_metadata(self) -> None:
        old = self._info
        new = self._reader.core.metadata.topics.get(old.name)
        if new is None or new.topic_id != old.topic_id:
            raise _Outdated("It was deleted.")
        if new.schema.version > old.schema.version or len(new.partitions) > len(old.partitions):
            raise _Outdated("Its schema or its number of partitions has changed.")

    def _expire(self, states: Mapping[int, CompactionState]) -> None:
        """Removes the keys whose latest record retention has deleted, which a new view would not have either."""
        log_starts = np.array([states[number].log_start for number in self._partitions], np.int64)
        if (log_starts > self._log_starts).any():
            assert self._follower.snapshot is not None
            self._follower.snapshot = self._follower.snapshot.without_expired(log_starts)
            self._log_starts = log_starts


def _is_outage(error: BaseException) -> bool:
    return isinstance(error, ClusterNotRunning) or (isinstance(error, RayQueueError) and error.retriable)


def _running_future() -> Future[None]:
    """Returns a future that a waiting task cannot cancel, so that completing it never fails."""
    future: Future[None] = Future()
    future.set_running_or_notify_cancel()
    return future


def _closed() -> ClientClosed:
    return ClientClosed("The view is closed. Open a new one.")
