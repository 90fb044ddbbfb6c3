"""Writes the data directories of a cluster from its backup, before any server starts.

A cluster on Ray and an `InProcessCluster` share this code. Each broker's node works in a staging directory::

    <data_dir>/restore-<broker id>/
        pieces/        the downloaded pieces, which a repeated restore uses again. A shorter file is a zstd frame.
        broker/        becomes <data_dir>/<broker id>
        coordinator/   becomes <data_dir>/coordinator-0, which completes the restore

A broker's directory has the file `UNUSED_FILE` until the broker first starts. If no coordinator's directory exists,
such a directory is left from an interrupted restore, and the next start discards it. A restore replaces nothing.
"""

# Decision: A restore writes all replicas before any server starts, and checks all pieces before it claims the store.
# Reason: The servers need no state for an incomplete restore, and a damaged backup fences no cluster.
# Cost: The restore downloads each byte once for each replica, and writes it twice.

from __future__ import annotations

import contextlib
import logging
import shutil
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import zip_longest
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import google_crc32c

from rayqueue.actors.partition_replica import ShutdownState, shutdown_file_in
from rayqueue.actors.runtime.coordinator_directory import CoordinatorIdentity
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.backup import BackupStore, Extent, PartitionKey, StoredLog, count_batches, extents_by_object
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.format.schema.schema_changes import SchemaDefinition
from rayqueue.common.format.tiered.retries import StorePool
from rayqueue.common.metadata import salvage
from rayqueue.common.metadata.records import BrokerRecord
from rayqueue.common.metadata.state import ClusterState, MetadataImage
from rayqueue.common.metadata.voter import Voter
from rayqueue.common.util.clock import utc_text, wall_ms
from rayqueue.common.util.commands import advised
from rayqueue.common.util.files import OsFiles, replace_file, storage_errors
from rayqueue.errors import CorruptRemoteObject, StorageError
from rayqueue.server.backup import restore, tiered
from rayqueue.server.backup.compression import compress_batches, decompress
from rayqueue.server.backup.pieces import may_compress
from rayqueue.server.backup.relocation import relocate
from rayqueue.server.backup.restore import ChosenBackup
from rayqueue.server.controller.settings import COPY_MODES, RestoreMode, StartSettings
from rayqueue.server.raft.messages import InstallSnapshot, Membership, RaftSnapshot
from rayqueue.server.raft.storage import RaftStorage
from rayqueue.server.replication.log_directories import partition_directory
from rayqueue.server.storage.data_files import (
    IDENTITY_FILE,
    UNUSED_FILE,
    BrokerIdentity,
    make_private_directory,
    read_file,
    write_file,
    write_json,
)
from rayqueue.server.storage.disk_space import DiskSpace
from rayqueue.server.storage.log import Log, marker_path

log = logging.getLogger("rayqueue.cluster")


# The work of a node is divided into calls of about this size, between which the progress is shown.
STEP_BYTES = 256 << 20
STEP_ITEMS = 200
THREADS = 8
PROGRESS_INTERVAL_S = 2.0


@dataclass(frozen=True)
class NewBroker:
    """A broker of the restored cluster. The other attributes are those of `BrokerRecord`.

    Attributes:
        data_dir: The absolute path of the data directory on its node.
    """

    broker_id: int
    data_dir: str
    node_id: str
    pool_size: int
    zone: str = ""

    @property
    def staging(self) -> Path:
        return Path(self.data_dir, f"restore-{self.broker_id}")


class RunOnNodes(Protocol):
    def __call__[T](self, calls: Sequence[tuple[str, Callable[[], T]]]) -> list[T]:
        """Runs each function on the node with the given id, and returns the results or raises an error."""


def run_here[T](calls: Sequence[tuple[str, Callable[[], T]]]) -> list[T]:
    """Implements `RunOnNodes` for a cluster in this process."""
    return [function() for _, function in calls]


def has_used_directory(data_dir: Path) -> bool:
    """Returns whether a data directory has a coordinator, or a broker that has ever started."""
    return any(not (path.parent / UNUSED_FILE).exists() for path in data_dir.glob(f"*/{IDENTITY_FILE}"))


