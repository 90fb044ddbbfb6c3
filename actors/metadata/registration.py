"""What makes a broker's process part of the cluster: it registers at every start, and follows the metadata log."""

from __future__ import annotations

import logging
import threading
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from rayqueue.actors.metadata.coordinator_addresses import CoordinatorAddresses, kept_addresses
from rayqueue.actors.metadata.coordinator_channel import CoordinatorChannel
from rayqueue.actors.metadata.follower import MetadataFollower
from rayqueue.actors.options import BrokerOptions
from rayqueue.actors.processes.ports import until_it_listens
from rayqueue.actors.processes.progress import Progress
from rayqueue.backoff import doubled
from rayqueue.coordination.metadata import ClusterState, Record
from rayqueue.errors import ProcessReplaced, RayQueueError
from rayqueue.protocol.controller import Registered

log = logging.getLogger(__name__)

REGISTER_TIMEOUT_S = 5.0
REGISTER_RETRY_S = 0.02
REGISTER_RETRY_MAX_S = 0.5
STOP_TIMEOUT_S = 10.0


class Registrant(Protocol):
    """A process as the metadata log has it."""

    @property
    def incarnation(self) -> str:
        """Of the process."""
        ...


OnMetadata = Callable[[ClusterState, list[Record], bool], None]


class Registration:
    """One process of a broker.

    Args:
        options: its broker's.
        registrant: what the metadata log says of who is registered in this process's place.
        on_metadata: called on the follower's thread with the state, the records of each batch, and whether the log
            names this process: it is to serve; see `MetadataFollower`.
        on_failure: called when this process must not go on; also when another is registered in its place.
        keep_addresses: whether it writes down, for the other processes too, where the coordinators are.

    Attributes:
        incarnation: of this process: a start is a new one.
        addresses: of the coordinators. coordinator: requests to the active one.
        follower: of the metadata log.
    """

    def __init__(
        self,
        options: BrokerOptions,
        registrant: Callable[[ClusterState], Registrant | None],
        on_metadata: OnMetadata,
        on_failure: Callable[[BaseException], None],
        keep_addresses: bool = False,
    ) -> None:
        directory = Path(options.directory)
        known = [*options.coordinators, *kept_addresses(directory)]
        self.incarnation = uuid.uuid4().hex
        self.addresses = CoordinatorAddresses(known, keep_in=directory if keep_addresses else None)
        self.coordinator = CoordinatorChannel(self.addresses, options.cluster_id, options.token)
        self.follower = MetadataFollower(
            self.addresses,
            options.cluster_id,
            options.token,
            self.incarnation,
            self._on_batch,
            topic_defaults=options.config.topic_defaults,
            on_failure=on_failure,
        )
        self._registrant = registrant
        self._on_metadata = on_metadata
        self._on_failure = on_failure
        self._registered_at = 0  # index of the metadata log just after our registration
        self._follows = False
        self._stopping = threading.Event()
        self._starter: threading.Thread | None = None

    # --- the start ---------------------------------------------------------------------------------------------------

    def start(self, progress: Progress, listen: Callable[[], int | None], register: Callable[[int], None]) -> None:
        """Has the process come to serve, on a thread of its own, whatever stands in the way for a while.

        Args:
            progress: told what is waited for.
            listen: takes the lock and listens; gives the port, or None when the process was stopped meanwhile.
            register: calls `send` for a process that listens on this port; called again until it raises nothing.
        """
        self._starter = threading.Thread(
            target=self._start, args=(progress, listen, register), name="registration", daemon=True
        )
        self._starter.start()

    def _start(self, progress: Progress, listen: Callable[[], int | None], register: Callable[[int], None]) -> None:
        try:
            port = until_it_listens(listen, progress, self._stopping)
            if port is not None and self._until_it_is_taken(progress, lambda: register(port)):
                self.follow()
        except BaseException as error:
            if not self._stopping.is_set():
                self._on_failure(error)

    def _until_it_is_taken(self, progress: Progress, register: Callable[[], None]) -> bool:
        """Registers until the coordinator has taken it; returns False when this process was stopped meanwhile."""
        attempt = 0
        while not self._stopping.is_set():
            try:
                register()
                return True
            except ProcessReplaced:
                raise  # our registration was taken, then a late one of a process that has ended
            except RayQueueError as error:
                if error.retriable:
                    what = f"the coordinator does not take the registration yet: {error}"
                    progress.waiting(what, type(error).__name__)
                else:
                    progress.failed(error)
                attempt += 1
                self._stopping.wait(doubled(REGISTER_RETRY_S, attempt, REGISTER_RETRY_MAX_S))
        return False

    def send(self, action: str, request: object) -> int:
        """Asks the coordinator once to register this process; returns the metadata log's index after that.

        Raises:
            ProcessReplaced: it has a successor already. RayQueueError: it was not taken, or nobody knows.
        """
        self._registered_at = self.coordinator.call(action, request, Registered, REGISTER_TIMEOUT_S).index
        return self._registered_at

    def follow(self) -> None:
        """Follows the metadata log from now on."""
        if not self._follows:
            self._follows = True
            self.follower.start()

    # --- the end -----------------------------------------------------------------------------------------------------

    def end_requests(self) -> None:
        """First: nothing is asked any more, and what is under way of the start ends."""
        self._stopping.set()
        self.coordinator.close()
        if self._starter is not None:
            self._starter.join(STOP_TIMEOUT_S)

    def end(self, timeout_s: float = 2.0) -> bool:
        """Then: ends following the metadata log. Returns False when the last batch takes longer than `timeout_s`."""
        return self.follower.stop(timeout_s)

    # --- the metadata log ------------------------------------------------------------------------------------------

    def _on_batch(self, state: ClusterState, records: list[Record], end: int, _: int) -> None:
        """On the follower's thread, so the state does not move meanwhile."""
        named = self._registrant(state)
        is_ours = named is not None and named.incarnation == self.incarnation
        self._on_metadata(state, records, is_ours)
        if named is not None and not is_ours and end >= self._registered_at and not self._stopping.is_set():
            # This process holds the lock of its place. So the other one has ended, and its registration came late; or
            # this one has lost its place without noticing. In both cases the coordinator takes nothing from this
            # process any more: it ends, and the next one registers anew.
            self._on_failure(ProcessReplaced(f"process {named.incarnation} is registered in our place"))
