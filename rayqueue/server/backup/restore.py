"""Chooses a backup, claims its store, and turns it into metadata and logs. The functions block.

`actors.deployment.restore` calls them in the right order and on the right nodes.

A restore takes these steps. A name from a store must never lead out of the directory in which it is used.

1. Each broker's node downloads and checks its pieces. If a running owner deletes one, the restore moves on to the
   newest backup, and keeps what it has downloaded. Nothing in the store has changed yet. Plain pieces of small batches
   are compressed on the node's disk.
2. The restore claims the next generation with an entry. The entry keeps the clean mark, so the restore can be repeated.
   It raises the *counters* of the epochs and ids by a gap. Each entry carries the counters on, so the gap only has to
   cover what one owner uses after its last entry.
3. It fences the journals of the tiered topics, and publishes the cut's files as their newest manifests.
4. The nodes build the logs. They compress each segment when it closes, and a last segment of 1 MiB or more. They then
   rename their directories into place. The coordinator's directory is last. Without it, the next start discards the
   brokers' directories, which are marked until their first use.
5. The restored cluster starts sealed. Of two clusters that restore at once, only the one with the newest claim can
   write the entry that ends its seal.

A copy skips steps 2, 3 and 5. A restore of a backup without the mark is a *rollback*, and needs the operator's consent.
It is recorded like an unclean election of every partition.
"""

from __future__ import annotations

import ipaddress
import logging
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter

from msgspec import UNSET
from msgspec.structs import replace

from rayqueue.common.config.broker import DEFAULT_REPLICAS_MAX
from rayqueue.common.config.names import is_topic_name
from rayqueue.common.format.backup import (
    BackupEntry,
    BackupIndex,
    BackupStore,
    Counters,
    Extent,
    SegmentTimes,
    StoredLog,
    batches_of,
    slices_of,
)
from rayqueue.common.format.batch_header import entry_at
from rayqueue.common.format.ipc import LogBatch
from rayqueue.common.format.log.batches import gap_batch, is_gap
from rayqueue.common.format.tiered.store import ObjectExists, ObjectMissing
from rayqueue.common.metadata.records import (
    NEW_TOPICS,
    BackupRecord,
    BrokerFencingRecord,
    BrokerRecord,
    ClusterSizeRecord,
    ConfigRecord,
    IntendedFactorRecord,
    LoweredMinIsrRecord,
    PartitionRecord,
    ProducerIdsRecord,
    Record,
    RegistryIdsRecord,
    RestoreRecord,
    SettingsRecord,
    decode_record,
)
from rayqueue.common.metadata.state import MIN_INSYNC_REPLICAS, ClusterState, MetadataImage
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.common.text.passwords import without_secrets
from rayqueue.common.util.clock import utc_text
from rayqueue.common.util.files import storage_errors
from rayqueue.errors import ConfigError, CorruptRemoteObject, RemoteLogFenced
from rayqueue.server.controller.placement import ReplicaPlacer
from rayqueue.server.controller.recovery import PRODUCER_ID_GAP
from rayqueue.server.controller.settings import BACKUP_URI, RestoreMode, StartSettings, plan_start
from rayqueue.server.storage.compression import compress_segment, waiting_segments
from rayqueue.server.storage.log import Log

logger = logging.getLogger(__name__)

# An owner is assumed to use fewer values than these after its last entry. They allow more than 20,000 restores.
GAPS = Counters(epoch=100_000, producer_id=PRODUCER_ID_GAP, metadata_index=1_000_000_000, schema_id=10_000)
# From this size on, the last segment of a log is compressed too. Those of many partitions could otherwise fill a disk.
LARGE_SEGMENT_BYTES = 1 << 20


