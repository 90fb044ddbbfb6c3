"""Checks a store or a catalog when it is configured, so that a wrong URI or a missing permission fails immediately."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.iceberg import catalog_location
from rayqueue.common.config.names import split_topic_uri
from rayqueue.common.format.tiered.manifests import RemoteTopic, mark_store
from rayqueue.common.format.tiered.retries import UNAVAILABLE, is_unavailable, retrying
from rayqueue.common.format.tiered.store import ObjectExists, ObjectMissing, open_store, optional_cleanup
from rayqueue.common.metadata.state import ICEBERG_ENABLE, ClusterState
from rayqueue.common.protocol.api import Api, Empty
from rayqueue.common.protocol.controller import AlterConfigRequest, CreateTopicsRequest, TopicSpec
from rayqueue.common.protocol.tiering import (
    CHECK_CATALOG,
    CHECK_STORE,
    AttachTopicRequest,
    CheckCatalogRequest,
    CheckStoreRequest,
)
from rayqueue.errors import ConfigError, RemoteStorageError, StorageError
from rayqueue.server.tiering.stored_names import check_names_are_free

CHECK_TIMEOUT_S = 15.0
# The admin client waits slightly longer than this for a change.
TOTAL_TIMEOUT_S = 30.0
# The client repeats a change during a longer outage, so no change takes effect long after its client has left.
CHECK_RETRY_S = 4.0

_CATALOG_SETTINGS = {"iceberg.catalog.uri", "iceberg.catalog.warehouse", "iceberg.namespace"}
_CONTENT = b"rayqueue checks its access to this store. This object can be deleted.\n"


# Sends a request to all brokers that are running. Returns the first failure as a sentence, or "".
AskBrokers = Callable[[Api[Any, Empty], Any], Awaitable[str]]


@contextmanager
def retriable_checks() -> Iterator[None]:
    """Turns the `ConfigError` of a check into a retriable error if the store was unavailable."""
    try:
        with retrying(CHECK_RETRY_S):
            yield
    except ConfigError as error:
        if is_unavailable(error):
            raise RemoteStorageError(str(error)) from error
        raise


async def check_settings(state: ClusterState, given: Mapping[str, str | None], ask_brokers: AskBrokers) -> None:
    """Checks the store and the catalog that a change of the cluster's settings names.

    Raises:
        ConfigError: A check has failed.
    """
    changes = BrokerConfig.parse_changes(given)
    if (uri := changes.get("remote.storage.uri")) and uri not in state.restore.original_stores:
        await check_store(uri, f"remote.storage.uri={uri}", ask_brokers)
    if changes.keys() & _CATALOG_SETTINGS:
        merged = {**state.settings.values, **changes}
        config = BrokerConfig.parse({name: value for name, value in merged.items() if value is not None})
        topics = [topic.name for topic in state.topics.values() if topic.overrides.get(ICEBERG_ENABLE) == "true"]
        if config.iceberg_catalog_uri is not None or topics:
            await _check_catalogs(state, config, topics, ask_brokers)


async def check_topic_request(state: ClusterState, request: Any, ask_brokers: AskBrokers) -> None:
    """Checks the store and the catalog if a request makes a topic use them. It raises `ConfigError`."""
    if isinstance(request, AttachTopicRequest) and request.validate_only:  # The old cluster is not fenced yet.
        store_uri, _ = split_topic_uri(request.uri)
        if not request.is_read_only:
            await check_store(store_uri, f"the store {store_uri}", ask_brokers)
        elif problem := await ask_brokers(CHECK_STORE, CheckStoreRequest(request.uri, "", is_read_only=True)):
            raise ConfigError(f"Cannot use the store {store_uri}. {problem}")
    topics = _topics_that_enable(state, request, "remote.storage.enable")
    if (uri := state.config.remote_storage_uri) and topics:
        new = [name for name in topics if _starts_history(state, request, name)]
        if uri not in state.restore.original_stores:
            await check_store(uri, f"remote.storage.uri={uri}", ask_brokers)
        elif new:
            raise ConfigError(
                f"Topic {new[0]!r} cannot be tiered, because this cluster is a copy, and {uri} is the store of its "
                "original. Run 'rayqueue config set remote.storage.uri=URI' with another location."
            )
        if new:
            try:
                async with asyncio.timeout(CHECK_TIMEOUT_S):
                    await check_names_are_free(state, uri, new)
            except (StorageError, TimeoutError) as error:
                problem = str(error) or f"{UNAVAILABLE}. It did not respond within {CHECK_TIMEOUT_S:g} s."
                raise ConfigError(f"Cannot list the topics in remote.storage.uri={uri}. {problem}") from error
    if topics := _topics_that_enable(state, request, ICEBERG_ENABLE):
        await _check_catalogs(state, state.config, topics, ask_brokers)


def _starts_history(state: ClusterState, request: object, name: str) -> bool:
    """Returns whether a request that enables tiering would give a topic a new directory."""
    if isinstance(request, CreateTopicsRequest):
        return name not in state.topics
    return name in state.topics and state.topics[name].topic_id not in state.remote_logs


def _is_read_only(state: ClusterState, name: str) -> bool:
    return name in state.topics and state.is_read_only(state.topics[name].topic_id)


def _topics_that_enable(state: ClusterState, request: object, setting: str) -> list[str]:
    """Returns the topics for which a request sets a setting to true. The controller reports an invalid value.

    It leaves out read-only topics, because the checks write to the store. The controller rejects what would need them.
    """
    topics: Sequence[AlterConfigRequest | TopicSpec] = []
    if isinstance(request, AlterConfigRequest):
        topics = [request]
    elif isinstance(request, CreateTopicsRequest):
        # A boot script repeats the creation with exist_ok, also while the store or the catalog is down.
        topics = [topic for topic in request.topics if topic.name not in state.topics]
    return [
        topic.name
        for topic in topics
        if not _is_read_only(state, topic.name)
        for name, value in topic.configs.items()
        if name.replace("_", ".") == setting and str(value).strip().lower() == "true"
    ]


async def check_store(uri: str, subject: str, ask_brokers: AskBrokers) -> None:
    """Checks that this process and the brokers can use a store, and that they see the same objects.

    A broker that is down finds out by the store's marker whether it sees the right store.
    """
    key = _new_key()
    try:
        # The check changes one object three times, and Google Cloud Storage allows one change a second.
        with retrying(CHECK_RETRY_S):
            async with asyncio.timeout(TOTAL_TIMEOUT_S):
                await asyncio.to_thread(_create, uri, key)
                problem = await ask_brokers(CHECK_STORE, CheckStoreRequest(uri, key))
                with optional_cleanup():
                    await asyncio.to_thread(open_store(uri).delete, key)
                if not problem:
                    await asyncio.to_thread(mark_store, open_store(uri))
    except StorageError as error:
        problem = f"{error} Check the URI, and the credentials in the environment of Ray's nodes."
    except TimeoutError:
        problem = f"{UNAVAILABLE}. It did not respond within {TOTAL_TIMEOUT_S:g} s."
    if problem:
        raise ConfigError(f"Cannot use {subject}. {problem}")


async def _check_catalogs(
    state: ClusterState, config: BrokerConfig, topics: list[str], ask_brokers: AskBrokers
) -> None:
    """Checks that the brokers can create the tables of topics. Topics in several directories have several catalogs."""
    own_uris = [*state.remote_deletions, *(remote.uri for remote in state.owned_remote_logs())]
    own_uris += [topic.uri for topic in state.restore.abandoned]
    for uri in filter(None, map(state.store_uri, topics)):
        if set(uri) & set("#?%"):  # Iceberg's libraries parse each location as a URI, and do not agree on escaping.
            raise ConfigError(f"An Iceberg table cannot be in {uri}. Use a store without #, ? and % in its location.")
    catalogs = {topic: catalog_location(config, state.store_uri(topic)) for topic in topics}
    for catalog in filter(None, set(catalogs.values()) or [catalog_location(config, None)]):
        subject = f"the Iceberg catalog {catalog.uri}"
        if problem := state.restore.catalog_problem(catalog):
            if topics:
                raise ConfigError(problem)
            continue
        if catalog.directory is not None:
            await check_store(catalog.directory, subject, ask_brokers)
        its_topics = [topic for topic in topics if catalogs[topic] == catalog]
        if problem := await ask_brokers(CHECK_CATALOG, CheckCatalogRequest(*catalog, its_topics, own_uris)):
            raise ConfigError(f"Cannot use {subject}. {problem}")


def check_on_broker(request: CheckStoreRequest) -> None:
    """Makes a broker's part of the check. It blocks.

    Raises:
        RemoteStorageError: The check has failed.
    """
    invisible = RemoteStorageError(
        "Its node does not see the files of the other nodes. Use a bucket, or a directory that every node mounts at "
        "the same path."
    )
    if request.is_read_only:
        if not RemoteTopic.open(request.uri).descriptors.sequences():
            raise invisible
        return
    store = open_store(request.uri)
    key = _new_key()
    try:
        store.read(request.key)
    except ObjectMissing:
        raise invisible from None
    store.create(key, _CONTENT)
    store.list_objects("")
    with optional_cleanup():
        store.delete(key)


def _new_key() -> str:
    return f"_rayqueue-check-{secrets.token_hex(8)}"


def _create(uri: str, key: str) -> None:
    """Creates an object, and checks the operations on which tiering relies."""
    store = open_store(uri)
    store.create(key, _CONTENT)
    try:
        store.create(key, b"")
    except ObjectExists:
        if key in store.list_objects("") and bytes(store.read(key)) == _CONTENT:
            return
    store.delete(key)
    raise RemoteStorageError("The store does not support conditional writes and consistent listings.")
