"""Decides what a copy of a damaged backup leaves out, and keeps stages from starting over in that copy.

A damaged topic is left out as a whole, as if it had been deleted. The topics of the groups cannot be deleted, so only
their damaged partitions start empty. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection

from rayqueue.common.config.names import GROUPS_TOPIC, INTERNAL_TOPICS, SHARE_STATE_TOPIC, TRANSACTION_STATE_TOPIC
from rayqueue.common.metadata.records import Record, RemoveTopicRecord, RetentionHoldRecord, SalvageRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.groups import shard_of
from rayqueue.common.protocol.ledger import LEDGER_SUFFIX
from rayqueue.common.util.commands import advised
from rayqueue.errors import ConfigError, CorruptRemoteObject

_CONSEQUENCES = {
    GROUPS_TOPIC: "Their groups and stages have lost their offsets. Set them with 'rayqueue group seek'.",
    SHARE_STATE_TOPIC: "Their queues and share groups have lost the record of what they have delivered.",
}


def leave_out(state: ClusterState, damaged: Collection[tuple[bytes, int]]) -> tuple[list[Record], list[str]]:
    """Returns the records for the metadata of a copy without some partitions, and the warnings for the operator.

    Raises:
        CorruptRemoteObject: The state of the transactions is damaged.
    """
    partitions: dict[str, list[int]] = {}
    for topic_id, partition in sorted(damaged):
        partitions.setdefault(state.topics_by_id[topic_id].name, []).append(partition)
    if TRANSACTION_STATE_TOPIC in partitions:
        raise CorruptRemoteObject(
            f"The damage includes {TRANSACTION_STATE_TOPIC}, without which a copy could show half of a transaction."
        )
    lost_topics = sorted(partitions.keys() - INTERNAL_TOPICS)
    records: list[Record] = [RemoveTopicRecord(state.topics[name].topic_id) for name in lost_topics]
    warnings = [f"The topic {name!r} is damaged in the backup, and was left out." for name in lost_topics]
    for name, consequence in _CONSEQUENCES.items():
        if name in partitions:
            warnings.append(f"The partitions {partitions[name]} of {name} are damaged, and start empty. {consequence}")
    if GROUPS_TOPIC in partitions:
        earlier = state.salvage
        salvage = SalvageRecord(
            group_shards=sorted({*earlier.group_shards, *partitions[GROUPS_TOPIC]}),
            topic_ids=list(state.topics_by_id),
            lost_topics=sorted({*earlier.lost_topics, *lost_topics}),
            hold_epochs={group_id: hold.epoch for group_id, hold in state.holds.items()},
        )
        records.append(salvage)
    return records, warnings


def may_be_lost(state: ClusterState, group_id: str) -> bool:
    """Returns whether a salvage has left out the shard of a group."""
    shards = state.salvage.group_shards
    return bool(shards) and shard_of(group_id, len(state.topics[GROUPS_TOPIC].partitions)) in shards


def awaits_deployment(state: ClusterState, hold: RetentionHoldRecord) -> bool:
    """Returns whether a hold is all that remains of its stage. It keeps the backlog until the next deployment."""
    return may_be_lost(state, hold.group_id) and state.salvage.hold_epochs.get(hold.group_id) == hold.epoch


def check_first_deployment(state: ClusterState, group_id: str, source: str, has_offsets: bool) -> None:
    """Raises `ConfigError` if a stage that looks new could repeat its work from before a salvage.

    The caller has checked `may_be_lost`, and that the group has no stage.
    """
    if source == group_id + LEDGER_SUFFIX and source in state.salvage.lost_topics:
        raise ConfigError(
            f"This cluster was salvaged from a backup in which the ledger {source!r} was damaged, so the source cannot "
            "continue. Deploy it under another name to let it read all of its input again."
        )
    topic = state.topics.get(source)
    if has_offsets or topic is None or topic.topic_id not in state.salvage.topic_ids:
        return
    seek = advised("group seek", group_id, topic=source, to="start")
    advice = f"To process all records, run {seek}, and deploy it again."
    if (hold := state.holds.get(group_id)) and hold.topic_id == topic.topic_id and hold.offsets:
        offsets = [f"{source}:{partition}={offset}" for partition, offset in enumerate(hold.offsets)]
        seek = advised("group seek", group_id, *offsets)
        advice += f" To repeat only about the last ten seconds of its work, run {seek} instead."
    raise ConfigError(
        f"This cluster was salvaged from a backup with damaged offsets, so the stage of the group {group_id!r} may "
        f"have lost its position. {advice}"
    )