def discard_unused(data_dir: str) -> None:
    """Removes the brokers' directories of an interrupted restore. No node may have a coordinator's directory."""
    with storage_errors(f"Failed to remove an interrupted restore from {data_dir}"):
        for marker in list(Path(data_dir).glob(f"*/{UNUSED_FILE}")):
            # After a crash, the remains must not look like the directory of a broker.
            (marker.parent / IDENTITY_FILE).unlink(missing_ok=True)
            shutil.rmtree(marker.parent.rename(Path(data_dir, f"discarded-{uuid.uuid4().hex}")))


def find_backup(uri: str, mode: RestoreMode | None, at_ms: int | None = None) -> ChosenBackup | None:
    """Returns the backup to restore. It must run on a node for brokers. See `choose_backup`."""
    with _advice_for_damage(uri, mode):
        return restore.choose_backup(BackupStore.open(uri), mode, at_ms)


def report_new_cluster(uri: str) -> None:
    """Logs that a start has found no backup. A mistyped location would otherwise look like the loss of all data."""
    log.warning("Found no backup in %s, so this start begins a new cluster.", uri)


@contextlib.contextmanager
def _advice_for_damage(uri: str, mode: RestoreMode | None) -> Iterator[None]:
    try:
        yield
    except CorruptRemoteObject as error:
        advice = f"Run {advised('backup verify', uri)} to check all objects."
        if mode in (None, "force"):
            advice += " If the previous backup is intact, pass restore='previous' (--restore previous)."
        if mode != "salvage":
            advice += " For a copy without the damaged topics, pass restore='salvage' (--restore salvage)."
        advice += " A copy can also start from an intact older instant, with restore_at (--restore-at)."
        raise CorruptRemoteObject(f"The backup is damaged, so nothing was restored. {error} {advice}") from error


