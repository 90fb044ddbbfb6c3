"""The account of the memory that a process uses for the requests and the responses of its clients.

Only bytes that exist are charged. A request is charged as it arrives, and until its handler has finished. A response is
charged from the read that produces it until it has been sent. Each direction has half of `queued.max.bytes`, so clients
that do not read cannot block producers.

* While the requests exceed their budget, a connection that needs more than `ALLOWANCE_BYTES` waits. A small request,
  which fits into that allowance, waits only until the earlier requests of its connection have finished.
* Incomplete large requests could fill the budget and then wait for each other, so one connection of each user at a time
  may finish its request. None may while the user's handlers hold its share of the memory, because they will free it.
  A user whose requests arrive slowly or wait for long, such as a JoinGroup, therefore blocks only its own requests.
* Incomplete requests take memory from a pool only while their capacity fits into the budget.
* While the responses exceed their budget, fetches read only a little at a time. At twice the budget, they wait.
* While a budget is exceeded, a peer that keeps memory in use because it does not send or read is disconnected.

All methods must be called on the process's event loop.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple, Protocol

from rayqueue.common.network.framing import SMALL_FRAME_BYTES

ALLOWANCE_BYTES = 2 * SMALL_FRAME_BYTES
# The number of users that may finish a request beyond the budget at the same time.
MAX_FINISHING_USERS = 4

# A peer has stalled if it transfers less than this fraction of its charged bytes in this many consecutive checks.
MIN_PROGRESS = 1 / 8
STALLED_CHECKS = 4
CHECK_INTERVAL_S = 0.5


# The name of a user. None stands for the superuser, and for the peers that have not authenticated.
User = str | None


class ChargedConnection(Protocol):
    """What the account needs to know about a connection."""

    def buffered_bytes(self) -> int:
        """Returns the number of written bytes that have not been sent."""

    def evict(self) -> None:
        """Closes the connection because it has stalled."""


class _Waiter(NamedTuple):
    """The size that a waiting request needs, and the callback that resumes its connection."""

    size: int
    resume: Callable[[], None]


class MemoryAccount:
    """The sums of the charges of all connections. `Charges` changes them.

    Attributes:
        limit_bytes: The budget for both directions together.
        arriving_bytes: The size of the requests that have not reached a handler.
        reserved_bytes: The capacity of the incomplete frames that may use a memory pool.
        held_bytes: The size of the requests that handlers are using.
        excess_held_bytes: The part of `held_bytes` that exceeds the allowances of the connections, for each user that
            has such bytes.
        response_bytes: The size of the responses that are being read or sent.
        unsent_bytes: The part of `response_bytes` that waits for the peers.
        requests_are_full: Whether the requests exceed their budget.
        waiting_for_peer: The connections that have arriving or unsent bytes.
        small_waiters: The connections that wait with a request that fits into the allowance.
        large_waiters: The connections that wait with another request, by user and the oldest first.
        waiting_to_respond: The futures of the fetches that wait for the budget.
        finishing: The connections that may finish their requests although the budget is exceeded, by user.
        evictions: The number of stalled connections that were closed.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.arriving_bytes = 0
        self.reserved_bytes = 0
        self.held_bytes = 0
        self.excess_held_bytes: Counter[User] = Counter()
        self.response_bytes = 0
        self.unsent_bytes = 0
        self.requests_are_full = False
        self.waiting_for_peer: dict[Charges, None] = {}
        self.small_waiters: dict[Charges, _Waiter] = {}
        self.large_waiters: dict[User, dict[Charges, _Waiter]] = {}
        self.waiting_to_respond: list[asyncio.Future[None]] = []
        self.finishing: dict[User, Charges] = {}
        self.evictions = 0
        self._prefers_smallest: set[User] = set()
        self._check_is_scheduled = False

    @property
    def request_bytes(self) -> int:
        """The size of all requests."""
        return self.arriving_bytes + self.held_bytes

    @property
    def responses_are_full(self) -> bool:
        """Whether the responses exceed their budget."""
        return 2 * self.response_bytes >= self.limit_bytes

    @property
    def fetches_must_wait(self) -> bool:
        """Whether the responses have used their budget twice over."""
        return self.response_bytes >= self.limit_bytes

    def read_limit(self, size: int) -> int:
        """Returns how many bytes of records a fetch that wants `size` bytes may read now."""
        return min(size, SMALL_FRAME_BYTES) if self.responses_are_full else size

    def update(self) -> None:
        """Resumes the connections that can continue after a change, and starts looking for stalled ones."""
        self.requests_are_full = 2 * (self.arriving_bytes + self.held_bytes) >= self.limit_bytes
        if self.large_waiters:
            for user in list(self.large_waiters):
                if self._may_finish(user):
                    self._let_one_finish(user)
        if not self.requests_are_full and (self.small_waiters or self.large_waiters):
            self._resume_all()
        if self.waiting_to_respond and not self.fetches_must_wait:
            waiting, self.waiting_to_respond = self.waiting_to_respond, []
            for future in waiting:
                if not future.done():
                    future.set_result(None)
        if not self._check_is_scheduled and (self.requests_are_full or self.responses_are_full):
            self._check_is_scheduled = True
            asyncio.get_running_loop().call_later(CHECK_INTERVAL_S, self._evict_stalled)

    def _may_finish(self, user: User) -> bool:
        """Returns whether a large request of a user may be chosen to finish."""
        if user in self.finishing or len(self.finishing) >= MAX_FINISHING_USERS:
            return False
        # The allowances do not count. Many long polls could otherwise keep every large request waiting for ever.
        held = self.excess_held_bytes
        handlers_limit = self.limit_bytes / 4  # This is half of the budget for requests.
        has_used_its_share = held[user] * len(held) >= handlers_limit
        handlers_will_make_room = has_used_its_share and held.total() >= handlers_limit
        return not (self.requests_are_full and handlers_will_make_room)

    def _let_one_finish(self, user: User) -> None:
        """Chooses a large request, also if the budget has room. Small requests could take that room before its turn."""
        waiters = self.large_waiters.pop(user)
        # The smallest and the oldest request alternate, so that neither kind waits for all of the others.
        self._prefers_smallest ^= {user}
        takes_smallest = user in self._prefers_smallest
        chosen = min(waiters, key=lambda one: waiters[one].size) if takes_smallest else next(iter(waiters))
        self.finishing[user] = chosen
        waiter = waiters.pop(chosen)
        if waiters:
            self.large_waiters[user] = waiters  # The user is now the last one, so the users take turns.
        waiter.resume()

    def _resume_all(self) -> None:
        waiters = self.small_waiters.copy()
        for of_user in self.large_waiters.values():
            waiters |= of_user
        self.small_waiters.clear()
        self.large_waiters.clear()
        for waiter in waiters.values():
            waiter.resume()

    def _evict_stalled(self) -> None:
        # Most responses never wait, so peers get less time to read when there are far too many bytes.
        response_checks = 1 if self.unsent_bytes >= self.limit_bytes else STALLED_CHECKS
        requests_are_full = self.requests_are_full
        # The peers are not to blame if reads from disk take most of the budget.
        responses_are_full = self.responses_are_full and 4 * self.unsent_bytes >= self.limit_bytes
        for charges in list(self.waiting_for_peer):
            without_sending, without_reading = charges.count_stalled_checks()
            if (requests_are_full and without_sending >= STALLED_CHECKS) or (
                responses_are_full and without_reading >= response_checks
            ):
                self.evictions += 1
                charges.connection.evict()
        self._check_is_scheduled = False
        self.update()


