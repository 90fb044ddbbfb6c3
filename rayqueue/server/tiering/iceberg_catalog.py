"""Connects pyiceberg to a catalog and to the object store. The functions block, and they need the extra `iceberg`."""

from __future__ import annotations

import errno
import io
import json
import logging
import os
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

import requests
from pyiceberg.catalog import Catalog
from pyiceberg.catalog.rest import RestCatalog
from pyiceberg.catalog.sql import SqlCatalog, SqlCatalogBaseTable
from pyiceberg.exceptions import CommitFailedException, NoSuchTableError, TableAlreadyExistsError
from pyiceberg.io import PY_IO_IMPL, FileIO, InputFile, OutputFile
from pyiceberg.schema import Schema
from pyiceberg.table import CommitTableResponse, Table
from pyiceberg.table.update import TableRequirement, TableUpdate
from pyiceberg.utils.config import Config
from sqlalchemy.exc import DatabaseError

from rayqueue.common.config.iceberg import CatalogLocation, default_catalog_uri
from rayqueue.common.config.names import split_topic_uri
from rayqueue.common.format.tiered.manifests import TABLE_VERSION_NAME, check_marker
from rayqueue.common.format.tiered.store import DirectoryStore, ObjectExists, ObjectMissing, ObjectStore, open_store
from rayqueue.common.text.passwords import without_secrets
from rayqueue.common.util.error_text import first_line
from rayqueue.errors import CorruptRemoteObject, RayQueueError, RemoteStorageError

log = logging.getLogger(__name__)

# pyiceberg takes the credentials for this name from the environment. A SQL catalog also stores it with each table.
CATALOG_NAME = "rayqueue"
# The table property with the directory of the table's metadata. It shows which topic the table belongs to.
LOCATION_PROPERTY = "rayqueue.location"
REQUEST_TIMEOUT_S = 30.0


@contextmanager
def open_catalog(location: CatalogLocation) -> Iterator[Catalog]:
    """Connects to a catalog, and translates the errors of the block.

    Raises:
        ObjectExists: Another writer has changed the table first.
        RemoteStorageError: The catalog has failed.
    """
    if location.directory is not None:
        _create_database_file(open_store(location.directory), location.uri.rpartition("/")[2])
    properties: dict[str, Any] = {**(Config().get_catalog_config(CATALOG_NAME) or {}), "uri": location.uri}
    properties[PY_IO_IMPL] = f"{__name__}.{StoreFileIO.__name__}"
    if location.warehouse:
        properties["warehouse"] = location.warehouse
    connect = _RestCatalog if location.uri.startswith("http") else _sql_catalog
    try:
        with connect(CATALOG_NAME, **properties) as catalog:
            yield catalog
    except RayQueueError:
        raise
    except (CommitFailedException, TableAlreadyExistsError) as error:
        raise ObjectExists(f"Another writer has changed the table in {location.uri}: {error}") from error
    except Exception as error:  # pyiceberg passes on the errors of its HTTP client and of any database driver.
        log.debug("The Iceberg catalog %s failed", location.uri, exc_info=True)
        reason = without_secrets(first_line(error)).strip(" .")
        raise RemoteStorageError(
            f"The Iceberg catalog {location.uri} failed with {type(error).__name__}: {reason}."
        ) from error


def _create_database_file(store: ObjectStore, name: str) -> None:
    """Creates the missing file of a SQLite catalog with the store's permissions. SQLite would let all users read it."""
    check_marker(store)  # A node that does not see the store would create a second catalog.
    # Opening an existing file would release the locks that SQLite holds on it in this process.
    if not os.path.exists(os.path.join(store.uri, name)):
        with suppress(ObjectExists):
            store.create(name, b"")


def _sql_catalog(name: str, **properties: str) -> Catalog:
    """Connects to a database. Creating each of its tables can fail once, because other brokers do it too."""
    for _ in SqlCatalogBaseTable.metadata.tables:
        try:
            return SqlCatalog(name, **properties)
        except DatabaseError as error:
            log.debug("Failed to open a SQL catalog: %s", error)
        except ImportError as error:  # The default driver of postgresql:// depends on the version of SQLAlchemy.
            raise RemoteStorageError(
                f"The host {socket.gethostname()} lacks the database driver of the Iceberg catalog {properties['uri']} "
                f"({first_line(error)}). Run `pip install 'psycopg[binary]'` on every node with a broker, and begin "
                "iceberg.catalog.uri with postgresql+psycopg://."
            ) from error
    return SqlCatalog(name, **properties)