@dataclass(frozen=True)
class ChosenBackup:
    """The backup that a restore uses.

    Attributes:
        entry: The newest entry, without any backup that is newer than the chosen one.
        index: The content of the first backup of `entry`.
        relocated: The tiered directories to which `relocate` has pointed the index.
    """

    uri: str
    entry: BackupEntry
    index: BackupIndex
    relocated: frozenset[str] = frozenset()

    def state(self) -> ClusterState:
        """Returns the metadata of the cut. Raises `UnsupportedVersion` if a newer release has written it."""
        state = ClusterState()
        state.replay_all(map(decode_record, self.index.records))
        self._check_names(state)
        # A restore raises a lower level, as the start of a stopped cluster does.
        state.feature_level = max(state.feature_level, THIS_RELEASE.min_level)
        return state

    def _check_names(self, state: ClusterState) -> None:
        """Raises `CorruptRemoteObject` for a name that must not become a path. A writer to the store can forge one."""
        names = [topic.name for topic in state.topics_by_id.values()]
        names += filter(None, [self.entry.cluster_id, self.entry.owner])
        invalid = [name for name in names if not is_topic_name(name)]
        uris = [remote.uri for remote in state.remote_logs.values()]
        for uri in (*uris, *state.remote_deletions, *(topic.uri for topic in state.restore.abandoned)):
            if "\0" in uri or ".." in uri.split("/") or not (uri.startswith("/") or "://" in uri):
                invalid.append(without_secrets(uri))
        if invalid:
            raise CorruptRemoteObject(f"The backup in {self.uri} has the invalid name {invalid[0]!r:.300}.")


# The store


def choose_backup(store: BackupStore, mode: RestoreMode | None, at_ms: int | None = None) -> ChosenBackup | None:
    """Returns the backup to restore, or None if a new cluster should start. It changes nothing.

    `at_ms` is the argument `restore_at` of a copy, in milliseconds since the epoch.

    Raises:
        ConfigError: The mode does not allow the restore, or it needs a backup that does not exist.
        CorruptRemoteObject: The journal or the index is damaged.
        RemoteStorageError: The store has failed.
        UnsupportedVersion: A newer release has written the backup.
    """
    while True:
        entry = _entry_for(store, mode, at_ms)
        if entry is None:
            if mode not in (None, "force"):
                raise ConfigError(f"{store.uri} has no backup, and restore={mode!r} needs one. Check backup.uri.")
            return None
        if mode is None and not entry.has_shut_down:
            raise ConfigError(
                f"The cluster that owns the backup in {store.uri} has not shut down cleanly, so it may still be "
                f"running. Its last backup is from {utc_text(entry.backups[0].taken_ms)}. To move the cluster, shut it "
                "down first. To test the backup, pass restore='copy' (--restore copy). If the cluster is lost, pass "
                "restore='force' (--restore force), which gives up its later writes. If you have given the cluster "
                "another backup.uri, pass that one instead."
            )
        try:
            return ChosenBackup(store.uri, entry, store.read_index(entry.backups[0]))
        except ObjectMissing:
            if is_newest(store, entry):  # Otherwise a running owner has deleted the backup.
                raise


def _entry_for(store: BackupStore, mode: RestoreMode | None, at_ms: int | None) -> BackupEntry | None:
    """Returns the newest entry, with the wanted instant as its first backup."""
    if at_ms is None:
        return previous_entry(store) if mode == "previous" else store.newest()
    try:
        entry = store.newest()
    except CorruptRemoteObject:  # The entry before it lists the older instants too.
        entry = previous_entry(store)
    if entry is None or entry.backups[0].taken_ms <= at_ms:
        return entry
    for backup in entry.instants:
        if backup.taken_ms <= at_ms:
            return replace(entry, backups=(backup,), has_shut_down=False)
    times = ", ".join(utc_text(backup.taken_ms, "milliseconds") for backup in reversed(entry.instants))
    raise ConfigError(
        f"The backup in {store.uri} has no instant up to {utc_text(at_ms, 'milliseconds')}. "
        f"Pass one of its instants as restore_at: {times}. "
        "The setting backup.retention.ms determines how long they stay."
    )


def previous_entry(store: BackupStore) -> BackupEntry | None:
    """Returns the newest entry without its first backup. If that entry is damaged, an older one takes its place."""
    sequences = sorted(store.journal.sequences(), reverse=True)
    for skipped, sequence in enumerate(sequences):
        try:
            entry = store.journal.read(sequence)
        except CorruptRemoteObject as error:
            logger.warning("Skipping an entry of the backup: %s", error)
            continue
        counters = entry.counters
        for _ in range(skipped):  # Each damaged entry may have been the claim of a restore.
            counters = _raised(counters, is_rollback=True)
        # The last backup is the only one if an earlier attempt of this restore has already dropped the newest.
        backups = entry.backups[:1] if skipped else entry.backups[-1:]
        if skipped and entry.stored_history is not UNSET:  # The backup before it may be a clean end.
            entry = replace(entry, stored_history=replace(entry.history, older=entry.instants[1:]))
        return replace(entry, sequence=sequences[0], backups=backups, counters=counters, has_shut_down=False)
    return store.newest()


