"""Adapts the metadata of a backup to the locations of the start that restores it. The functions block.

The metadata names each tiered directory by an absolute URI. A directory keeps its name when its store is copied or
moved, so a restore looks for that name below the `remote.storage.uri` of the start. A backup is *moved* if it is not at
the `backup.uri` in its own metadata. The original may then still be running, and the new cluster cannot fence it.

* The owner of a moved backup must find all of its topics there. It forgets the pending deletions elsewhere.
  `RestoreRecord` carries the old stores and Iceberg namespaces through all later generations.
* Two directories are one store if they have the same inode, and two buckets are if a temporary object appears in both.
  If the node cannot read the old URI, it cannot distinguish another name of that store from a copy.
* All copies of a bucket have one cluster id, so the first owner reserves a copied store for its `backup.uri`.
* The older instants keep their old URIs. The owner matches their needs by the names of the directories.
"""

# Decision: If only the backup was copied or moved, a restore that would own tiered topics fails, even with `force`.
# Reason: A move looks like a copy whose original is unreachable. The copy of a running cluster always needs `force`, so
#   that argument cannot be the consent to take the original's files.
# Cost: A cluster that has only a replica of its backup must copy or move its tiered store too.

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import logging
import os
import secrets

from msgspec.structs import replace

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.iceberg import catalog_location
from rayqueue.common.config.names import split_topic_uri
from rayqueue.common.format.tiered.manifests import topic_directories
from rayqueue.common.format.tiered.store import ObjectExists, ObjectMissing, open_store, optional_cleanup
from rayqueue.common.metadata.records import (
    RemoteDeletionRecord,
    RemoteLogRecord,
    RestoreRecord,
    decode_record,
    encode_record,
)
from rayqueue.common.metadata.state import ClusterState
from rayqueue.errors import ConfigError, StorageError
from rayqueue.server.backup.restore import ChosenBackup

log = logging.getLogger(__name__)


def relocate(chosen: ChosenBackup, config: BrokerConfig, is_copy: bool) -> ChosenBackup:
    """Returns the backup with the locations that the new cluster uses, and with those that it must not change.

    Args:
        chosen: The backup as the store has it.
        config: The settings of the new cluster.
        is_copy: Whether the new cluster only reads the tiered directories.

    Raises:
        ConfigError: The new cluster would have to change the objects or the tables of another cluster.
        RemoteStorageError: A store has failed.
    """
    state = chosen.state()
    store_uri = config.remote_storage_uri
    origin = state.config.backup_uri or chosen.uri
    if (chosen.uri, store_uri) == (origin, state.config.remote_storage_uri):
        return chosen
    is_moved = chosen.uri != origin and (is_copy or not _is_same_store(chosen.uri, origin))
    new_uris = _copied_directories(state, store_uri)
    if not (is_moved or new_uris):  # The start only chooses another store for new topics.
        return chosen
    _protect_original(state, chosen.uri, store_uri, is_moved)
    if not is_copy:
        _protect_alias(state, store_uri)
        if is_moved:
            new_uris |= _required_directories(state, chosen.uri, store_uri, new_uris)
        _check_destination(state, chosen.uri, config, new_uris)
    records = []
    for record in map(decode_record, chosen.index.records):
        if isinstance(record, RemoteLogRecord | RemoteDeletionRecord) and record.uri in new_uris:
            records.append(encode_record(replace(record, uri=new_uris[record.uri])))
        elif not (is_moved and isinstance(record, RemoteDeletionRecord)):  # The original finishes that deletion.
            records.append(encode_record(record))
    index = replace(chosen.index, records=[*records, encode_record(state.restore)])
    return dataclasses.replace(chosen, index=index, relocated=frozenset(new_uris.values()))


def state_to_verify(chosen: ChosenBackup, store_uri: str | None) -> ClusterState:
    """Returns the metadata with the tiered directories that a new owner with this `remote.storage.uri` would need.

    Raises:
        ConfigError: The backup is moved and has tiered topics, and `store_uri` is None.
    """
    state = chosen.state()
    is_moved = state.config.backup_uri != chosen.uri
    copied = {} if store_uri == state.config.remote_storage_uri else _copied_directories(state, store_uri)
    for remote in state.owned_remote_logs():
        if is_moved or remote.uri in copied:
            if store_uri is None:  # The files of the original would make an incomplete copy look intact.
                raise ConfigError(
                    f"The backup in {chosen.uri} was copied or moved from {state.config.backup_uri}. Pass the location "
                    f"of its tiered topics as --remote-storage-uri. The original had them in {remote.store_uri}."
                )
            state.remote_logs[remote.topic_id] = replace(remote, uri=_below(store_uri, remote.uri))
    return state


def _copied_directories(state: ClusterState, store_uri: str | None) -> dict[str, str]:
    """Returns the new URI of each directory of the metadata that a store has a copy of, by its old URI."""
    uris = [*(remote.uri for remote in state.remote_logs.values()), *state.remote_deletions]
    if store_uri is None or not uris:
        return {}
    unused = {directory.uri for directory in topic_directories(open_store(store_uri))}.difference(uris)
    new_uris = {}
    for uri in uris:
        if (new_uri := _below(store_uri, uri)) in unused:
            unused.remove(new_uri)  # After `restore_topic` from a copied store, two directories can have one name.
            new_uris[uri] = new_uri
    return new_uris


def _below(store_uri: str, topic_uri: str) -> str:
    return f"{store_uri}/{split_topic_uri(topic_uri)[1]}"