class ClusterRestore:
    """One restore. The caller must have called `discard_unused`, and must know that no other restore uses the nodes.

    Args:
        request: The arguments of the start.
        mode: The argument `restore` of the start.
        brokers: The new brokers. The node of the first one also gets the coordinator.
        run: Runs functions on their nodes.
        report: Receives the progress.
        at_ms: The argument `restore_at` of the start, in milliseconds since the epoch.
    """

    def __init__(
        self,
        request: StartSettings,
        mode: RestoreMode | None,
        brokers: Sequence[NewBroker],
        run: RunOnNodes,
        report: Callable[[str], None] = log.info,
        at_ms: int | None = None,
    ) -> None:
        self._request = request
        self._mode = mode
        self._at_ms = at_ms
        self._damaged: set[PartitionKey] = set()  # The partitions that a salvage leaves out.
        self._last_damage: tuple[set[PartitionKey], set[Extent]] | None = None
        self._brokers = brokers
        self._run = run
        self._report = report
        self._owner = uuid.uuid4().hex
        self._directory_ids = {broker: uuid.uuid4().hex for broker in brokers}
        self._downloaded: dict[NewBroker, set[Extent]] = {broker: set() for broker in brokers}

    def restore(self, chosen: ChosenBackup) -> None:
        """Writes the directories. An ordinary start of an existing cluster must follow.

        Raises:
            ConfigError: The arguments of the start do not allow the restore.
            CorruptRemoteObject: The backup is damaged.
            RemoteLogFenced: Another restore has become the owner.
            StorageError: The store or a disk has failed.
        """
        self._run([(broker.node_id, partial(_prepare_staging, broker)) for broker in self._brokers])
        self._report(f"Restoring the backup of {utc_text(chosen.entry.backups[0].taken_ms)} from {chosen.uri}...")
        with _advice_for_damage(chosen.uri, self._mode):
            claimed = restore.next_generation(self._download_newest(chosen), self._owner)
            if self._mode not in COPY_MODES:
                claimed = self._with_store(chosen.uri, restore.claim, self._mode, self._owner)
            claimed = self._relocated(claimed)
            image = self._image(claimed)
            if self._mode not in COPY_MODES:
                self._download(claimed, image.state)  # The former owner may have added a backup.
            records, warnings = salvage.leave_out(image.state, self._damaged)
            image.state.replay_all(records)
        if self._at_ms is not None:
            instant = claimed.entry.backups[0]
            taken, wanted = (utc_text(time_ms, "milliseconds") for time_ms in (instant.taken_ms, self._at_ms))
            warnings.append(
                f"This copy shows backup {instant.number} of {taken}, which is the newest instant "
                f"up to {wanted}. It lacks any later writes. "
                f"{advised('backup describe', chosen.uri)} lists all instants."
            )
            if unlimited := restore.without_expiry(image.state):
                image.state.replay_all(unlimited)
                warnings.append("The topics of this copy have retention.ms=-1, so their records do not expire now.")
        self._build_logs(claimed, image.state)
        if self._mode not in COPY_MODES:
            self._take_tiered_topics(claimed, image.state)
            self._with_store(chosen.uri, restore.check_claim, claimed.entry)
        self._install(image)
        _report_differences(claimed, image.state)
        for warning in warnings:
            log.warning("%s", warning)

    def _with_store[T](self, uri: str, function: Callable[..., T], *args: Any) -> T:
        """Calls a function with the store on a broker's node, because the caller may lack the credentials."""
        return self._run([(self._brokers[0].node_id, partial(_call_with_store, uri, function, *args))])[0]

    def _relocated(self, chosen: ChosenBackup) -> ChosenBackup:
        is_copy = self._mode in COPY_MODES
        config = restore.restored_settings(chosen, self._request, is_copy).config()
        return self._run([(self._brokers[0].node_id, partial(relocate, chosen, config, is_copy))])[0]

    def _image(self, claimed: ChosenBackup) -> MetadataImage:
        is_copy = self._mode in COPY_MODES
        records = []
        for broker in self._brokers:
            record = BrokerRecord(
                broker_id=broker.broker_id,
                directory_id=self._directory_ids[broker],
                incarnation=self._directory_ids[broker],
                host="",
                port=0,
                node_id=broker.node_id,
                pool_size=broker.pool_size,
                zone=broker.zone,
            )
            records.append(record)
        settings = restore.restored_settings(claimed, self._request, is_copy)
        image = restore.restored_image(claimed, settings, records, is_copy)
        if is_copy:
            image.state.replay_all(tiered.records_for_copy(claimed.state(), image.state.restore))
        return image

    def _take_tiered_topics(self, claimed: ChosenBackup, state: ClusterState) -> None:
        store_uri = state.config.remote_storage_uri
        records, warnings = self._with_store(claimed.uri, tiered.take_history, claimed, state.restore, store_uri)
        state.replay_all(records)
        for warning in warnings:
            log.warning("%s", warning)

    def _download_newest(self, chosen: ChosenBackup) -> ChosenBackup:
        """Downloads a backup. It moves on to a newer one if a running owner deletes an object in the meantime."""
        while True:
            try:
                planned = self._relocated(restore.next_generation(chosen, self._owner))
                self._download(planned, self._image(planned).state)
                return chosen
            except CorruptRemoteObject:
                if not self._with_store(chosen.uri, _is_superseded, chosen):
                    raise
                newer = self._with_store(chosen.uri, restore.choose_backup, self._mode, self._at_ms)
                if newer is None:
                    raise
                chosen = newer

    def _download(self, chosen: ChosenBackup, state: ClusterState) -> None:
        if self._mode not in COPY_MODES:
            check = partial(tiered.check_history, chosen, state.config.remote_storage_uri)
            self._run([(self._brokers[0].node_id, check)])
        work: dict[NewBroker, list[tuple[int, list[Extent]]]] = {}
        for broker in self._brokers:
            work[broker] = []
            objects = extents_by_object(_logs_of(broker, chosen, state))
            for name in sorted(objects, reverse=True):  # A running owner replaces its newest objects soonest.
                if extents := [extent for extent in objects[name] if extent not in self._downloaded[broker]]:
                    work[broker].append((sum(extent.size for extent in extents), extents))
        snapshots = {stored.producers for stored in chosen.index.logs}
        download = partial(_download_objects, chosen.uri, self._mode == "salvage", snapshots)
        lost: set[Extent] = set()
        for broker, done, damaged in self._run_steps("Downloaded", download, work):
            self._downloaded[broker].update(set[Extent]().union(*done) - damaged)
            lost |= damaged
        if self._mode == "salvage":
            (self._damaged,) = self._run([(self._brokers[0].node_id, partial(tiered.damaged_histories, chosen))])
            self._damaged.update(stored.key for stored in chosen.index.logs if not lost.isdisjoint(stored.extents()))
            # A running owner has deleted these objects, so they are no reason to give up a topic.
            if self._has_expired_objects(chosen, lost):
                raise CorruptRemoteObject(f"The instant has expired in {chosen.uri} during its download.")

    def _has_expired_objects(self, chosen: ChosenBackup, lost: set[Extent]) -> bool:
        if not self._damaged or not self._with_store(chosen.uri, _is_superseded, chosen):
            return False
        # What two instants in a row lack is really damaged. A busy owner could otherwise prolong the restore forever.
        is_repeated = self._last_damage == (self._damaged, lost)
        self._last_damage = self._damaged, lost
        return not is_repeated

    def _build_logs(self, claimed: ChosenBackup, state: ClusterState) -> None:
        work: dict[NewBroker, list[tuple[int, _NewLog]]] = {}
        configs = {topic_id: state.configs(topic) for topic_id, topic in state.topics_by_id.items()}
        compressed_topics = {topic_id for topic_id in configs if may_compress(state, topic_id)}
        for broker in self._brokers:
            work[broker] = []
            for stored in _logs_of(broker, claimed, state):
                if stored.key in self._damaged:
                    continue
                topic = state.topics_by_id[stored.topic_id]
                loss_epoch = topic.partitions[stored.partition].last_loss_epoch
                # A topic whose compression was turned off can have a history that fits only if it is compressed.
                compresses = topic.topic_id in compressed_topics or any(one.saved_bytes for one in stored.pieces)
                new_log = _NewLog(topic.name, topic.schema, configs[topic.topic_id], loss_epoch, stored, compresses)
                work[broker].append((sum(piece.plain_size for piece in stored.pieces), new_log))
        build = partial(_write_logs, state.config.log_disk_reserved_bytes)
        for broker, done, _ in self._run_steps("Restored", build, work):
            log.debug("Broker %d has restored %d logs", broker.broker_id, len(done))

    def _run_steps[T, R](
        self, verb: str, function: Callable[[NewBroker, list[T]], R], work: dict[NewBroker, list[tuple[int, T]]]
    ) -> Iterator[tuple[NewBroker, list[T], R]]:
        """Passes the items of all brokers to a function, logs the progress, and yields them with each result.

        Each item is given with its size in bytes.
        """
        steps = [_divide(broker, items) for broker, items in work.items()]
        total = sum(size for items in work.values() for size, _ in items)
        done = 0
        next_progress_s = time.monotonic() + PROGRESS_INTERVAL_S
        for padded in zip_longest(*steps):
            concurrent = [step for step in padded if step is not None]
            calls = [(step.broker.node_id, partial(function, step.broker, step.items)) for step in concurrent]
            for step, result in zip(concurrent, self._run(calls), strict=True):
                done += step.size
                yield step.broker, step.items, result
            if time.monotonic() >= next_progress_s:
                next_progress_s = time.monotonic() + PROGRESS_INTERVAL_S
                self._report(f"{verb} {done >> 20:,} of {total >> 20:,} MiB of all replicas...")

    def _install(self, image: MetadataImage) -> None:
        state = image.state
        calls = []
        for broker in self._brokers:
            identity = BrokerIdentity(state.cluster_id, broker.broker_id, self._directory_ids[broker])
            calls.append((broker.node_id, partial(_install_broker, broker, identity)))
        self._run(calls)
        first = self._brokers[0]
        install = partial(_install_coordinator, first, state.cluster_id, state.restore.epoch, image.dump())
        self._run([(first.node_id, install)])