def is_newest(store: BackupStore, entry: BackupEntry) -> bool:
    """Returns whether an entry has no successor."""
    return max(store.journal.sequences(), default=0) <= entry.sequence


def _raised(counters: Counters, is_rollback: bool) -> Counters:
    return Counters(
        epoch=counters.epoch + GAPS.epoch,
        producer_id=counters.producer_id + GAPS.producer_id,
        metadata_index=counters.metadata_index + GAPS.metadata_index,
        schema_id=counters.schema_id + GAPS.schema_id if is_rollback else counters.schema_id,
    )


def next_generation(chosen: ChosenBackup, owner: str) -> ChosenBackup:
    """Returns the backup with the entry by which a restore takes the store. A copy never writes that entry."""
    entry = chosen.entry
    sequence = entry.sequence + 1
    counters = _raised(entry.counters, is_rollback=not entry.has_shut_down)
    claim = replace(entry, sequence=sequence, generation=sequence, owner=owner, counters=counters)
    return ChosenBackup(chosen.uri, claim, chosen.index)


def claim(store: BackupStore, mode: RestoreMode | None, owner: str) -> ChosenBackup:
    """Starts a new generation, which fences all earlier owners. It raises the errors of `choose_backup`."""
    while True:
        chosen = choose_backup(store, mode)
        if chosen is None:
            raise CorruptRemoteObject(f"The backup in {store.uri} has disappeared during its restore.")
        claimed = next_generation(chosen, owner)
        try:
            store.journal.append(claimed.entry)
        except ObjectExists:
            continue
        return claimed


def check_claim(store: BackupStore, entry: BackupEntry) -> None:
    """Raises `RemoteLogFenced` if another restore has claimed the store after this entry."""
    if not is_newest(store, entry):
        raise RemoteLogFenced(
            f"Another cluster is restoring the backup in {store.uri} too, and has become its owner. Use that cluster, "
            "or pass restore='copy' (--restore copy)."
        )


# The metadata


def restored_settings(chosen: ChosenBackup, request: StartSettings, is_copy: bool) -> SettingsRecord:
    """Returns the stored settings with the changes of the start. It raises the errors of `plan_start`.

    The settings that name the addresses or the labels of the old nodes apply only if the start repeats them.
    """
    state = chosen.state()
    values = dict(state.settings.values)
    if _is_address_of_one_node(values.get("listen.host")):
        del values["listen.host"]
    if "{" not in values.get("internal.advertised.host", ""):
        values.pop("internal.advertised.host", None)
    if _is_address_of_one_node(values.get("external.listen.host")):
        values["external.listen.host"] = "127.0.0.1"  # Without the setting, the listener would use all addresses.
    if is_copy:
        del values[BACKUP_URI]
    state.replay(replace(state.settings, values=values, node_selector={}))
    state.replay(replace(state.restore, copied_from=chosen.uri if is_copy else ""))
    return plan_start(state, request)


def _is_address_of_one_node(host: str | None) -> bool:
    if host is None or host == "localhost":
        return False
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return True
    return not (address.is_loopback or address.is_unspecified)


