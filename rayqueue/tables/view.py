"""`TableView`, which keeps the latest value of each key in memory."""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import ItemsView, Iterator, KeysView, Mapping, Sequence, ValuesView
from concurrent.futures import Future
from types import TracebackType
from typing import Any, Self

import pyarrow as pa

from rayqueue.client.arguments import column_names, timeout_seconds
from rayqueue.client.consumer.deserializers import Deserializers
from rayqueue.client.network.client import copy_error
from rayqueue.common.config.clients import ConsumerConfig
from rayqueue.common.config.environment import with_environment, without_environment
from rayqueue.common.config.names import check_no_address, check_topic_name
from rayqueue.common.util.clock import monotonic_s
from rayqueue.errors import ClientClosed, ConfigError, RayQueueError, RequestTimeout
from rayqueue.tables.follower import Follower, ViewSpec
from rayqueue.tables.snapshot import Snapshot
from rayqueue.types import Duration

# The views that have a follower in this process, by their id. A mapping cannot be in a set.
_open_views: weakref.WeakValueDictionary[int, BaseTableView] = weakref.WeakValueDictionary()
_start_lock = threading.Lock()


class BaseTableView(Mapping[Any, Any]):
    """The lookups, which the blocking and the asyncio view share."""

    def __init__(self, topic: str, *, columns: Sequence[str] | None = None, **settings: Any) -> None:
        check_no_address(topic)
        check_topic_name(topic)
        given = ConsumerConfig.normalize({name: value for name, value in settings.items() if value is not None})
        config = ConsumerConfig.parse(given)
        Deserializers.of(config)
        if config.group_id is not None:
            raise ConfigError("A TableView reads all partitions, without a consumer group. Omit group_id.")
        if not config.read_committed:
            raise ConfigError("A TableView reads only committed records. Omit isolation_level.")
        # A copy in another process must reach the same cluster, whatever the environment there contains.
        self._spec = ViewSpec(topic, column_names(columns), without_environment(with_environment(given)))
        self._default_timeout_s = config.request_timeout_ms / 1000
        self._follower: Follower | None = None
        self._parent: Follower | None = None
        self._is_copy = False
        self._is_closed = False

    @property
    def topic(self) -> str:
        """The name of the topic."""
        return self._spec.topic

    def __getitem__(self, key: Any) -> Any:
        return self._snapshot()[key]

    def get(self, key: Any, default: Any = None) -> Any:
        """Returns the latest value of a key, or `default` if the key has none or was deleted."""
        return self._snapshot().get(key, default)

    def __contains__(self, key: object) -> bool:
        return key in self._snapshot()

    def __len__(self) -> int:
        return len(self._snapshot())

    def __iter__(self) -> Iterator[Any]:
        return iter(self._snapshot())

    def keys(self) -> KeysView[Any]:
        """Returns the keys at the time of this call, in no particular order."""
        return self._snapshot().keys()

    def values(self) -> ValuesView[Any]:
        """Returns the values at the time of this call."""
        return self._snapshot().values()

    def items(self) -> ItemsView[Any, Any]:
        """Returns the pairs of a key and its value at the time of this call."""
        return self._snapshot().items()

    def take(self, keys: Any) -> pa.Table:
        """Returns the columns of the values, with one row for each key in their order. A missing key gives nulls.

        Args:
            keys: A list, or an array of Arrow, NumPy, pandas or Polars. It can contain a key twice, and nulls.

        Raises:
            SchemaMismatch: A key has another type than the topic's keys.
        """
        return self._snapshot().take(keys)

    def to_arrow(self) -> pa.Table:
        """Returns all rows, in no particular order. The default columns start with `key` if there is no key column."""
        return self._snapshot().to_arrow()

    def metrics(self) -> dict[str, float | None]:
        """Returns the view's figures by name. It works during an outage and after an error too.

        | Name | Meaning |
        |---|---|
        | `state-age-seconds` | The view has every record that was acknowledged this long ago. Usually below 2. |
        | `key-count` | The number of keys, or `None` while lookups raise an error. |
        | `memory-bytes` | The memory of the rows and their index, or `None` while lookups raise an error. |
        | `records-consumed-total` | The records that the view has applied, without those of its loads. |
        | `load-total` | How often the view has loaded the whole topic. |
        """
        follower = self._follower if self._parent is None else self._start()
        snapshot = None if follower is None else follower.snapshot
        current_at_s = None if follower is None else follower.current_at_s
        return {
            "state-age-seconds": None if current_at_s is None else monotonic_s() - current_at_s,
            "key-count": None if snapshot is None else len(snapshot),
            "memory-bytes": None if snapshot is None else snapshot.nbytes,
            "records-consumed-total": 0 if follower is None else follower.applied_records,
            "load-total": 0 if follower is None else follower.loads,
        }

    def __repr__(self) -> str:
        follower = self._follower
        if follower is not None and (snapshot := follower.snapshot) is not None:
            state = f"{len(snapshot)} keys"
        elif follower is not None and (error := follower.error) is not None:
            state = f"failed with {type(error).__name__}"
        else:
            state = "closed" if self._is_closed else "not loaded"
        return f"TableView({self.topic!r}, {state})"

    def __reduce__(self) -> tuple[Any, ...]:
        return _open_again, (type(self), *self._spec)

    def _snapshot(self) -> Snapshot:
        follower = self._follower
        if follower is not None and (snapshot := follower.snapshot) is not None:
            return snapshot
        follower = self._loaded_follower()
        # The follower changes both attributes one after the other.
        while (snapshot := follower.snapshot) is None:
            if (error := follower.error) is not None:
                raise copy_error(error) if isinstance(error, RayQueueError) else error.with_traceback(None)
        return snapshot

    def _loaded_follower(self) -> Follower:
        """Returns the follower for a lookup that has found no snapshot."""
        return self._wait_until_loaded()

    def _start(self) -> Follower:
        """Returns the follower, and starts one if the view has none in this process or its first load has failed."""
        with _start_lock:
            if self._is_closed:
                raise ClientClosed("The view is closed. Open a new one.")
            follower = self._follower
            if follower is None or follower.has_failed_to_open:
                follower = self._follower = Follower(self._spec, self._is_copy, self._parent)
                self._parent = None
                weakref.finalize(self, follower.stop).atexit = False
                _open_views[id(self)] = self
            return follower

    def _wait_until_loaded(self) -> Follower:
        follower = self._start()
        follower.loaded.result()
        return follower

    def _stop(self) -> Follower | None:
        """Closes the view without waiting, and returns the follower whose thread is ending."""
        self._is_closed = True
        follower, self._follower, self._parent = self._follower, None, None
        if follower is not None:
            follower.stop()
        return follower

    def _refresh_timeout_s(self, timeout: Duration | None) -> float | None:
        return self._default_timeout_s if timeout is None else timeout_seconds(timeout)

    def _refresh_timed_out(self, seconds: float | None) -> RequestTimeout:
        return RequestTimeout(
            f"The view of topic {self.topic!r} did not become current within {seconds:g} s. A partition is "
            "unavailable, a transaction is still open, or the view is far behind. You can try again."
        )


