"""A leader's view of its followers, and the rules for changing the in-sync replicas (ISR). This module does no I/O.

The leader proposes a new ISR, and the controller commits it if the partition epoch is still current (KIP-497). Each
member is named with its incarnation, because a restarted process may have lost what it acknowledged (KIP-903).

The controller may commit a proposal long before the leader learns of it, and may then elect any member. The high
watermark therefore waits for the *maximal ISR*, which contains the committed members and all proposed ones. A proposed
member still counts after a rejection, because the rejection may refer to the retry of a proposal that succeeded. Only a
new partition epoch ends all proposals.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.metadata.records import PartitionRecord
from rayqueue.common.protocol.replica import NO_PROBE
from rayqueue.errors import RayQueueError

UNKNOWN_OFFSET = -1


class FollowerSubscription(Protocol):
    """The stream on which the leader sends one partition to one follower."""

    has_consumers: bool

    @property
    def last_request_s(self) -> float:
        """The loop's time at which the follower last sent anything on the connection."""

    def wake(self) -> None:
        """Sends the new batches and offsets at the end of this loop iteration."""

    def close(self, error: RayQueueError) -> None:
        """Ends the stream and reports the reason to the follower."""


class FollowerState:
    """The progress of one incarnation of a follower in one leader epoch. Times are in seconds on the loop's clock.

    Attributes:
        end_offset: The follower holds the leader's log below this offset. It never exceeds the leader's log end.
        start_offset: The follower has deleted the records below this offset.
        subscription: The follower's current stream, or None. Only acknowledgements on this stream count.
        session_number: The number of the newest connection on which the follower has subscribed.
        caught_up_s: The last time at which the follower is known to have held the leader's whole log (KIP-16).
        probe: The last probe of the leader that the follower has acknowledged, or `NO_PROBE`.
    """

    __slots__ = (
        "_last_ack_s",
        "_leader_end_at_last_ack",
        "broker_id",
        "caught_up_s",
        "end_offset",
        "incarnation",
        "probe",
        "session_number",
        "start_offset",
        "subscription",
    )

    def __init__(self, broker_id: int, incarnation: str, now_s: float) -> None:
        self.broker_id = broker_id
        self.incarnation = incarnation
        self.end_offset = UNKNOWN_OFFSET
        self.start_offset = 0
        self.subscription: FollowerSubscription | None = None
        self.session_number = 0
        self.probe = NO_PROBE
        self.caught_up_s = now_s
        self._last_ack_s = now_s
        self._leader_end_at_last_ack = 2**63

    def acknowledge(self, end_offset: int, leader_end: int, now_s: float) -> None:
        """Records that the follower holds the log below `end_offset`."""
        self.end_offset = max(self.end_offset, min(end_offset, leader_end))
        if self.end_offset >= leader_end:
            self.caught_up_s = now_s
        elif self.end_offset >= self._leader_end_at_last_ack:
            self.caught_up_s = max(self.caught_up_s, self._last_ack_s)
        self._last_ack_s = now_s
        self._leader_end_at_last_ack = leader_end

    @property
    def last_contact_s(self) -> float:
        """The last time at which the follower sent something, or had nothing to acknowledge."""
        last_request_s = self._last_ack_s if self.subscription is None else self.subscription.last_request_s
        return max(self.caught_up_s, last_request_s)

    def close_subscription(self, error: RayQueueError) -> None:
        """Ends the follower's stream, if it has one."""
        subscription, self.subscription = self.subscription, None
        if subscription is not None:
            subscription.close(error)


