"""The catalog and the name of a topic's Iceberg table."""

# Decision: The default catalog is a SQLite file in the store, and only if the store is a directory.
# Reason: SQLite cannot use a file in a bucket. A file on one node would be unreachable for the other brokers, and would
#   be lost with the cluster.
# Cost: A user with a bucket must set `iceberg.catalog.uri` before the first table.

from __future__ import annotations

import re
from typing import NamedTuple

from rayqueue.common.config.broker import BrokerConfig

# The file of the default catalog, in the root of the store.
DEFAULT_CATALOG_FILE = "_iceberg.db"

_SQLITE = "sqlite:///"


class CatalogLocation(NamedTuple):
    """Where a cluster keeps its tables. `warehouse` is "" unless it is set."""

    uri: str
    warehouse: str
    namespace: str

    @property
    def directory(self) -> str | None:
        """The directory of a SQLite catalog, which all nodes must share. It is None for a server."""
        if not self.uri.startswith(_SQLITE):
            return None
        return self.uri.removeprefix(_SQLITE).rpartition("/")[0] or "/"

    def identifier(self, topic: str) -> tuple[str, str]:
        """Returns the namespace and the name of a topic's table."""
        return self.namespace, table_name(topic)


def catalog_location(config: BrokerConfig, store_uri: str | None) -> CatalogLocation | None:
    """Returns the catalog for the topics in a store, or None if the cluster has none for them.

    A bucket has no default catalog. A file on one node would be lost with the cluster, while the bucket is not.
    """
    uri = config.iceberg_catalog_uri
    if uri is None and store_uri is not None and "://" not in store_uri:
        uri = default_catalog_uri(store_uri)
    if uri is None:
        return None
    return CatalogLocation(uri, config.iceberg_catalog_warehouse or "", config.iceberg_namespace)


def default_catalog_uri(store_uri: str) -> str:
    """Returns the URI of the catalog that a directory store contains."""
    return f"{_SQLITE}{store_uri}/{DEFAULT_CATALOG_FILE}"


def missing_catalog_message(topic: str) -> str:
    """Returns the text of the error for a topic whose `catalog_location` is None."""
    return (
        f"Topic {topic!r} cannot have an Iceberg table, because the cluster has no catalog. Run `rayqueue config set "
        "iceberg.catalog.uri=URI` with a REST catalog, a PostgreSQL database, or sqlite:////path/catalog.db."
    )


def table_name(topic: str) -> str:
    """Returns the name of a topic's table. Many catalogs accept only lowercase letters, digits and underscores."""
    return re.sub("[.-]", "_", topic.lower())
