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

from __future__ import annotations

import importlib
import os
from typing import TYPE_CHECKING, Any

from rayqueue import errors
from rayqueue._internal import forks, stable_names  # noqa: F401
from rayqueue._internal.version import __version__
from rayqueue.errors import ConfigError, RayQueueError
from rayqueue.types import (
    OFFSET_BEGINNING,
    OFFSET_END,
    ConsumerGroupMetadata,
    RecordMetadata,
    TopicPartition,
    Watermarks,
)

if TYPE_CHECKING:
    from rayqueue import aio, testing
    from rayqueue.admin import AdminClient, NewTopic
    from rayqueue.client.consumer.message import Message
    from rayqueue.cluster import connect, shutdown, start, status
    from rayqueue.consumer import Consumer, OffsetAndTimestamp
    from rayqueue.data.datasink import write_topic
    from rayqueue.data.datasource import read_topic
    from rayqueue.data.stream import stream_topic
    from rayqueue.data.topic_range import TopicRange, topic_range
    from rayqueue.data.train import train_iterator
    from rayqueue.data.writer import TopicWrite, written_by
    from rayqueue.health.stages import StageStatus
    from rayqueue.ingest.files_api import ingest_files
    from rayqueue.ingest.kafka_api import ingest_kafka
    from rayqueue.producer import Producer
    from rayqueue.queue import Empty, Full, Queue
    from rayqueue.security.acls import Acl
    from rayqueue.share_consumer import ShareConsumer
    from rayqueue.stage.api import Stage, get_stage, map_topic

__all__ = [
    "OFFSET_BEGINNING",
    "OFFSET_END",
    "Acl",
    "AdminClient",
    "ConfigError",
    "Consumer",
    "ConsumerGroupMetadata",
    "Empty",
    "Full",
    "Message",
    "NewTopic",
    "OffsetAndTimestamp",
    "Producer",
    "Queue",
    "RayQueueError",
    "RecordMetadata",
    "ShareConsumer",
    "Stage",
    "StageStatus",
    "TopicPartition",
    "TopicRange",
    "TopicWrite",
    "Watermarks",
    "__version__",
    "aio",
    "connect",
    "errors",
    "get_stage",
    "ingest_files",
    "ingest_kafka",
    "map_topic",
    "read_topic",
    "shutdown",
    "start",
    "status",
    "stream_topic",
    "testing",
    "topic_range",
    "train_iterator",
    "write_topic",
    "written_by",
]

# Maps each lazily imported name to the module that defines it.
_LAZY = {
    "Acl": "rayqueue.security.acls",
    "AdminClient": "rayqueue.admin",
    "Consumer": "rayqueue.consumer",
    "Empty": "rayqueue.queue",
    "Full": "rayqueue.queue",
    "Message": "rayqueue.client.consumer.message",
    "NewTopic": "rayqueue.admin",
    "OffsetAndTimestamp": "rayqueue.consumer",
    "Producer": "rayqueue.producer",
    "Queue": "rayqueue.queue",
    "ShareConsumer": "rayqueue.share_consumer",
    "Stage": "rayqueue.stage.api",
    "StageStatus": "rayqueue.health.stages",
    "TopicRange": "rayqueue.data.topic_range",
    "TopicWrite": "rayqueue.data.writer",
    "connect": "rayqueue.cluster",
    "get_stage": "rayqueue.stage.api",
    "ingest_files": "rayqueue.ingest.files_api",
    "ingest_kafka": "rayqueue.ingest.kafka_api",
    "map_topic": "rayqueue.stage.api",
    "read_topic": "rayqueue.data.datasource",
    "shutdown": "rayqueue.cluster",
    "start": "rayqueue.cluster",
    "status": "rayqueue.cluster",
    "stream_topic": "rayqueue.data.stream",
    "topic_range": "rayqueue.data.topic_range",
    "train_iterator": "rayqueue.data.train",
    "write_topic": "rayqueue.data.datasink",
    "written_by": "rayqueue.data.writer",
}


def _find_actors(path: list[str]) -> None:
    """Makes `rayqueue.actors` importable from a checkout, where it is the directory `actors/` next to `rayqueue/`.

    Scripts and Ray workers put their working directory first on `sys.path`. In a checkout they therefore find this
    package instead of the installed one, which contains `rayqueue/actors`.
    """
    here = path[0]
    root = os.path.dirname(here)
    if not os.path.isdir(os.path.join(here, "actors")) and os.path.isfile(os.path.join(root, "actors", "broker.py")):
        path.append(root)


def _placeholder(name: str) -> type | None:
    """Returns a class whose call raises `MissingDependency`, or None if Ray and pandas are installed.

    It replaces a name that needs them, so that `from rayqueue import *` and `help` work in a light client.
    """
    from rayqueue._internal.dependencies import PANDAS, RAY

    feature = f"rayqueue.{name}"
    problem = RAY.named(feature).problem() or PANDAS.named(feature).problem()
    if not problem:
        return None

    def fail(*_: Any, **__: Any) -> None:
        raise errors.MissingDependency(problem)

    return type(name, (), {"__new__": fail, "__doc__": problem})


_find_actors(__path__)
stable_names.make_importable()


if not TYPE_CHECKING:  # A type checker that sees a module-level __getattr__ accepts every misspelled name.

    def __getattr__(name: str) -> Any:
        if name in _LAZY:
            try:
                value = getattr(importlib.import_module(_LAZY[name]), name)
            except ImportError:
                if (placeholder := _placeholder(name)) is None:
                    raise
                return placeholder
        elif name in ("aio", "testing"):
            value = importlib.import_module(f"rayqueue.{name}")
        else:
            raise AttributeError(f"module 'rayqueue' has no attribute {name!r}")
        globals()[name] = value
        return value


def __dir__() -> list[str]:
    """Returns only the public names, to keep tab completion short."""
    return sorted(__all__)