class _Progress:
    """Counts the consecutive checks in which a peer has not made enough progress in one direction."""

    __slots__ = ("_checks", "_transferred")

    def __init__(self) -> None:
        self._checks = 0
        self._transferred: int | None = None

    def check(self, transferred: int, charged: int) -> int:
        """Returns the number of such checks. `transferred` is the total number of bytes so far."""
        if not charged or self._transferred is None or transferred - self._transferred >= charged * MIN_PROGRESS:
            self._checks = 0
            self._transferred = transferred
        else:
            self._checks += 1
        return self._checks

    def reset(self) -> None:
        """Makes the next check the first one."""
        self._transferred = None


class Charges:
    """The part of the account that belongs to one connection.

    Attributes:
        is_paused: Whether the server has stopped reading, so that the peer cannot be blamed for a lack of progress.
    """

    def __init__(self, account: MemoryAccount, connection: ChargedConnection) -> None:
        self.account = account
        self.connection = connection
        self.is_paused = False
        self._user: User = None
        self._arriving = 0
        self._reserved = 0
        self._held = 0
        self._unsent = 0
        self._sending = _Progress()
        self._reading = _Progress()

    def set_user(self, user: User) -> None:
        """Moves the charges to the user that has logged in. The connection must not be waiting to read."""
        if user == self._user:
            return
        held = self._held
        self.request_dispatched()
        self.hold(-held)
        self._user = user
        self.hold(held)

    # Requests

    def set_arriving(self, size: int) -> None:
        """Sets the number of received bytes that have not reached a handler."""
        if size < self._arriving:
            self._sending.reset()
        self.account.arriving_bytes += size - self._arriving
        self._arriving = size
        self._update()

    def reserve_frame(self, capacity: int) -> bool:
        """Releases the arriving frame's reservation, and reserves `capacity` bytes of a pool. Returns whether they fit.

        Memory from a pool is resident before the bytes arrive, because the pool reuses pages and asks for huge pages.
        Such frames together must therefore fit into the budget. Further frames need memory that is allocated lazily.
        """
        self.release_frame()
        if 2 * (self.account.reserved_bytes + capacity) > self.account.limit_bytes:
            return False
        self._reserved = capacity
        self.account.reserved_bytes += capacity
        return True

    def release_frame(self) -> None:
        """Undoes `reserve_frame`."""
        self.account.reserved_bytes -= self._reserved
        self._reserved = 0

    def hold(self, size: int) -> None:
        """Charges memory that a handler uses for a request."""
        if excess := max(self._held + size, ALLOWANCE_BYTES) - max(self._held, ALLOWANCE_BYTES):
            by_user = self.account.excess_held_bytes
            by_user[self._user] += excess
            if not by_user[self._user]:
                del by_user[self._user]
        self._held += size
        self.account.held_bytes += size
        self.account.update()

    def release(self, size: int) -> None:
        """Undoes `hold`."""
        self.hold(-size)
        waiters = self.account.small_waiters
        if self in waiters and self.may_use(waiters[self].size):
            waiters.pop(self).resume()

    def may_use(self, size: int) -> bool:
        """Returns whether the connection may continue with a request that needs `size` bytes."""
        account = self.account
        if not account.requests_are_full:
            return True
        return account.finishing.get(self._user) is self or self._held + size <= ALLOWANCE_BYTES

    def wait_to_read(self, size: int, resume: Callable[[], None]) -> None:
        """Calls `resume` when the connection should check `may_use` again. The callback must not change the account."""
        account = self.account
        waiters = account.small_waiters if size <= ALLOWANCE_BYTES else account.large_waiters.setdefault(self._user, {})
        waiters[self] = _Waiter(size, resume)
        account.update()

    def stop_waiting(self) -> None:
        """Undoes `wait_to_read`, if the connection still waits."""
        self.account.small_waiters.pop(self, None)
        waiters = self.account.large_waiters.get(self._user, {})
        if waiters.pop(self, None) and not waiters:
            del self.account.large_waiters[self._user]

    def request_dispatched(self) -> None:
        """Lets another connection exceed the budget, if this one has done so."""
        if self.account.finishing.get(self._user) is self:
            del self.account.finishing[self._user]
            self.account.update()

    # Responses

    async def wait_to_respond(self) -> None:
        """Returns when a handler may read records or build another large response."""
        while self.account.fetches_must_wait:
            future = asyncio.get_running_loop().create_future()
            self.account.waiting_to_respond.append(future)
            await future

    def add_response(self, size: int) -> None:
        """Charges records that are being read for a response. A negative size releases them."""
        self.account.response_bytes += size
        self.account.update()

    def add_unsent(self, size: int) -> None:
        """Charges bytes that the transport has buffered, until `all_sent`."""
        self._unsent += size
        self.account.unsent_bytes += size
        self.account.response_bytes += size
        self._update()

    def all_sent(self) -> None:
        """Releases the bytes of `add_unsent`."""
        self._reading.reset()
        self.add_unsent(-self._unsent)

    # Stalls

    def count_stalled_checks(self) -> tuple[int, int]:
        """Returns for how many checks the peer has failed to complete its request, and to read its responses."""
        without_sending = self._sending.check(self._arriving, 0 if self.is_paused else self._arriving)
        without_reading = self._reading.check(self._unsent - self.connection.buffered_bytes(), self._unsent)
        # The server does not read the rest of a request until the peer has read its responses.
        return max(without_sending, without_reading if self._arriving else 0), without_reading

    def close(self) -> None:
        """Releases the bytes of the transport. Handlers release theirs when they finish."""
        self.stop_waiting()
        self.set_arriving(0)
        self.release_frame()
        self.all_sent()
        self.request_dispatched()

    def _update(self) -> None:
        if self._arriving or self._unsent:
            self.account.waiting_for_peer[self] = None
        else:
            self.account.waiting_for_peer.pop(self, None)
        self.account.update()