@dataclass
class _Step:
    """The items of one call on a broker's node, and their size in bytes."""

    broker: NewBroker
    items: list[Any]
    size: int = 0


def _divide(broker: NewBroker, items: Sequence[tuple[int, Any]]) -> list[_Step]:
    steps: list[_Step] = []
    for size, item in items:
        if not steps or steps[-1].size >= STEP_BYTES or len(steps[-1].items) >= STEP_ITEMS:
            steps.append(_Step(broker, []))
        steps[-1].items.append(item)
        steps[-1].size += size
    return steps


def _logs_of(broker: NewBroker, chosen: ChosenBackup, state: ClusterState) -> list[StoredLog]:
    logs = []
    for stored in chosen.index.logs:
        if stored.topic_id not in state.topics_by_id:  # A salvage has left the topic out.
            continue
        if broker.broker_id in state.partition(*stored.key).replicas and not state.follows_owner(stored.topic_id):
            logs.append(stored)
    return logs


def _report_differences(claimed: ChosenBackup, state: ClusterState) -> None:
    """Logs in what way the new cluster differs from the old one."""
    old = claimed.state()
    if not claimed.entry.has_shut_down and not state.restore.copied_from:
        taken = utc_text(claimed.entry.backups[0].taken_ms)
        log.warning("The cluster has returned to its backup of %s. Any later writes are lost.", taken)
    for name in ("listen.host", "internal.advertised.host", "external.listen.host"):
        value = old.settings.values.get(name)
        if value not in (None, state.settings.values.get(name)):
            log.warning("The setting %s=%s named an old node, and was not restored.", name, value)
    reduced = [name for name, topic in state.topics.items() if topic.smallest_factor < old.topics[name].smallest_factor]
    if (state.config.default_replication_factor or 0) > state.size and not state.intended_factors:
        log.warning("default.replication.factor exceeds the number of brokers. Lower it before you create a topic.")
    if reduced:
        log.warning(
            "The replication factor of %d topics is now %d, which is the number of brokers. %s",
            len(reduced),
            state.size,
            "A restore on more brokers raises it again."
            if state.intended_factors
            else "Only a reassignment raises it.",
        )


