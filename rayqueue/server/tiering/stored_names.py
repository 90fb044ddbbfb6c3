"""Keeps a cluster from starting a second history of a topic that another cluster has left in the store."""

from __future__ import annotations

import asyncio

from rayqueue.common.format.tiered.manifests import RemoteTopic, TopicDescriptor, topic_directories
from rayqueue.common.format.tiered.store import open_store
from rayqueue.common.metadata.records import FIRST_GENERATION
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.util.commands import advised
from rayqueue.errors import ConfigError, CorruptRemoteObject, UnsupportedVersion
from rayqueue.server.controller.topics import directory_prefix

CONCURRENT_READS = 16


async def check_names_are_free(state: ClusterState, uri: str, names: list[str]) -> None:
    """Checks that the store has no topic of another cluster with one of the names.

    Raises:
        ConfigError: It has one.
        StorageError: The store cannot be read.
    """
    given_up = {(one.uri, one.generation) for one in state.remote_deletions.values()}
    given_up.update((one.uri, one.generation) for one in state.restore.abandoned)
    owned = {remote.uri for remote in state.owned_remote_logs()}

    async def check(directory: RemoteTopic) -> None:
        try:
            stored = await asyncio.to_thread(directory.descriptors.newest)
        except (CorruptRemoteObject, UnsupportedVersion) as error:
            if directory.name_prefix in names:
                raise _name_in_use(state, directory.name_prefix, directory) from error
            return  # The damage of another topic must not block this one.
        if stored is None or stored.is_deleted or stored.name not in names:
            return
        # A late upload can briefly bring back a directory that this cluster has deleted and forgotten.
        if was_created_by(state, directory, stored):
            return
        if (directory.uri, stored.generation) not in given_up:
            raise _name_in_use(state, stored.name, directory)

    # A topic that was restored under another name keeps its directory, so only the descriptor has the name.
    directories = await asyncio.to_thread(lambda: topic_directories(open_store(uri)))
    others = [directory for directory in directories if directory.uri not in owned]
    for first in range(0, len(others), CONCURRENT_READS):
        await asyncio.gather(*map(check, others[first : first + CONCURRENT_READS]))


def was_created_by(state: ClusterState, directory: RemoteTopic, stored: TopicDescriptor) -> bool:
    """Returns whether a cluster has created a directory, and no restore has taken it since then."""
    prefix = f"{directory.store.uri}/{directory_prefix(state, stored.name)}"
    return directory.uri.startswith(prefix) and stored.generation == FIRST_GENERATION


def _name_in_use(state: ClusterState, name: str, directory: RemoteTopic) -> ConfigError:
    restored_name = "NEW_NAME" if name in state.topics else name
    return ConfigError(
        f"Topic {name!r} cannot be tiered, because the store has a topic of another cluster with this name. To "
        f"continue that topic, run {advised('topic restore', restored_name, directory.uri)}, with --force "
        "if its cluster is lost. For a new topic, use another name or remote.storage.uri. To discard the stored "
        "records, restore the topic and then delete it."
    )
