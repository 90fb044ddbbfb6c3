"""Rebuilds the metadata quorum from one coordinator, after a majority of the voters has been lost permanently.

The survivor's log can lack the last changes that the lost majority committed. Other processes may have acted on those
changes, so the recovery distrusts everything that such a change could have affected:

* All epochs and the next producer id skip ahead, so that none of them is used twice.
* The ISR of a partition may be outdated. The surviving replicas therefore compare their logs to elect a leader, as they
  do after a power failure (KIP-966).

A partition with fewer in-sync replicas than `min.insync.replicas` can be neither written nor read to its end. The
recovery therefore lowers that setting where it is necessary, and the controller restores it when the topic has healed.
"""

# Decision: `quorum recover` lowers the setting to the number of surviving replicas, and the controller restores it when
#   the topic has healed.
# Reason: The high watermark does not advance below the minimum (KIP-966). A new leader could not even report its end
#   offset, so the surviving records would be unreadable until new nodes had joined.
# Cost: Until then, acknowledged records have fewer copies than the topic asks for. The confirmation states this.

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from itertools import chain

from msgspec.structs import replace

from rayqueue.common.metadata.records import (
    NO_LEADER,
    BrokerDrainRecord,
    BrokerFencingRecord,
    ConfigRecord,
    LoweredMinIsrRecord,
    PartitionRecord,
    ProducerIdsRecord,
    Record,
    UncleanReplica,
    UnregisterCoordinatorRecord,
    decode_record,
    split_batch,
)
from rayqueue.common.metadata.state import MIN_INSYNC_REPLICAS, ClusterState, MetadataImage, effective_configs
from rayqueue.common.metadata.voter import Voter
from rayqueue.common.protocol.controller import DrainReason
from rayqueue.server.controller.partitions import clear_elrs, partition_name
from rayqueue.server.raft.log import RaftLog
from rayqueue.server.raft.messages import RECORDS, Membership, PersistentState, RaftSnapshot

EPOCH_GAP = 10_000
PRODUCER_ID_GAP = 10_000_000


@dataclass(frozen=True)
class QuorumRecovery:
    """The consequences of `rayqueue.cluster.recover_quorum`.

    Attributes:
        coordinator_id: The coordinator whose metadata is kept.
        lost_coordinators: The voters that are given up.
        lost_brokers: The brokers whose directories are on no live node.
        offline_partitions: The partitions that stay offline, because all their in-sync replicas are on those brokers.
        degraded_topics: The topics that have fewer surviving replicas than `min.insync.replicas`. That setting is
            lowered until their replicas have been recreated.
    """

    coordinator_id: int
    lost_coordinators: list[int]
    lost_brokers: list[int]
    offline_partitions: list[str]
    degraded_topics: list[str]


def replay_log(log: RaftLog) -> MetadataImage:
    """Returns the image of a stored log, including its uncommitted entries. Raises the same errors as `recover`."""
    image = MetadataImage.load(log.snapshot.data)
    for entry in log.between(log.snapshot.index + 1, log.end):
        for data in split_batch(entry.payload) if entry.kind == RECORDS else ():
            image.replay(decode_record(data))
    return image


def recover(stored: PersistentState, me: Voter, brokers: Collection[int]) -> tuple[RaftSnapshot, QuorumRecovery]:
    """Returns a snapshot that replaces the survivor's log and makes it the only voter, and the consequences.

    Args:
        stored: The survivor's log. Its uncommitted entries are kept, because the lost majority may have committed them.
        me: The survivor's identity.
        brokers: The ids of the brokers whose directories still exist.

    Raises:
        CorruptRecord: The log cannot be replayed.
        UnsupportedVersion: The log's feature level is too high for this release.
    """
    log = RaftLog(stored)
    image = replay_log(log)
    state = image.state
    lost_brokers = [broker.broker_id for broker in state.brokers_in_use() if broker.broker_id not in brokers]
    offline = [partition_name(state, one) for _, one in state.partitions() if not _survivors(one, brokers)]
    lost_coordinators = sorted(voter.coordinator_id for voter in log.membership.voters if voter != me)

    for record in chain(_recovery_records(state, brokers, lost_brokers), _lower_min_isr(state, brokers)):
        image.replay(record)
    degraded = sorted(state.topics_by_id[topic_id].name for topic_id in state.lowered_min_isr)
    epoch = max(stored.epoch, log.last_epoch) + EPOCH_GAP
    snapshot = RaftSnapshot(log.end + 1, epoch, Membership((me,)), image.dump())
    return snapshot, QuorumRecovery(me.coordinator_id, lost_coordinators, lost_brokers, offline, degraded)


def _survivors(partition: PartitionRecord, brokers: Collection[int]) -> list[int]:
    """Returns the surviving replicas, or an empty list if none of them is known to have all committed records."""
    survivors = [replica for replica in partition.replicas if replica in brokers and replica not in partition.suspect]
    return [] if partition.candidates.isdisjoint(survivors) else survivors


def _recovery_records(state: ClusterState, brokers: Collection[int], lost_brokers: list[int]) -> list[Record]:
    # The survivor is unregistered too, because it may have been retiring. It registers again when it starts.
    records: list[Record] = [UnregisterCoordinatorRecord(coordinator_id) for coordinator_id in state.coordinators]
    records.append(ProducerIdsRecord(state.next_producer_id + PRODUCER_ID_GAP))
    for broker_id in lost_brokers:
        records.append(BrokerFencingRecord(broker_id, True))
        if state.drain_reason(broker_id) is not DrainReason.REMOVAL:
            records.append(BrokerDrainRecord(broker_id, DrainReason.NODE_LOSS))
    for _, partition in state.partitions():
        record = replace(
            partition,
            leader_epoch=partition.leader_epoch + EPOCH_GAP,
            partition_epoch=partition.partition_epoch + EPOCH_GAP,
        )
        if survivors := _survivors(partition, brokers):
            record = replace(record, leader=NO_LEADER, isr=[], elr=[], unclean=list(map(UncleanReplica, survivors)))
        records.append(record)
    return records


def _lower_min_isr(state: ClusterState, brokers: Collection[int]) -> Iterator[Record]:
    for topic_id, topic in state.topics_by_id.items():
        fewest = min(filter(None, (len(_survivors(partition, brokers)) for partition in topic.partitions)), default=0)
        if 0 < fewest < state.min_insync_replicas(topic_id):
            lowered = LoweredMinIsrRecord(topic_id, topic.overrides.get(MIN_INSYNC_REPLICAS))
            lowered = state.lowered_min_isr.get(topic_id, lowered)  # An earlier recovery has the original value.
            yield ConfigRecord(topic_id, MIN_INSYNC_REPLICAS, str(fewest))
            yield lowered
            yield from clear_elrs(topic.partitions, fewest)


def restore_min_isr(state: ClusterState) -> list[Record]:
    """Returns the records that restore `min.insync.replicas` for the topics that have enough in-sync replicas again."""
    records: list[Record] = []
    for topic_id, lowered in state.lowered_min_isr.items():
        topic = state.topics_by_id[topic_id]
        overrides = {} if lowered.previous is None else {MIN_INSYNC_REPLICAS: lowered.previous}
        minimum = int(effective_configs(overrides, state.topic_defaults, topic.smallest_factor)[MIN_INSYNC_REPLICAS])
        if all(len(partition.isr) >= minimum for partition in topic.partitions):
            records.append(ConfigRecord(topic_id, MIN_INSYNC_REPLICAS, lowered.previous))
    return records
