"""The base class of the state machines that keep their state in one shard, which is a partition of an internal topic.

`CoordinatorShard.step` takes an event and returns effects. The driver goes through this cycle:

    Elected -> Replay ... -> Loaded -> requests are served -> Unload

Before `Loaded`, the driver appends a `ShardOwner` record and replays the log up to it. That record fences all previous
owners. If an append fails or its outcome is unknown, the state may be ahead of the log. The driver must then send
`Unload` and start over.

All records of one step form one `Append`. Every response waits for the commit of an append that was issued after its
request arrived. This holds for reads and errors too, because a coordinator that has lost the shard without noticing
would answer them from outdated state. If there is nothing else to append, the shard appends a barrier record.
The driver omits that record if the partition's leader confirms that it could be committed, so reads and heartbeats
do not make the log grow.

After a restore from a backup, a shard ends the work of the earlier generations before it handles any request. A record
then marks that restore as handled. Every load repeats the step until that record is committed.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from rayqueue.common.metadata.records import RestoreRecord
from rayqueue.errors import NotGroupCoordinator, RayQueueError
from rayqueue.server.coordinator_runtime.records import (
    BARRIER,
    RUNTIME_CODEC,
    RUNTIME_KEYS,
    EncodedRecord,
    HandledRestore,
    OwnerKey,
    RestoreKey,
    ShardOwner,
)
from rayqueue.server.coordinator_runtime.timers import TimerKey, Timers

NO_EPOCH = -1
NO_RESTORE = RestoreRecord()

# Events


@dataclass(frozen=True, slots=True)
class Elected:
    """The driver starts loading the shard. The leader epoch of its partition becomes the coordinator epoch.

    Attributes:
        may_have_lost_records: Whether the partition has ever had a leader that may have lacked committed records.
        restore: The cluster's last restore from a backup.
    """

    epoch: int
    may_have_lost_records: bool = False
    restore: RestoreRecord = NO_RESTORE


@dataclass(frozen=True, slots=True)
class Replay:
    """The next records of the log."""

    records: Sequence[EncodedRecord]


@dataclass(frozen=True, slots=True)
class Loaded:
    """The log has been replayed up to and including this owner's fence."""


@dataclass(frozen=True, slots=True)
class Unload:
    """The shard must discard its state, because the leader has changed or the log has failed.

    Attributes:
        error: The response to new requests until the shard is loaded again. The default is `NotGroupCoordinator`.
    """

    error: RayQueueError | None = None


@dataclass(frozen=True, slots=True)
class Request:
    """A request of a client. It receives exactly one `Respond`.

    Attributes:
        call: Any value by which the driver recognizes the response.
        stream: The connection on which the request arrived, if the state machine needs it.
    """

    call: Any
    message: Any
    stream: int = 0


@dataclass(frozen=True, slots=True)
class Committed:
    """All in-sync replicas have the `Append` with this number and all earlier ones."""

    number: int


class DeleteExpired:
    """The message of a `Request` that runs the periodic check for expired state now."""


@dataclass(frozen=True, slots=True)
class Tick:
    """The time of `next_deadline_ms` has been reached."""


Event = Elected | Replay | Loaded | Unload | Request | Committed | Tick

# Effects


@dataclass(frozen=True, slots=True)
class Append:
    """Appends records atomically, after those of all earlier appends. Numbers increase and are never reused."""

    number: int
    records: list[EncodedRecord] = field(repr=False)


@dataclass(frozen=True, slots=True)
class Respond:
    """Answers a request with a message or a `RayQueueError`.

    After `NotGroupCoordinator`, the request may or may not have taken effect.
    """

    call: Any
    response: Any


@dataclass(frozen=True, slots=True)
class Warn:
    """Logs a warning for the operator."""

    message: str


Effect = Append | Respond | Warn


class DeferredResponses:
    """Holds each response until the next append has been committed.

    Attributes:
        issued: The number of the last append.
        committed: The number of the last committed append.
    """

    def __init__(self) -> None:
        self.issued = 0
        self.committed = 0
        self._queue: deque[tuple[int, object]] = deque()

    @property
    def needs_barrier(self) -> bool:
        """Whether responses are waiting although no append is in flight. They can then share one barrier."""
        return bool(self._queue) and self.issued == self.committed

    def add(self, response: object) -> None:
        """Defers a response."""
        self._queue.append((self.issued + 1, response))

    def complete(self, number: int) -> list[object]:
        """Records a commit, and returns the responses that may be sent now, in their original order."""
        self.committed = max(self.committed, number)
        ready = []
        while self._queue and self._queue[0][0] <= self.committed:
            ready.append(self._queue.popleft()[1])
        return ready

    def abort(self) -> list[object]:
        """Abandons the appends in flight, and returns the responses that must never be sent."""
        aborted = [response for _, response in self._queue]
        self._queue.clear()
        self.committed = self.issued
        return aborted


