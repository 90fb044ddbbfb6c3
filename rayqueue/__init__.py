"""rayqueue is a partitioned, replicated event log with Kafka's semantics that runs inside a Ray cluster.

```python
import rayqueue

rayqueue.start()
rayqueue.AdminClient().create_topic("clicks", partitions=3)
with rayqueue.Producer() as producer:
    producer.produce("clicks", value=b"hello", key=b"u1")
with rayqueue.Consumer("clicks", stop_at="latest") as consumer:
    for message in consumer:
        print(message.partition, message.offset, message.value)
```

The public names are imported on first use, so `import rayqueue` imports neither Ray nor pyarrow.
"""

# Decision: This file has its own table of lazy names, instead of using `lazy_loader`.
# Reason: It must be importable with the standard library alone, so that it can name the package that a node or a light
#   client lacks.

from __future__ import annotations

import datetime
import importlib
import os
from typing import TYPE_CHECKING, Any

from rayqueue import errors as errors, types  # noqa: F401
from rayqueue.common.util import forks  # noqa: F401
from rayqueue.common.util.log_text import escape_program_logs as _escape_program_logs
from rayqueue.common.util.version import __version__ as __version__

# Each name occurs in two places. A type checker reads these imports, in which `as` marks a name as public.
if TYPE_CHECKING:
    from rayqueue import aio as aio, testing as testing
    from rayqueue.admin import AdminClient as AdminClient, NewTopic as NewTopic
    from rayqueue.client.consumer.message import Message as Message
    from rayqueue.cluster import connect as connect, shutdown as shutdown, start as start, status as status
    from rayqueue.common.health.stages import StageStatus as StageStatus
    from rayqueue.common.security.acls import Acl as Acl
    from rayqueue.consumer import Consumer as Consumer, OffsetAndTimestamp as OffsetAndTimestamp
    from rayqueue.errors import ConfigError as ConfigError, RayQueueError as RayQueueError
    from rayqueue.pipelines.datasets.api import read_topic as read_topic, write_topic as write_topic
    from rayqueue.pipelines.datasets.stream import stream_topic as stream_topic
    from rayqueue.pipelines.datasets.topic_range import TopicRange as TopicRange, topic_range as topic_range
    from rayqueue.pipelines.datasets.train import train_iterator as train_iterator
    from rayqueue.pipelines.datasets.writer import TopicWrite as TopicWrite, written_by as written_by
    from rayqueue.pipelines.sources.files_api import ingest_files as ingest_files
    from rayqueue.pipelines.sources.kafka_api import ingest_kafka as ingest_kafka
    from rayqueue.pipelines.stages.api import Stage as Stage, get_stage as get_stage, map_topic as map_topic
    from rayqueue.producer import Producer as Producer
    from rayqueue.queue import Empty as Empty, Full as Full, Queue as Queue
    from rayqueue.share_consumer import ShareConsumer as ShareConsumer
    from rayqueue.tables.read import read_table as read_table
    from rayqueue.tables.view import TableView as TableView
    from rayqueue.types import (
        OFFSET_BEGINNING as OFFSET_BEGINNING,
        OFFSET_END as OFFSET_END,
        ConsumerGroupMetadata as ConsumerGroupMetadata,
        RecordMetadata as RecordMetadata,
        TopicPartition as TopicPartition,
        Watermarks as Watermarks,
    )

# Python imports a name from its module in this table on first use.
_NAMES_BY_MODULE = {
    "admin": ["AdminClient", "NewTopic"],
    "client.consumer.message": ["Message"],
    "cluster": ["connect", "shutdown", "start", "status"],
    "common.health.stages": ["StageStatus"],
    "common.security.acls": ["Acl"],
    "consumer": ["Consumer", "OffsetAndTimestamp"],
    "errors": ["ConfigError", "RayQueueError"],
    "pipelines.datasets.api": ["read_topic", "write_topic"],
    "pipelines.datasets.stream": ["stream_topic"],
    "pipelines.datasets.topic_range": ["TopicRange", "topic_range"],
    "pipelines.datasets.train": ["train_iterator"],
    "pipelines.datasets.writer": ["TopicWrite", "written_by"],
    "pipelines.sources.files_api": ["ingest_files"],
    "pipelines.sources.kafka_api": ["ingest_kafka"],
    "pipelines.stages.api": ["Stage", "get_stage", "map_topic"],
    "producer": ["Producer"],
    "queue": ["Empty", "Full", "Queue"],
    "share_consumer": ["ShareConsumer"],
    "tables.read": ["read_table"],
    "tables.view": ["TableView"],
    "types": [
        "OFFSET_BEGINNING",
        "OFFSET_END",
        "ConsumerGroupMetadata",
        "RecordMetadata",
        "TopicPartition",
        "Watermarks",
    ],
}
_MODULES = {name: f"rayqueue.{module}" for module, names in _NAMES_BY_MODULE.items() for name in names}
_PACKAGES = ("aio", "errors", "testing")


def _find_actors(path: list[str]) -> None:
    """Makes `rayqueue.actors` importable from a checkout, where it is the directory `actors/` next to `rayqueue/`.

    Scripts and Ray workers put their working directory first on `sys.path`. In a checkout they therefore find this
    package instead of the installed one, which contains `rayqueue/actors`.
    """
    here = path[0]
    root = os.path.dirname(here)
    if not os.path.isdir(os.path.join(here, "actors")) and os.path.isfile(os.path.join(root, "actors", "broker.py")):
        path.append(root)


def _import(module: str) -> Any:
    """Imports a module with the real classes of `datetime`.

    A tool such as freezegun replaces those classes, and then reads every attribute of this package. The tables that
    a module builds during its import would keep the replacements after the test.
    """
    present = {name: getattr(datetime, name) for name in ("date", "datetime")}
    try:
        for name, kind in present.items():
            bases = getattr(kind, "__mro__", ())
            setattr(datetime, name, next((base for base in bases if base.__module__ == "datetime"), kind))
        return importlib.import_module(module)
    finally:
        vars(datetime).update(present)


_find_actors(__path__)
_escape_program_logs()

# A type checker cannot follow this list, and accepts every misspelled name if it sees a module-level __getattr__.
if not TYPE_CHECKING:
    __all__ = [*_MODULES, *_PACKAGES, "__version__"]  # noqa: PLE0604

    def __getattr__(name: str) -> Any:
        if name in _PACKAGES:
            return _import(f"rayqueue.{name}")
        if name not in _MODULES:
            raise AttributeError(f"module 'rayqueue' has no attribute {name!r}")
        try:
            value = globals()[name] = getattr(_import(_MODULES[name]), name)
        except ImportError:
            from rayqueue.common.util.dependencies import placeholder_for

            if (value := placeholder_for(name)) is None:
                raise
        return value

    def __dir__() -> list[str]:
        """Returns only the public names, to keep tab completion short."""
        return sorted(__all__)