def restored_image(
    claimed: ChosenBackup, settings: SettingsRecord, brokers: Sequence[BrokerRecord], is_copy: bool
) -> MetadataImage:
    """Returns the metadata of the new cluster.

    Args:
        claimed: The result of `claim` or of `next_generation`.
        settings: The result of `restored_settings`.
        brokers: The new brokers.
        is_copy: Whether the new cluster leaves the store to its owner. Its cluster id is then the id of the restore.
    """
    entry = claimed.entry
    counters = entry.counters
    old = claimed.state()
    restore = RestoreRecord(
        owner=entry.owner,
        epoch=counters.epoch,
        rollback_epoch=old.restore.rollback_epoch if entry.has_shut_down else counters.epoch,
        copied_from=claimed.uri if is_copy else "",
        rollback_producer_id=old.restore.rollback_producer_id if entry.has_shut_down else counters.producer_id,
        original_stores=old.restore.original_stores,
        original_namespaces=old.restore.original_namespaces,
    )
    old.cluster_id = entry.owner if is_copy else entry.cluster_id
    image = MetadataImage()
    state = image.state
    state.replay_all(brokers)
    placer = ReplicaPlacer(state)
    reduced: dict[bytes, int] = {}
    for record in old.snapshot_records():
        if isinstance(record, PartitionRecord):
            topic = old.topics_by_id[record.topic_id]
            if record.partition == 0:
                placer.begin_topic(topic.overrides, len(topic.partitions))
            factor = max(len(record.target or record.replicas), old.intended_factors.get(record.topic_id, 0))
            if factor > len(brokers):
                reduced[record.topic_id] = max(factor, reduced.get(record.topic_id, 0))
            state.replay(_placed(record, placer, min(factor, len(brokers)), restore))
        elif isinstance(record, LoweredMinIsrRecord):  # It is lowered again below if the brokers are still too few.
            state.replay(ConfigRecord(record.topic_id, MIN_INSYNC_REPLICAS, record.previous))
        elif not isinstance(record, IntendedFactorRecord):
            state.replay(record)
    if (default_factor := _default_factor(old)) > len(brokers):
        reduced[NEW_TOPICS] = default_factor
    state.replay_all(IntendedFactorRecord(*item) for item in reduced.items())
    state.replay_all([*settings.stored_form(state.settings), restore, ClusterSizeRecord(len(brokers))])
    state.replay_all([ProducerIdsRecord(counters.producer_id), RegistryIdsRecord(counters.schema_id)])
    state.replay_all(BrokerFencingRecord(broker.broker_id, True) for broker in brokers)
    state.replay_all(_lowered_min_isr(state))
    if not is_copy:
        taken_ms = entry.backups[0].taken_ms
        state.replay(BackupRecord(claimed.uri, entry.sequence, entry.sequence, taken_ms, seal=entry.owner))
    image.end = counters.metadata_index
    return image


def _default_factor(old: ClusterState) -> int:
    """Returns the default replication factor of the cluster at its full size. A backup has no records of brokers."""
    by_size = min(DEFAULT_REPLICAS_MAX, max(old.size, len(old.replica_counts)))
    return old.intended_factors.get(NEW_TOPICS) or old.config.default_replication_factor or by_size


def _placed(old: PartitionRecord, placer: ReplicaPlacer, factor: int, restore: RestoreRecord) -> PartitionRecord:
    """Returns a partition on the new brokers. All its replicas are in sync, because each one gets the whole log."""
    replicas, slot = placer.place(factor)
    return PartitionRecord(
        topic_id=old.topic_id,
        partition=old.partition,
        replicas=replicas,
        slot=slot,
        isr=sorted(replicas),
        elr=[],
        leader=replicas[0],
        leader_epoch=restore.epoch,
        partition_epoch=restore.epoch,
        unclean_epoch=restore.epoch if restore.rollback_epoch == restore.epoch else old.unclean_epoch,
        loss_epoch=old.loss_epoch,
    )


def _lowered_min_isr(state: ClusterState) -> list[Record]:
    """Keeps the topics writable that have fewer replicas now. See `controller.recovery`."""
    records: list[Record] = []
    for topic_id, topic in state.topics_by_id.items():
        if state.min_insync_replicas(topic_id) > topic.smallest_factor:
            lowered = LoweredMinIsrRecord(topic_id, topic.overrides.get(MIN_INSYNC_REPLICAS))
            records.append(ConfigRecord(topic_id, MIN_INSYNC_REPLICAS, str(topic.smallest_factor)))
            records.append(lowered)
    return records


def without_expiry(state: ClusterState) -> list[Record]:
    """Returns the records that keep a copy of an older instant from deleting its records by today's clock."""
    records: list[Record] = []
    for topic in state.topics.values():
        config = state.topic_config(topic)
        if config.deleted and config.retention_ms >= 0:
            records.append(ConfigRecord(topic.topic_id, "retention.ms", "-1"))
    return records


# The logs