def _protect_original(state: ClusterState, backup_uri: str, store_uri: str | None, is_moved: bool) -> None:
    """Adds the old locations to the `RestoreRecord` of the state, which later restores carry on."""
    old = state.config
    stores: set[str | None] = set(state.restore.original_stores)
    if is_moved:
        if backup_uri in stores:  # The cluster has moved back, and its backup has replaced that of the original.
            stores -= {backup_uri, store_uri}
        stores |= {old.backup_uri, old.remote_storage_uri}
        stores.update(remote.store_uri for remote in state.owned_remote_logs())
        stores.update(split_topic_uri(uri)[0] for uri in state.remote_deletions)
    state.replay(with_original_locations(state.restore, state, stores))


def with_original_locations(restore: RestoreRecord, original: ClusterState, stores: set[str | None]) -> RestoreRecord:
    """Returns a record that protects the given stores and the Iceberg namespaces of the original cluster."""
    namespaces = original.restore.original_namespaces
    if original.config.iceberg_catalog_uri is not None:
        namespaces += ((original.config.iceberg_catalog_uri, original.config.iceberg_namespace),)
    uris = tuple(sorted(filter(None, stores)))
    return replace(restore, original_stores=uris, original_namespaces=namespaces)


def _protect_alias(state: ClusterState, store_uri: str | None) -> None:
    """Adds the store of the start to the old locations if it is another spelling of one of them."""
    stores = state.restore.original_stores
    if store_uri is not None and store_uri not in stores and any(_is_same_store(store_uri, old) for old in stores):
        state.replay(replace(state.restore, original_stores=(*stores, store_uri)))


def _is_same_store(new: str, old: str) -> bool:
    """Returns whether two URIs name one store. An old store that this node cannot read counts as another one."""
    if "://" not in new or "://" not in old:
        return os.path.isdir(new) and os.path.isdir(old) and os.path.samefile(new, old)
    # A copy has the same objects as its original, so only a new object distinguishes them.
    key = f"_rayqueue-check-{secrets.token_hex(8)}"
    open_store(new).create(key, b"This object can be deleted.\n")
    try:
        open_store(old).read(key)
    except StorageError as error:
        log.debug("%s is not another name of %s: %s", new, old, error)
        return False
    finally:
        with optional_cleanup():
            open_store(new).delete(key)
    return True


def _required_directories(
    state: ClusterState, backup_uri: str, store_uri: str | None, copied: dict[str, str]
) -> dict[str, str]:
    """Returns the new URIs of all topics that the owner of a moved backup writes to, or raises `ConfigError`."""
    new_uris = {}
    for topic, remote in state.owned_tiered_topics():
        if store_uri is None or store_uri in state.restore.original_stores:
            raise ConfigError(
                f"The backup in {backup_uri} was copied or moved from {state.config.backup_uri}, so the new cluster "
                f"must not change the original's files of the tiered topic {topic.name!r}. Copy or move "
                f"{remote.store_uri} to a new location too, and pass that as remote.storage.uri. To only read those "
                "files, pass restore='copy' (--restore copy)."
            )
        new_uris[remote.uri] = _below(store_uri, remote.uri)
        if remote.uri not in copied and any(pointer.sequence for pointer in topic.remote_pointers.values()):
            raise ConfigError(
                f"The backup in {backup_uri} was copied or moved without the files of the tiered topic {topic.name!r}. "
                f"Copy {remote.uri} to {new_uris[remote.uri]}, and start again."
            )
    return new_uris


def _check_destination(state: ClusterState, backup_uri: str, config: BrokerConfig, new_uris: dict[str, str]) -> None:
    """Raises `ConfigError` if the new store or the catalog belongs to another cluster."""
    store_uri = config.remote_storage_uri
    for remote in state.owned_remote_logs():
        name = state.topic_name(remote.topic_id)
        catalog = catalog_location(config, split_topic_uri(new_uris.get(remote.uri, remote.uri))[0])
        has_table = state.topic_config(state.topics_by_id[remote.topic_id]).iceberg_enable
        if has_table and catalog is not None and (problem := state.restore.catalog_problem(catalog)):
            raise ConfigError(f"Topic {name!r} needs a new Iceberg table, because its files have moved. {problem}")
    if store_uri is None or not new_uris:
        return
    if store_uri in state.restore.original_stores:
        raise ConfigError(
            f"{store_uri} is the store of the cluster from which the backup in {backup_uri} was copied. Pass the "
            "remote.storage.uri that belongs to this backup, or a new location."
        )
    with contextlib.suppress(ObjectMissing):
        _check_reservation(state.cluster_id, backup_uri, store_uri)


def reserve_store(cluster_id: str, backup_uri: str, store_uri: str) -> None:
    """Records which backup a copied store belongs to. Raises `ConfigError` if it belongs to another copy.

    All copies of a backup have one cluster id, so the marks in the directories of the topics do not distinguish them.
    """
    with contextlib.suppress(ObjectExists):
        open_store(store_uri).create(_reservation_key(cluster_id, store_uri), backup_uri.encode())
    _check_reservation(cluster_id, backup_uri, store_uri)


def _reservation_key(cluster_id: str, store_uri: str) -> str:
    """Returns a key that depends on the location, so that a copy of the store is not reserved."""
    return "_rayqueue-backup-" + hashlib.sha256(f"{cluster_id} {store_uri}".encode()).hexdigest()[:32]


def _check_reservation(cluster_id: str, backup_uri: str, store_uri: str) -> None:
    owner = bytes(open_store(store_uri).read(_reservation_key(cluster_id, store_uri)))
    if owner != backup_uri.encode():
        raise ConfigError(
            f"The tiered files in {store_uri} belong to the cluster with backup.uri={owner.decode(errors='replace')}. "
            "Pass that backup.uri, or copy the original's files to a new location and pass it as remote.storage.uri."
        )
