"""`Throttle`, which applies the quotas of a client to one of its connections."""

from __future__ import annotations

from rayqueue.common.network.framing import REQUEST_HEADER, REQUEST_HEADER_END, SIZE
from rayqueue.common.security.quotas import QuotaType
from rayqueue.server.network.peer_identity import PeerIdentity
from rayqueue.server.network.quotas import ClientQuotaManager, ClientQuotas
from rayqueue.server.network.scheduler import CpuShare, Principal

# A throttled request notices within this time that its quota has changed, or that its client has disconnected.
QUOTA_CHECK_INTERVAL_S = 0.5


class Throttle:
    """Charges the time of a connection to its quota, and computes how long its requests must wait.

    Attributes:
        quotas: The quotas that apply to the peer, or None if there are none.
    """

    def __init__(self, manager: ClientQuotaManager, peer: PeerIdentity, share: CpuShare) -> None:
        self.quotas: ClientQuotas | None = None
        self._manager = manager
        self._peer = peer
        self._share = share
        self._prepaid_bytes = 0

    def update(self) -> None:
        """Looks up the quotas again. Call it after a change of the peer's identity or of the configured quotas."""
        peer = self._peer
        self._share.used_s = 0.0
        self._prepaid_bytes = 0
        self.quotas = self._manager.quotas_of(peer.user, peer.client_id) if peer.principal is Principal.CLIENT else None

    def delay_s(self, key: int) -> float:
        """Returns the time for which the next request of the API with this key must wait, in seconds."""
        if (quotas := self.quotas) is None:
            return 0.0
        self.record_request_time()
        metered = self._manager.metered.get(key, QuotaType.REQUEST)
        return max(quotas.delay_s(QuotaType.REQUEST), quotas.delay_s(metered))

    def frame_delay_s(self, frame: memoryview) -> float:
        """Returns `delay_s` for the request in a frame. Native and Kafka requests both start with their API key."""
        if self.quotas is None or len(frame) < REQUEST_HEADER_END:
            return 0.0
        return self.delay_s(REQUEST_HEADER.unpack_from(frame, SIZE.size)[0])

    def prepay(self, start: memoryview, size: int) -> None:
        """Charges a large produce request before it is read, so that the client's other connections wait for it.

        A client could otherwise start any number of requests on separate connections before it has a debt.
        """
        key = REQUEST_HEADER.unpack_from(start, SIZE.size)[0]
        if self.quotas is not None and self._manager.metered.get(key) is QuotaType.PRODUCE:
            self.quotas.record(QuotaType.PRODUCE, size)
            self._prepaid_bytes = size

    def record_produced(self, size: int) -> None:
        """Charges the bytes of a produce request, except those that `prepay` has charged."""
        if self.quotas is not None:
            self.quotas.record(QuotaType.PRODUCE, size - self._prepaid_bytes)
            self._prepaid_bytes = 0

    def refund(self) -> None:
        """Undoes `prepay` for a request that will not be handled."""
        self.record_produced(0)

    def record_request_time(self) -> None:
        """Charges the time of the finished steps. The connection may never send another request."""
        if self.quotas is not None:
            self.quotas.record(QuotaType.REQUEST, self._share.used_s)
            self._share.used_s = 0.0