def fill_log(log: Log, stored: StoredLog, read: Callable[[Extent], bytes], now_ms: int, compresses: bool) -> None:
    """Writes a partition of a backup to a new log. The caller must close the log, which makes it durable.

    The segments get the boundaries and the ages of the original ones, so that retention and compaction continue. With
    `compresses`, each closed segment is compressed before the next slice is written.

    Raises:
        StorageError: The disk is full or has failed, or the pieces do not form the log.
    """
    is_empty = True
    for piece in stored.pieces:
        start = max(stored.start_offset, log.end_offset)
        for entries, data in slices_of(piece.extent, read(piece.extent)):
            if compresses and log.rolled:
                _compress_closed_segments(log)
            if stored.segments and _continue_segment(log, entries, data, stored.segments):
                continue
            batches = [batch for batch in batches_of(entries, data) if batch.header.last_offset >= start]
            if not batches:
                continue
            if is_empty:
                _start_at(log, batches[0].header.base_offset, stored)
                is_empty = False
            batches[0] = _continuing(log, batches[0])
            if stored.segments:
                _append_in_segments(log, batches, stored.segments)
            else:
                _append_by_timestamps(log, batches, now_ms)
    if is_empty:
        _start_at(log, stored.start_offset, stored)
    if log.start_offset > stored.start_offset or log.end_offset != stored.end_offset:
        raise CorruptRemoteObject(f"The pieces of the backup do not cover the log in {log.directory}.")
    if stored.producers is not None:
        # The snapshot must precede the last checkpoint, whose sync of the directory makes its name durable.
        log.write_snapshot(stored.start_offset, read(stored.producers), durable=True)
    log.high_watermark = stored.end_offset
    log.delete_before(stored.start_offset)
    if compresses:
        if log.segments and log.segments[-1].size >= LARGE_SEGMENT_BYTES:
            log.roll()  # If the segment stays plain, the broker appends to it again.
        _compress_closed_segments(log)
    if log.segments and stored.compacted_offset:
        with log.lock:
            log.mark_compacted(min(stored.compacted_offset, log.flush()))
    with storage_errors(f"Failed to set the times of the segments in {log.directory}"):
        for segment in log.segments:
            if stored.segments:
                original = _segment_at(stored.segments, segment.next_offset - 1)
                log.files.set_modified_ms(segment.data_path, original.appended_ms)
            # The last segment stays new, or the state of a running producer with old timestamps would expire.
            elif segment is not log.segments[-1] and segment.load_timestamps().largest >= 0:
                log.files.set_modified_ms(segment.data_path, segment.appended_ms)


def _compress_closed_segments(log: Log) -> None:
    log.rolled = False
    log.high_watermark = log.end_offset
    for segment in waiting_segments(log):
        compress_segment(log, segment)


def _segment_at(segments: Sequence[SegmentTimes], offset: int) -> SegmentTimes:
    return segments[bisect_right(segments, offset, lo=1, key=attrgetter("base_offset")) - 1]


def _continue_segment(log: Log, entries: bytes, data: memoryview, segments: Sequence[SegmentTimes]) -> bool:
    """Appends a whole slice if it continues the segment that is being restored, and returns whether it does."""
    segment = _segment_at(segments, entry_at(entries, -1).last_offset)
    return segment.base_offset < log.end_offset and log.append_unchanged(entries, data, segment.created_ms)


def _append_in_segments(log: Log, batches: list[LogBatch], segments: Sequence[SegmentTimes]) -> None:
    for segment, group in groupby(batches, lambda batch: _segment_at(segments, batch.header.last_offset)):
        if log.end_offset <= segment.base_offset:
            log.roll()
        log.append(list(group), segment.created_ms)


def _append_by_timestamps(log: Log, batches: list[LogBatch], now_ms: int) -> None:
    """Takes the timestamps as the times of the appends, for a backup that lacks the times of the segments."""
    for second, group in groupby(batches, lambda batch: batch.header.max_timestamp // 1000):
        time_ms = log.segments[-1].appended_ms if log.segments else 0
        if second * 1000 <= now_ms:  # One timestamp in the future must not keep all later records young.
            time_ms = max(time_ms, second * 1000)
        log.roll_if_due(time_ms)
        log.append(list(group), time_ms)


def _start_at(log: Log, offset: int, stored: StoredLog) -> None:
    if offset or stored.tombstone_horizon:
        log.reset(offset, stored.tombstone_horizon)


def _continuing(log: Log, batch: LogBatch) -> LogBatch:
    """Shortens a gap batch that starts before the end of the log."""
    header = batch.header
    if header.base_offset >= log.end_offset or not is_gap(header):
        return batch
    schema = log.schemas.stored(header.layout)
    return gap_batch(
        schema, header.layout, log.end_offset, header.last_offset, header.leader_epoch, header.max_timestamp
    )
