"""Finds the coordinator of a group or of a transactional id, and sends requests to it across failovers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.common.protocol.api import Api
from rayqueue.common.protocol.controller import Endpoint
from rayqueue.common.protocol.groups import FIND_GROUP_COORDINATOR, FindGroupCoordinatorRequest, GroupCoordinatorAddress
from rayqueue.errors import (
    BrokerNotAvailable,
    ConcurrentTransactions,
    GroupCoordinatorNotAvailable,
    RayQueueError,
    RequestTimeout,
)

# A coordinator that has not responded after this time is frozen or cannot write. The request is sent again.
ATTEMPT_TIMEOUT_S = 5.0


class CoordinatorConnection:
    """The connection to one coordinator.

    Args:
        metadata: The client's metadata cache.
        key: The group id or the transactional id.
        is_transactional_id: Whether the key is a transactional id.

    Attributes:
        epoch: The highest coordinator epoch that a heartbeat response has carried. Older coordinators are not used.
    """

    def __init__(self, metadata: ClusterMetadata, key: str, is_transactional_id: bool = False) -> None:
        self.epoch = -1
        self._metadata = metadata
        self._key = key
        self._is_transactional_id = is_transactional_id
        self._address: GroupCoordinatorAddress | None = None
        self._failed_epoch = -1

    async def find(self) -> GroupCoordinatorAddress:
        """Returns the coordinator's address, from the cache unless it has failed or has been replaced.

        Raises:
            GroupCoordinatorNotAvailable: The broker that responded only knows a previous coordinator.
        """
        if self._address is None or self._address.leader_epoch < self.epoch:
            failed_epoch = max(self._failed_epoch, self.epoch - 1)
            request = FindGroupCoordinatorRequest(
                self._key, failed_epoch, is_transactional_id=self._is_transactional_id
            )
            address = await self._metadata.call_broker(FIND_GROUP_COORDINATOR, request)
            self._metadata.check_rollback(address.rollback_epoch)
            if address.leader_epoch < self.epoch:
                raise GroupCoordinatorNotAvailable(f"The new coordinator of {self._key!r} is not known yet.")
            self._address = address
            self._failed_epoch = -1
        return self._address

    def mark_failed(self, address: GroupCoordinatorAddress) -> None:
        """Makes the next `find` ask a broker, which then waits briefly for a successor of this coordinator."""
        if self._address == address:
            self._address = None
            self._failed_epoch = address.leader_epoch

    async def call[T](
        self, api: Api[Any, T], request: Any, on_retry: Callable[[RayQueueError], None] | None = None
    ) -> T:
        """Sends a request, and repeats it across failovers until it has a permanent outcome or is cancelled.

        `on_retry` receives the error of each attempt that is repeated. Such an attempt may have taken effect.
        """
        network = self._metadata.network

        async def attempt() -> T:
            address = await self.find()
            try:
                return await network.call(coordinator_endpoint(address), api, request, ATTEMPT_TIMEOUT_S)
            except RayQueueError as error:
                if error.retriable and on_retry is not None:
                    on_retry(error)
                if not error.retriable or isinstance(error, ConcurrentTransactions):
                    raise
                self.mark_failed(address)
                if isinstance(error, (BrokerNotAvailable, RequestTimeout)):
                    raise
                # For the caller, all reasons why the coordinator cannot serve the request at the moment are the same.
                raise GroupCoordinatorNotAvailable(str(error)) from error

        return await network.retry(attempt)


def coordinator_endpoint(address: GroupCoordinatorAddress) -> Endpoint:
    """Returns the endpoint at which a coordinator listens."""
    return Endpoint(address.broker_id, address.host, address.port, address.incarnation)