# The table whose commit this thread is sending.
_committed_table: ContextVar[Table | None] = ContextVar("committed_table", default=None)


class _RestCatalog(RestCatalog):
    """A REST catalog whose commits suit every version of Iceberg, and whose requests have a timeout."""

    def _create_session(self) -> requests.Session:
        session = super()._create_session()
        session.request = partial(_send_request, session.request)  # type: ignore[method-assign]
        return session

    def commit_table(
        self, table: Table, requirements: tuple[TableRequirement, ...], updates: tuple[TableUpdate, ...]
    ) -> CommitTableResponse:
        with _committed_table.set(table):
            return super().commit_table(table, requirements, updates)


def _send_request(send: Callable[..., requests.Response], *arguments: Any, **options: Any) -> requests.Response:
    """Rewrites the body of a commit, because pyiceberg's models cannot express `last-column-id`."""
    # pyiceberg can also send a form to renew its token during a commit.
    if (table := _committed_table.get()) is not None and isinstance(options.get("data"), bytes):
        body = json.loads(options["data"])
        body["updates"] = list(_portable_updates(body["updates"], table.metadata.last_column_id))
        options["data"] = json.dumps(body).encode()
    # A catalog that hangs would otherwise hold a thread forever.
    return send(*arguments, **{"timeout": REQUEST_TIMEOUT_S, **options})


def _portable_updates(updates: list[dict[str, Any]], last_column_id: int) -> Iterator[dict[str, Any]]:
    """Yields the updates of a commit in a form that catalogs built on Iceberg 1.8 or earlier also accept.

    Such a catalog removes exactly one snapshot in an update. Without `last-column-id`, it takes the highest id of the
    new schema, and rejects that id if a dropped column had a higher one.

    Source: `MetadataUpdateParser` in Apache Iceberg.
    """
    for update in updates:
        if update["action"] == "remove-snapshots":
            yield from (update | {"snapshot-ids": [snapshot_id]} for snapshot_id in update["snapshot-ids"])
        elif update["action"] == "add-schema":
            highest_id = Schema.model_validate(update["schema"]).highest_field_id
            yield update | {"last-column-id": max(last_column_id, highest_id)}
        else:
            yield update


def check_catalog(location: CatalogLocation, topics: Sequence[str], own_uris: Sequence[str]) -> None:
    """Checks that this process can use a catalog, and creates the namespace.

    Args:
        location: The catalog.
        topics: The topics that will get a table.
        own_uris: The directories of this cluster's topics, whose tables may already exist.

    Raises:
        RemoteStorageError: The catalog has failed, or the name of a table is in use.
    """
    with open_catalog(location) as catalog:
        create_namespace(catalog, location.namespace)
        for topic in topics:
            load_own_table(catalog, location.identifier(topic), own_uris)


def create_namespace(catalog: Catalog, namespace: str) -> None:
    """Creates a namespace unless it exists, so that an existing one needs no permission to create it."""
    if not catalog.namespace_exists(namespace):
        try:
            catalog.create_namespace(namespace)
        except Exception:  # The catalogs report a concurrent creation with different errors.
            if not catalog.namespace_exists(namespace):
                raise


class ForeignTable(RemoteStorageError):
    """The name of a topic's table is in use for another table. Other processes receive `RemoteStorageError`."""


def load_own_table(catalog: Catalog, identifier: tuple[str, str], own_uris: Sequence[str]) -> Table | None:
    """Returns a table of a topic whose directory is in `own_uris`, or None if the catalog has no table with the name.

    A table whose metadata has been deleted from such a directory cannot be used again, so this function drops it.
    It also drops an entry that was copied or moved together with the store, because that entry names the old files.

    Raises:
        ForeignTable: The table belongs to another topic, or rayqueue has not created it.
    """
    prefixes = tuple(f"{to_location(uri)}/" for uri in own_uris)
    try:
        table = catalog.load_table(identifier)
    except NoSuchTableError:
        return None
    except FileNotFoundError as error:
        location = str(error.filename)
        if location.startswith(prefixes):
            log.warning("Dropping the Iceberg table %s, because %s is missing", ".".join(identifier), error.filename)
            catalog.drop_table(identifier)
            return None
    else:
        location = table.properties.get(LOCATION_PROPERTY, "")
        if location.startswith(prefixes):
            _check_metadata(table, prefixes)
            return table
    if location.startswith(tuple(f"{uri}/" for uri in own_uris)):
        log.warning("Replacing the Iceberg table %s, which has az:// locations", ".".join(identifier))
        catalog.drop_table(identifier)
        return None
    for store_uri, directory in map(split_topic_uri, own_uris):
        if catalog.properties["uri"] == default_catalog_uri(store_uri) and f"/{directory}/" in location:
            log.info("Dropping the Iceberg table %s from the copy of a catalog", ".".join(identifier))
            catalog.drop_table(identifier)
            return None
    raise ForeignTable(
        f"The Iceberg catalog has another table with the name {'.'.join(identifier)}. Drop or rename that table, or "
        "change the cluster's iceberg.namespace."
    )