class CoordinatorShard(ABC):
    """The deterministic state machine of one shard. The same object is reused when the shard is loaded again.

    A subclass implements `_reset`, `_replay` and `_dispatch`. Whenever it changes its stored state, it passes the
    records for that change to `_append` in the same step. It may read the time of the step from `_now_ms` and
    `_wall_ms`, and set deadlines in `_timers` while it is loaded.

    Attributes:
        epoch: The coordinator epoch, or `NO_EPOCH` while the shard is unloaded.
        is_loaded: Whether the shard serves requests.
        owner: The last owner in the replayed log, or None.
        may_have_lost_records: Whether the stored state may be older than a response of a previous owner.
        restore: The cluster's last restore from a backup.
    """

    def __init__(self) -> None:
        self.epoch = NO_EPOCH
        self.is_loaded = False
        self.owner: ShardOwner | None = None
        self.may_have_lost_records = False
        self.restore = NO_RESTORE
        self._handled_restore_epoch = NO_RESTORE.epoch
        self._unloaded_error: RayQueueError = _not_coordinator_error()
        self._deferred = DeferredResponses()
        self._timers = Timers()
        # The remaining attributes describe the current step.
        self._now_ms = self._wall_ms = 0
        self._effects: list[object] = []
        self._records: list[EncodedRecord] = []

    def next_deadline_ms(self) -> int | None:
        """Returns the time at which the driver must send `Tick`, or None."""
        return self._timers.next_deadline_ms()

    def step(self, event: object, now_ms: int, wall_ms: int) -> list[object]:
        """Handles one event, and returns the effects that the driver must perform in order.

        Args:
            event: An `Event`, or an event that the subclass defines.
            now_ms: The monotonic time, for timeouts.
            wall_ms: The wall-clock time, for times that are stored.

        Returns:
            Each item is an `Effect`, or an effect that the subclass has passed to `_defer`.

        Raises:
            UnsupportedVersion: A replayed record has an unknown type or version. The shard must not be loaded.
            CorruptRecord: A replayed record cannot be decoded. The shard must not be loaded.
        """
        self._now_ms = now_ms
        self._wall_ms = wall_ms
        self._effects = []
        self._begin_step()
        match event:
            case Request():
                self._receive(event)
            case Committed():
                self._effects += self._deferred.complete(event.number)
            case Tick():
                pass
            case Elected():
                self._unload()
                self.epoch = event.epoch
                self.may_have_lost_records = event.may_have_lost_records
                self.restore = event.restore
            case Replay():
                self._replay_all(event.records)
            case Loaded():
                self.is_loaded = True
                self._start_serving()
                self._handle_restore()
            case Unload():
                self._unload()
                self._unloaded_error = event.error or _not_coordinator_error()
            case _:
                self._handle_event(event)
        if self.is_loaded:
            for key in self._timers.pop_expired(now_ms):
                self._timer_expired(key)
            self._finish_step()
            self._flush()
        return self._effects

    def validate(self) -> None:
        """Asserts the invariants that hold between steps. A subclass adds its own."""
        assert not self._records and not self._deferred.needs_barrier
        assert self.is_loaded or self.next_deadline_ms() is None

    # Methods that a subclass must implement

    @abstractmethod
    def _reset(self) -> None:
        """Discards the state, and passes each request that has no response yet to `_abandon`."""

    @abstractmethod
    def _replay(self, key: bytes, value: bytes | None) -> None:
        """Applies a record while the shard is being loaded. The runtime's own records are left out."""

    @abstractmethod
    def _dispatch(self, message: Any) -> Any:
        """Handles a request and returns its response. A `RayQueueError` that it raises becomes the response."""

    # Methods that a subclass may override

    def _start_serving(self) -> None:  # noqa: B027
        """Derives the state that is not stored, such as timers, after the log has been replayed."""

    def _end_earlier_work(self, is_rollback: bool) -> None:  # noqa: B027
        """Ends what must not continue after a restore. It follows `_start_serving`, and must be safe to repeat.

        Args:
            is_rollback: Whether the state may lack changes that an earlier generation has confirmed to a client.
        """

    def _begin_step(self) -> None:  # noqa: B027
        """Runs before each event, whether or not the shard is loaded."""

    def _finish_step(self) -> None:  # noqa: B027
        """Runs after each event and its timers while the shard is loaded. It can still append and respond."""

    def _handle_event(self, event: Any) -> None:
        """Handles an event that the subclass defines, whether or not the shard is loaded."""
        raise TypeError(f"{type(self).__name__} does not accept the event {event!r}.")

    def _timer_expired(self, key: TimerKey) -> None:
        """Handles a deadline in `_timers` that has passed."""
        raise TypeError(f"{type(self).__name__} does not handle the timer {key!r}.")

    def _immediate_error(self, request: Request) -> RayQueueError | None:
        """Returns an error that rejects a request without a commit, or None. It must not depend on the stored state."""
        return None

    def _handle_request(self, request: Request) -> None:
        """Handles a request. An override can keep `request.call`, and pass it to `_respond` in a later step."""
        self._respond(request.call, self._dispatch(request.message))

    def _error_response(self, message: Any, error: RayQueueError) -> Any:
        """Returns the response that carries an error. `message` is the request, or the response that is replaced."""
        return error

    # Methods that a subclass calls

    def _append(self, records: list[EncodedRecord]) -> None:
        """Adds records to the append of this step. The state must already include them."""
        self._records += records

    def _flush(self) -> None:
        """Ends the current append. A step with an unbounded number of independent changes calls it after each one."""
        if self._records or self._deferred.needs_barrier:
            self._deferred.issued += 1
            self._effects.append(Append(self._deferred.issued, self._records or [BARRIER]))
            self._records = []

    def _respond(self, call: Any, response: Any) -> None:
        """Answers a request once the next append has been committed."""
        self._defer(Respond(call, response))

    def _defer(self, effect: object) -> None:
        """Returns an effect to the driver once the next append has been committed. Unloading discards it."""
        self._deferred.add(effect)

    def _abandon(self, call: Any) -> None:
        """Fails a request that was still waiting for `_respond` when the shard was unloaded."""
        self._effects.append(Respond(call, _not_coordinator_error()))

    def _warn(self, message: str) -> None:
        """Logs a warning for the operator."""
        self._effects.append(Warn(message))

    # Internals

    def _receive(self, request: Request) -> None:
        call = request.call
        message = request.message
        rejection = self._immediate_error(request) if self.is_loaded else self._unloaded_error
        if rejection is not None:
            self._effects.append(Respond(call, self._error_response(message, rejection)))
            return
        try:
            self._handle_request(request)
        except RayQueueError as error:
            self._respond(call, self._error_response(message, error))

    def _replay_all(self, records: Sequence[EncodedRecord]) -> None:
        for key, value in records:
            if key not in RUNTIME_KEYS:
                self._replay(key, value)
                continue
            decoded_key, decoded_value = RUNTIME_CODEC.decode(key, value)
            if isinstance(decoded_key, OwnerKey):
                self.owner = decoded_value
            elif isinstance(decoded_key, RestoreKey):
                self._handled_restore_epoch = decoded_value.epoch

    def _handle_restore(self) -> None:
        if self._handled_restore_epoch < self.restore.epoch:
            self._end_earlier_work(is_rollback=self._handled_restore_epoch < self.restore.rollback_epoch)
            self._append([RUNTIME_CODEC.encode((RestoreKey(), HandledRestore(self.restore.epoch)))])

    def _unload(self) -> None:
        self.epoch = NO_EPOCH
        self.is_loaded = False
        self.owner = None
        self._handled_restore_epoch = NO_RESTORE.epoch
        self._timers = Timers()
        for aborted in self._deferred.abort():
            if isinstance(aborted, Respond):
                response = self._error_response(aborted.response, _not_coordinator_error())
                self._effects.append(Respond(aborted.call, response))
        self._reset()


def _not_coordinator_error() -> NotGroupCoordinator:
    return NotGroupCoordinator("This process is not the coordinator, or is still loading its state. Retry later.")