# The functions below run on the brokers' nodes.


class _NewLog(NamedTuple):
    topic: str
    schema: SchemaDefinition
    configs: dict[str, str]
    loss_epoch: int
    stored: StoredLog
    compresses: bool


def _call_with_store[T](uri: str, function: Callable[..., T], *args: Any) -> T:
    return function(BackupStore.open(uri), *args)


def _is_superseded(store: BackupStore, chosen: ChosenBackup) -> bool:
    """Returns whether the owner has deleted objects of a backup that it no longer retains."""
    if restore.is_newest(store, chosen.entry):
        return False
    newest = store.newest()
    return newest is not None and chosen.entry.backups[0] not in newest.instants


def _prepare_staging(broker: NewBroker) -> None:
    """Removes what an interrupted restore has built, and checks that nothing else is in the way."""
    with storage_errors(f"Failed to prepare the restore in {broker.data_dir}"):
        for name in ("broker", "coordinator"):
            if (broker.staging / name).exists():
                shutil.rmtree(broker.staging / name)
        make_private_directory(broker.staging / "pieces")
        for name in (str(broker.broker_id), "coordinator-0"):
            path = Path(broker.data_dir, name)
            if path.exists() and any(path.iterdir()):
                raise StorageError(f"{path} is not empty, and a restore never replaces data. Use another data_dir.")


def _piece_path(broker: NewBroker, extent: Extent) -> Path:
    return broker.staging / "pieces" / f"{Path(extent.name).name}-{extent.position}"


def _read_piece(broker: NewBroker, extent: Extent) -> bytes | None:
    data = read_file(_piece_path(broker, extent))
    if data and len(data) < extent.size:
        data = decompress(data, extent.size)
    return data if data is not None and google_crc32c.value(data) == extent.crc else None