class IsrTracker:
    """The followers and the ISR of a partition during one leader epoch.

    Args:
        broker_id: The leader.
        epoch_start_offset: The end of the leader's log when it was elected. A new leader's high watermark may be
            behind that of the previous leader, but the previous one cannot have exceeded this offset.
        config: The cluster's settings.

    Attributes:
        followers: The state of every other replica, by broker id.
        isr: The ISR that the metadata log has committed.
        maximal_isr: All replicas that may be in the controller's ISR.
    """

    def __init__(self, broker_id: int, epoch_start_offset: int, config: BrokerConfig) -> None:
        self.epoch_start_offset = epoch_start_offset
        self.followers: dict[int, FollowerState] = {}
        self.isr = self.maximal_isr = frozenset({broker_id})
        self.partition_epoch = -1
        self._broker_id = broker_id
        self._config = config
        self._proposal_pending = False
        self._retry_at_s = 0.0

    def update(self, record: PartitionRecord, incarnations: Mapping[int, str], now_s: float) -> list[FollowerState]:
        """Applies the partition's metadata, and returns the followers that were removed or have restarted."""
        if record.partition_epoch > self.partition_epoch:
            self.partition_epoch = record.partition_epoch
            self.isr = self.maximal_isr = frozenset((self._broker_id, *record.isr))
            self._proposal_pending = False
            self._retry_at_s = 0.0
        previous, self.followers = self.followers, {}
        for broker_id in sorted({*record.replicas, *record.isr} - {self._broker_id}):
            incarnation = incarnations.get(broker_id, "")
            if broker_id in previous and previous[broker_id].incarnation == incarnation:
                self.followers[broker_id] = previous.pop(broker_id)
            else:
                self.followers[broker_id] = FollowerState(broker_id, incarnation, now_s)
        return list(previous.values())

    def replicated_offset(self, leader_offset: int, min_insync_replicas: int) -> int:
        """Returns the offset below which every possible member of the ISR holds the log.

        The result is `UNKNOWN_OFFSET` while the ISR is smaller than `min.insync.replicas`. The high watermark then
        stays where it is, which keeps the replicas that have left eligible to lead (KIP-966).
        """
        is_small = len(self.isr) < min_insync_replicas  # This saves a call for each write.
        if is_small and not self._can_commit(min_insync_replicas):
            return UNKNOWN_OFFSET
        for broker_id, follower in self.followers.items():
            if follower.end_offset < leader_offset and broker_id in self.maximal_isr:
                leader_offset = follower.end_offset
        return leader_offset

    def acknowledged_probe(self, leader_probe: int, min_insync_replicas: int) -> int:
        """Returns the last probe that every possible member of the ISR has acknowledged.

        The result is `NO_PROBE` if waiting is useless. That is the case while the ISR is too small to commit, or while
        a member is disconnected.
        """
        if not self._can_commit(min_insync_replicas):
            return NO_PROBE
        for follower in self.members():
            if follower.subscription is None:
                return NO_PROBE
            leader_probe = min(leader_probe, follower.probe)
        return leader_probe

    def _can_commit(self, min_insync_replicas: int) -> bool:
        return len(self.isr) >= min(min_insync_replicas, len(self.followers) + 1)

    def members(self) -> list[FollowerState]:
        """Returns the followers in the maximal ISR."""
        return [follower for broker_id, follower in self.followers.items() if broker_id in self.maximal_isr]

    def propose(self, log_end: int, high_watermark: int, now_s: float) -> list[FollowerState] | None:
        """Returns the followers of a new ISR to send to the controller, or None if no proposal is due."""
        if self._proposal_pending or now_s < self._retry_at_s:
            return None
        followers = [
            follower
            for follower in self.followers.values()
            if not self._is_out_of_sync(follower, log_end, high_watermark, now_s)
            and (follower.broker_id in self.isr or self._may_join(follower, high_watermark))
        ]
        isr = frozenset((self._broker_id, *(follower.broker_id for follower in followers)))
        # Proposing the current ISR again raises the partition epoch, which removes rejected members of the maximal ISR.
        if isr == self.isr == self.maximal_isr:
            return None
        self._start_proposal(isr)
        return followers

    def _start_proposal(self, isr: frozenset[int]) -> None:
        self._proposal_pending = True
        self.maximal_isr |= isr

    def reject(self, partition_epoch: int, now_s: float) -> None:
        """Records that the controller rejected the proposal that was made in `partition_epoch`."""
        if partition_epoch == self.partition_epoch:
            self._proposal_pending = False
            self._retry_at_s = now_s + self._config.replica_fetch_backoff_ms / 1000

    def is_settled(self, log_end: int, now_s: float) -> bool:
        """Returns whether the passing of time cannot make a proposal due."""
        return now_s >= self._retry_at_s and all(follower.end_offset >= log_end for follower in self.members())

    def _is_out_of_sync(self, follower: FollowerState, log_end: int, high_watermark: int, now_s: float) -> bool:
        if follower.end_offset >= log_end:
            return False
        if now_s - follower.caught_up_s >= self._config.replica_lag_time_max_ms / 1000:
            return True
        # A slow follower keeps sending. One that sends nothing while records wait for it is unreachable.
        is_silent = now_s - follower.last_contact_s >= self._config.replica_socket_timeout_ms / 1000
        return is_silent and high_watermark < log_end

    def _may_join(self, follower: FollowerState, high_watermark: int) -> bool:
        """Returns whether the follower holds every record that this leader or an earlier one has committed."""
        required = max(high_watermark, self.epoch_start_offset)
        return follower.subscription is not None and follower.end_offset >= required