class TableView(BaseTableView):
    """A read-only mapping from each key of a topic to its latest value. It follows the topic in the background.

    The constructor returns when the view has reached the end that the topic had. The view keeps Arrow columns, and no
    Python object for each key. Threads can share it, and a lookup never waits for the network. During an outage it
    keeps its last state, whose age is in `metrics`. It reads only committed records, and a key never returns to an
    older value. A key disappears with its tombstone, or when retention deletes its latest record.

    A key and its value equal those of the latest `Message`. Each lookup returns a new value, which you may change.
    You can give a `str` for a key that is bytes. As in a dict, a key of another type is missing.

    A pickled view opens again, so it can be an argument of a stage, an actor or a Serve deployment. Each unpickling
    loads the topic, and waits through an outage. After a fork, the first lookup of the child loads the topic. If the
    cluster is unavailable then, the child continues with its parent's state.

    Args:
        topic: The name of a topic whose records have keys. It need not be compacted.
        columns: The columns of the values. The default is all columns of the topic.
        **settings: Consumer settings, such as `bootstrap_servers`, `value_type` and `value_format`.

    Raises:
        UnknownTopicOrPartition: The topic does not exist. A lookup raises it after the topic was deleted.
        MissingKey: A record has no key.
        AmbiguousKey: A key is in two partitions.
        UndecodableValue: The latest value of a key cannot be decoded in the `value_format`.
        SchemaMismatch: The topic does not have one of the columns. If the view meets one of these errors later, all
            lookups raise it until the topic is repaired.
    """

    def __init__(self, topic: str, *, columns: Sequence[str] | None = None, **settings: Any) -> None:
        super().__init__(topic, columns=columns, **settings)
        try:
            self._wait_until_loaded()
        except BaseException:
            self._stop()
            raise

    def refresh(self, timeout: Duration | None = None) -> None:
        """Waits until the view has every record that was acknowledged before this call.

        Args:
            timeout: The limit in seconds. The default is `request.timeout.ms`.

        Raises:
            RequestTimeout: A partition is unavailable, or a transaction that precedes such a record is still open.
        """
        seconds = self._refresh_timeout_s(timeout)
        follower = self._wait_until_loaded()
        refresh: Future[None] = follower.request_refresh()
        try:
            refresh.result(seconds)
        except TimeoutError:
            raise self._refresh_timed_out(seconds) from None
        finally:
            follower.withdraw(refresh)

    def close(self) -> None:
        """Stops following the topic and frees the memory. A later lookup raises `ClientClosed`."""
        if (follower := self._stop()) is not None:
            follower.join()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def _open_again(
    kind: type[BaseTableView], topic: str, columns: Sequence[str] | None, settings: Mapping[str, Any]
) -> BaseTableView:
    """Restores a pickled view. An error here would fail the actor or hang the pool that receives it."""
    view = kind.__new__(kind)
    BaseTableView.__init__(view, topic, columns=columns, **settings)
    view._is_copy = True
    view._wait_until_loaded()
    return view


def _forget_followers() -> None:
    """Runs in a forked child, which lacks the followers' threads. Their snapshots would silently become old."""
    global _start_lock
    _start_lock = threading.Lock()
    for view in list(_open_views.values()):
        if view._follower is not None:
            view._parent, view._follower, view._is_copy = view._follower, None, True


os.register_at_fork(after_in_child=_forget_followers)
