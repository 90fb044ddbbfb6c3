"""Asking the coordinator of a group: found, called over a connection that stays, and found again when it moved."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, TypeVar

from rayqueue.client.cluster_client import ClusterClient
from rayqueue.errors import (
    BrokerNotAvailable,
    ClusterMismatch,
    GroupCoordinatorNotAvailable,
    ProtocolError,
    RayQueueError,
)
from rayqueue.net.blocking import BlockingConnection
from rayqueue.protocol.api import Api
from rayqueue.protocol.groups import FIND_GROUP_COORDINATOR, FindGroupCoordinatorRequest, GroupCoordinatorAddress

T = TypeVar("T")

TRY_S = 5.0  # an answer that takes longer will not come: the coordinator hangs, or cannot write


def find_coordinator(client: ClusterClient, group_id: str, known: int, timeout_s: float) -> GroupCoordinatorAddress:
    """Asks the brokers who serves the group.

    Raises:
        GroupCoordinatorNotAvailable: nobody, for all of the time.
        RayQueueError: as `ClusterClient.call_broker`.
    """
    request = FindGroupCoordinatorRequest(group_id, known)
    return client.call_broker(FIND_GROUP_COORDINATOR, request, timeout_s)


def connect(
    client: ClusterClient, address: GroupCoordinatorAddress, client_id: str, timeout_s: float
) -> BlockingConnection:
    """Connects to the group coordinator at this address, and to no other process."""
    return client.channel(address.host, address.port).connect(
        timeout_s, broker_id=address.broker_id, incarnation=address.incarnation, client_id=client_id
    )


class CoordinatorCalls:
    """Actions of one group's coordinator. Safe for many threads; one question at a time.

    Args:
        known: the highest coordinator epoch that the member has heard of; older coordinators are not asked.
    """

    def __init__(self, client: ClusterClient, group_id: str, client_id: str, known: Callable[[], int]) -> None:
        self._client = client
        self._group_id = group_id
        self._client_id = client_id
        self._known = known
        self._lock = threading.Lock()
        self._exchange: BlockingConnection | None = None
        self._epoch = -1  # of the coordinator at the other end
        self._unlucky = -1  # of the coordinator with which a call failed last

    def call(self, api: Api[Any, T], request: object, timeout_s: float) -> T:
        """Sends one request; retries it, also with another coordinator, as long as that can help and there is time.

        Raises:
            GroupCoordinatorNotAvailable, BrokerNotAvailable, RequestTimeout: nobody has answered in time.
            RayQueueError: what the coordinator replied with.
        """
        return self._client.retry(lambda left: self._once(api, request, min(left, TRY_S)), timeout_s)

    def _once(self, api: Api[Any, T], request: object, left_s: float) -> T:
        with self._lock:
            try:
                return self._connected(left_s).call(api, request, left_s)
            except BaseException as error:
                # After an interrupt or a timeout, a late response would be mistaken for that of the next request.
                if not isinstance(error, RayQueueError) or error.retriable or isinstance(error, ProtocolError):
                    self._unlucky = self._epoch
                    self._hang_up()
                raise

    def _connected(self, left_s: float) -> BlockingConnection:
        if self._exchange is not None and self._epoch < self._known():
            self._hang_up()
        if self._exchange is None:
            address = find_coordinator(self._client, self._group_id, self._unlucky, left_s)
            if address.leader_epoch < self._known():
                raise GroupCoordinatorNotAvailable(
                    f"broker {address.broker_id} is named as the coordinator of group {self._group_id!r} under epoch "
                    f"{address.leader_epoch}, and of epoch {self._known()} has been heard"
                )
            try:
                self._exchange = connect(self._client, address, self._client_id, left_s)
            except ClusterMismatch as error:  # it was started anew, and the broker's news are older
                raise BrokerNotAvailable(str(error)) from error
            self._epoch = address.leader_epoch
        return self._exchange

    def _hang_up(self) -> None:
        exchange, self._exchange = self._exchange, None
        if exchange is not None:
            exchange.close()

    def close(self) -> None:
        """Gives the connection back."""
        with self._lock:
            self._hang_up()