def _download_objects(
    uri: str, is_salvage: bool, snapshots: set[Extent | None], broker: NewBroker, objects: list[list[Extent]]
) -> set[Extent]:
    """Downloads extents of some objects. A salvage returns the damaged ones, instead of raising an error.

    `snapshots` has the extents with producer states. All others are pieces.
    """
    store = BackupStore.open(uri)

    def download(extents: list[Extent]) -> set[Extent]:
        missing = [extent for extent in extents if _read_piece(broker, extent) is None]
        try:
            contents = zip(missing, store.read(missing) if missing else [], strict=True)
            checked = [(one, data, 0 if one in snapshots else count_batches(one, data)) for one, data in contents]
        except CorruptRemoteObject:
            if not is_salvage:
                raise
            if len(missing) == 1:
                return set(missing)
            # An object has pieces of many topics, and a flipped bit damages only one of them.
            return set[Extent]().union(*(download([extent]) for extent in missing))
        for extent, data, batch_count in checked:
            # Plain pieces can be larger than the disk that has their logs.
            frame = compress_batches(data, batch_count)
            with storage_errors(f"Failed to write to {broker.staging}"):
                replace_file(OsFiles(), str(_piece_path(broker, extent)), frame or data, durable=False)
        return set()

    with StorePool(THREADS, "restore") as pool:
        damaged = set[Extent]().union(*pool.map(download, objects))
    if damaged and not store.journal.sequences():
        raise StorageError(f"The node of broker {broker.broker_id} does not see the backup in {uri}. Mount it there.")
    return damaged


def _write_logs(reserved_bytes: int, broker: NewBroker, logs: list[_NewLog]) -> None:
    files = OsFiles()
    disk = DiskSpace(files, broker.data_dir, lambda: reserved_bytes)
    max_segment_bytes = disk.max_segment_bytes()
    # The logs will take about the space that their pieces have now. Each thread also needs room for a plain segment.
    threads = max(1, min(THREADS, disk.spare_bytes() // max_segment_bytes))

    def take_piece(extent: Extent) -> bytes:
        data = _read_piece(broker, extent)
        if data is None:
            raise StorageError(f"{_piece_path(broker, extent)} has changed since its download. Start again.")
        _piece_path(broker, extent).unlink()  # The disk then needs no room for a second copy.
        return data

    def write(new: _NewLog) -> None:
        directory = partition_directory(str(broker.staging / "broker"), new.topic, *new.stored.key)
        config = TopicConfig.parse(new.configs)
        target = Log.open(files, directory, SchemaHistory(new.schema), config, marker_path(directory), unclean=False)
        target.max_segment_bytes = max_segment_bytes
        target.loss_epoch = new.loss_epoch
        with contextlib.closing(target):
            restore.fill_log(target, new.stored, take_piece, wall_ms(), new.compresses)

    with StorePool(threads, "restore") as pool:
        list(pool.map(write, logs))


def _install_broker(broker: NewBroker, identity: BrokerIdentity) -> None:
    directory = broker.staging / "broker"
    for slot in range(broker.pool_size):
        write_json(shutdown_file_in(directory, broker.pool_size, slot), ShutdownState(stopped=True, unclean=False))
    write_file(directory / UNUSED_FILE, b"")
    write_json(directory / IDENTITY_FILE, identity)
    _move_into_place(broker, directory, str(broker.broker_id))


def _install_coordinator(broker: NewBroker, cluster_id: str, epoch: int, image: bytes) -> None:
    directory = broker.staging / "coordinator"
    voter = Voter(0, uuid.uuid4().hex)
    write_json(directory / IDENTITY_FILE, CoordinatorIdentity(cluster_id, voter.directory_id))
    with contextlib.closing(RaftStorage(OsFiles(), directory / "metadata")) as storage:
        storage.write([InstallSnapshot(0, RaftSnapshot(1, epoch, Membership((voter,)), image))])
    _move_into_place(broker, directory, "coordinator-0")


def _move_into_place(broker: NewBroker, directory: Path, name: str) -> None:
    target = Path(broker.data_dir, name)
    with storage_errors(f"Failed to create {target}"):
        directory.rename(target)  # It fails if the target has any content.
        OsFiles().sync_directory(broker.data_dir)
        shutil.rmtree(broker.staging)
