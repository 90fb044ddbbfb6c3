"""A coordinator's directory, which holds one replica of the metadata log.

<data_dir>/coordinator-<id>/
  lock
  identity.json         the cluster id, and the directory id that identifies this replica in the Raft quorum
  feature-level.json    the last known feature level of the cluster
  coordinators.json     the last known addresses of the coordinators
  ports/coordinator
  metadata/             see `raft.storage`
"""

from __future__ import annotations

import logging
import shutil
import uuid
from collections.abc import Collection, Iterable
from contextlib import closing
from pathlib import Path

import msgspec

from rayqueue.actors.runtime.supervisor import ProcessLock
from rayqueue.common.metadata.records import SettingsRecord
from rayqueue.common.metadata.voter import Voter
from rayqueue.common.util.files import FileSystem, OsFiles, storage_errors
from rayqueue.errors import ClusterMismatch, RayQueueError, StorageError
from rayqueue.server.backup.ownership import check_new_location
from rayqueue.server.cluster.options import Address, MetadataReplica
from rayqueue.server.controller.recovery import QuorumRecovery, recover, replay_log
from rayqueue.server.controller.settings import StartSettings, plan_start
from rayqueue.server.raft.log import RaftLog
from rayqueue.server.raft.messages import InstallSnapshot, Membership, first_entries
from rayqueue.server.raft.storage import RaftStorage, open_or_rejoin, read_state
from rayqueue.server.storage.data_files import check_backup_location, read_json, write_json

log = logging.getLogger(__name__)


class CoordinatorIdentity(msgspec.Struct, frozen=True):
    """The content of `identity.json`. The cluster id is empty until the metadata log has committed it."""

    cluster_id: str
    directory_id: str


class CoordinatorAddresses(msgspec.Struct, frozen=True):
    """The content of `coordinators.json`: the addresses by coordinator id, as of a metadata index."""

    index: int
    addresses: dict[int, Address]


class CoordinatorDirectory:
    """The files of a coordinator. All methods block, and the caller must hold the directory's lock.

    Attributes:
        identity: The stored identity, after `load`.
        addresses: The stored addresses, after `load`.
    """

    def __init__(self, files: FileSystem, path: Path, coordinator_id: int) -> None:
        self.identity = CoordinatorIdentity("", "")
        self.addresses = CoordinatorAddresses(0, {})
        self._files = files
        self._path = path
        self._coordinator_id = coordinator_id
        self._storage: RaftStorage | None = None

    @property
    def voter(self) -> Voter:
        """The identity of this replica in the quorum."""
        return Voter(self._coordinator_id, self.identity.directory_id)

    def load(self, cluster_id: str) -> None:
        """Reads the small files, and gives a new directory its identity.

        Args:
            cluster_id: The cluster that the directory must belong to, or "" for any.

        Raises:
            ClusterMismatch: The directory belongs to another cluster.
            StorageError: A file cannot be read or written.
        """
        identity = read_json(self._path / "identity.json", CoordinatorIdentity)
        if identity is None:
            self._new_directory_id()
        elif cluster_id and identity.cluster_id not in ("", cluster_id):
            raise ClusterMismatch(
                f"{self._path} belongs to cluster {identity.cluster_id}, not {cluster_id}. Use another data directory."
            )
        else:
            self.identity = identity
        self.addresses = read_json(self._path / "coordinators.json", CoordinatorAddresses) or self.addresses

    def open_log(self, create_cluster: bool) -> RaftStorage:
        """Opens the metadata log. This changes `voter` if the log was corrupt and has to be replicated again.

        Args:
            create_cluster: Whether an empty log starts a new quorum with this replica as its only voter.

        Raises:
            StorageError: The disk failed, or the log is corrupt and no majority of other voters is known.
            UnsupportedVersion: Another release wrote the log.
        """
        self.close_log()
        entries = first_entries(Membership((self.voter,))) if create_cluster else []
        must_exist = bool(self.identity.cluster_id)
        _, self._storage = open_or_rejoin(
            self._files, self._path / "metadata", self.voter, entries, must_exist, self._new_directory_id
        )
        return self._storage

    def close_log(self) -> None:
        """Closes the metadata log if it is open."""
        storage, self._storage = self._storage, None
        if storage is not None:
            storage.close()

    def save_cluster_id(self, cluster_id: str) -> None:
        """Records the committed cluster id. From then on, a missing log counts as lost instead of new."""
        self._save_identity(CoordinatorIdentity(cluster_id, self.identity.directory_id))

    def save_addresses(self, addresses: CoordinatorAddresses) -> None:
        """Records the addresses of the coordinators."""
        write_json(self._path / "coordinators.json", addresses)
        self.addresses = addresses

    def delete(self) -> None:
        """Deletes the directory of a coordinator that has left the quorum and has stopped.

        The identity goes first, so that no coordinator is started on the remains after a crash.
        """
        try:
            (self._path / "identity.json").unlink(missing_ok=True)
            shutil.rmtree(self._path)
        except OSError as error:
            raise StorageError(f"Failed to delete {self._path}: {error.strerror}.") from error

    def _new_directory_id(self) -> Voter:
        self._save_identity(CoordinatorIdentity(self.identity.cluster_id, uuid.uuid4().hex))
        return self.voter

    def _save_identity(self, identity: CoordinatorIdentity) -> None:
        write_json(self._path / "identity.json", identity)
        self.identity = identity