def _check_metadata(table: Table, prefixes: tuple[str, ...]) -> None:
    """Raises `CorruptRemoteObject` if a table's metadata would make this process change files outside its topic."""
    locations = [table.properties[LOCATION_PROPERTY]]
    if isinstance(table.catalog, SqlCatalog):  # A REST catalog writes the metadata files, and chooses their place.
        locations.append(table.location_provider().new_metadata_location("next"))
    for location in locations:
        if not location.startswith(prefixes) or ".." in location.split("/"):
            raise CorruptRemoteObject(
                f"The Iceberg table {'.'.join(table.name())} has a location outside its topic's directory. Drop the "
                "table from the catalog, and rayqueue creates it again."
            )


def drop_own_table(location: CatalogLocation, identifier: tuple[str, str], topic_uri: str) -> None:
    """Removes a topic's table from the catalog. It deletes no file, and leaves any other table with the name alone."""
    with open_catalog(location) as catalog, suppress(ForeignTable, NoSuchTableError):
        if load_own_table(catalog, identifier, [topic_uri]) is not None:
            catalog.drop_table(identifier)


def to_location(uri: str) -> str:
    """Returns the URI of an object as Iceberg's metadata has it. Some engines look for a plain path in HDFS."""
    if uri.startswith("az://"):  # Iceberg's libraries support only Hadoop's schemes for Azure.
        container, _, key = uri.removeprefix("az://").partition("/")
        account = os.environ.get("AZURE_STORAGE_ACCOUNT_NAME")
        return f"abfss://{container}@{account}.dfs.core.windows.net/{key}" if account else f"abfss://{container}/{key}"
    return uri if "://" in uri else f"file://{uri}"


class StoreFileIO(FileIO):
    """Makes pyiceberg use `ObjectStore`, which has the credentials of tiering and makes a file durable."""

    def new_input(self, location: str) -> InputFile:
        return _StoreFile(location)

    def new_output(self, location: str) -> OutputFile:
        return _StoreFile(location)

    def delete(self, location: str | InputFile | OutputFile) -> None:
        store, key = _resolve(location if isinstance(location, str) else location.location)
        # pyiceberg takes the locations of old metadata files from the table, where they can be forged.
        if TABLE_VERSION_NAME.fullmatch(key.rpartition("/")[2]):
            store.delete(key)


def _resolve(location: str) -> tuple[ObjectStore, str]:
    scheme, _, path = to_location(location).partition("://")
    if scheme == "file":
        directory, _, name = path.rpartition("/")
        return DirectoryStore(directory, is_nested=True), name
    bucket, _, key = path.partition("/")
    return open_store(f"{scheme}://{bucket}"), key


class _StoreFile(InputFile, OutputFile):
    """An object that is read or written as a whole."""

    def __init__(self, location: str) -> None:
        super().__init__(location)
        self._store, self._key = _resolve(location)
        self._content: bytes | None = None

    def __len__(self) -> int:
        return len(self._read())

    def exists(self) -> bool:
        try:
            self._read()
        except FileNotFoundError:
            return False
        return True

    def open(self, seekable: bool = True) -> Any:
        return io.BytesIO(self._read())

    def create(self, overwrite: bool = False) -> Any:
        return _Upload(self)

    def to_input_file(self) -> InputFile:
        return self

    def write(self, content: bytes) -> None:
        """Creates the object."""
        self._store.create(self._key, content)
        self._content = content

    def _read(self) -> bytes:
        if self._content is None:
            try:
                self._content = bytes(self._store.read(self._key))
            except ObjectMissing:
                raise FileNotFoundError(errno.ENOENT, "The object is missing", self.location) from None
        return self._content


class _Upload(io.BytesIO):
    """Collects the content of a file, and writes it when the stream is closed."""

    def __init__(self, file: _StoreFile) -> None:
        super().__init__()
        self._file = file

    def close(self) -> None:
        if not self.closed:
            content = self.getvalue()
            super().close()
            self._file.write(content)
