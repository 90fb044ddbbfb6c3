"""Checks a store when it is configured, so that a wrong URI or a missing permission fails immediately."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Executor
from functools import partial
from typing import Any

from rayqueue.errors import BrokerNotAvailable, ConfigError, RemoteStorageError, RequestTimeout, StorageError
from rayqueue.protocol.tiering import CheckStoreRequest
from rayqueue.remote.manifests import mark_store
from rayqueue.remote.store import ObjectExists, ObjectMissing, open_store
from rayqueue.server.coordination.metadata import BrokerRecord

CHECK_TIMEOUT_S = 15.0
# The admin client waits slightly longer than this for a change.
TOTAL_TIMEOUT_S = 30.0

_CONTENT = b"rayqueue checks its access to this store. This object can be deleted.\n"


async def check_store(
    uri: str,
    brokers: Iterable[BrokerRecord],
    call_broker: Callable[[BrokerRecord, CheckStoreRequest], Awaitable[Any]],
    executor: Executor | None = None,
) -> None:
    """Checks that this process and all reachable brokers can use a store, and that they see the same objects.

    A broker that is down is left out. It finds out by the store's marker whether it sees the right store.

    Raises:
        ConfigError: The check has failed.
    """
    run, key = partial(asyncio.get_running_loop().run_in_executor, executor), _new_key()

    async def check_broker(broker: BrokerRecord) -> str:
        try:
            await call_broker(broker, CheckStoreRequest(uri, key))
        except BrokerNotAvailable:
            return ""
        except (StorageError, RequestTimeout) as error:
            return f"Broker {broker.broker_id} on {broker.host} cannot use it. {error}"
        return ""

    try:
        async with asyncio.timeout(TOTAL_TIMEOUT_S):
            await run(_create, uri, key)
            problem = next(filter(None, await asyncio.gather(*map(check_broker, brokers))), "")
            await run(open_store(uri).delete, key)
            if not problem:
                await run(mark_store, open_store(uri))
    except StorageError as error:
        problem = f"{error} Check the URI, and the credentials in the environment of Ray's nodes."
    except TimeoutError:
        problem = f"It did not respond within {TOTAL_TIMEOUT_S:g} s."
    if problem:
        raise ConfigError(f"Cannot use remote.storage.uri={uri}. {problem}")


def check_on_broker(request: CheckStoreRequest) -> None:
    """Makes a broker's part of the check. It blocks.

    Raises:
        RemoteStorageError: The check has failed.
    """
    store, key = open_store(request.uri), _new_key()
    try:
        store.read(request.key)
    except ObjectMissing:
        raise RemoteStorageError(
            "Its node does not see the files of the other nodes. Use a bucket, or a directory that every node mounts "
            "at the same path."
        ) from None
    store.create(key, _CONTENT)
    store.list_objects("")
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