def inspect_replica(data_dir: str, coordinator_id: int) -> MetadataReplica:
    """Reads a coordinator's directory without changing it. The directory may be in use."""
    path = Path(data_dir, f"coordinator-{coordinator_id}")
    voter = Voter(coordinator_id, "")
    try:
        identity = read_json(path / "identity.json", CoordinatorIdentity)
        voter = Voter(coordinator_id, identity.directory_id if identity else "")
        raft_log = RaftLog(read_state(OsFiles(), path / "metadata"))
    except (OSError, RayQueueError) as error:
        log.warning("Failed to read %s: %s", path, error)
        return MetadataReplica(voter, (-1, -1), Membership())
    return MetadataReplica(voter, (raft_log.last_epoch, raft_log.end), raft_log.membership)


def settings_for_start(data_dir: str, coordinator_id: int, request: StartSettings) -> SettingsRecord:
    """Applies `plan_start` to the metadata in a coordinator's directory, without changing the directory.

    Raises:
        ConfigError: The cluster cannot start with these arguments.
        StorageError: The log is missing or corrupt, so the settings are unknown.
        UnsupportedVersion: The log's feature level is too high for this release.
    """
    path = Path(data_dir, f"coordinator-{coordinator_id}")
    identity = read_json(path / "identity.json", CoordinatorIdentity)
    with storage_errors(f"Failed to read the cluster's settings in {path}"):
        stored = read_state(OsFiles(), path / "metadata", must_exist=bool(identity and identity.cluster_id))
    state = replay_log(RaftLog(stored)).state
    settings = plan_start(state, request)
    backup_uri = settings.config().backup_uri
    if backup_uri is not None and backup_uri != state.backup.uri:
        check_backup_location(backup_uri, data_dir)
        check_new_location(backup_uri, state)
    return settings


def current_replicas(replicas: Iterable[MetadataReplica]) -> list[MetadataReplica]:
    """Returns the replicas to start, with the most advanced one first and at most one for each coordinator id.

    A node that was lost can come back with the directory of a coordinator that has been replaced. The most advanced log
    decides which directories are members, because it contains every membership change that a majority has accepted.
    After `recover_quorum`, this also keeps the former majority from forming a second quorum.
    """
    ranked = sorted(replicas, key=lambda replica: replica.end, reverse=True)
    membership = ranked[0].membership if ranked else Membership()
    current: dict[int, MetadataReplica] = {}
    for members in (membership.learners, membership.voters):
        current |= {replica.voter.coordinator_id: replica for replica in ranked if replica.voter in members}
    # If no log is readable, the caller gets the reason when it reads the settings.
    current = current or {replica.voter.coordinator_id: replica for replica in reversed(ranked)}
    return [replica for replica in ranked if replica in current.values()]


def recover_quorum(data_dir: str, voter: Voter, brokers: Collection[int], dry_run: bool) -> QuorumRecovery:
    """Makes a coordinator the only voter. The previous log is kept in `metadata.before-recovery-<epoch>`.

    Args:
        data_dir: The data directory on this node.
        voter: The coordinator, which must not be running unless this is a dry run.
        brokers: The ids of the brokers whose directories still exist.
        dry_run: Whether to only return the consequences.

    Raises:
        StorageError: The log cannot be read or written, or the directory is in use.
    """
    path = Path(data_dir, f"coordinator-{voter.coordinator_id}")
    log_path = path / "metadata"
    lock = ProcessLock(path / "lock")
    try:
        if not dry_run and not lock.try_acquire():
            raise StorageError(f"{path} is in use by another process. Stop that process first.")
        snapshot, recovery = recover(read_state(OsFiles(), log_path, must_exist=True), voter, brokers)
        if not dry_run:
            shutil.copytree(log_path, f"{log_path}.before-recovery-{snapshot.epoch}", dirs_exist_ok=True)
            with closing(RaftStorage(OsFiles(), log_path)) as storage:
                storage.write([InstallSnapshot(0, snapshot)])
        return recovery
    except OSError as error:
        raise StorageError(f"Failed to recover the metadata log in {path}: {error}") from error
    finally:
        lock.release()
