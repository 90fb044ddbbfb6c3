"""Writes the data directory that `test_sample_directory` opens. Run `python -m tests.formats.sample_directory`.

Once a release has been published, its directory must never be written again. The next release adds another one.
"""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

import confluent_kafka
import pyarrow as pa

import rayqueue
from rayqueue.testing import InProcessCluster, wait_until

DIRECTORY = Path(__file__).parent / "data-0.2"
# Every start creates these files if they are missing.
RECREATED_FILES = ("logs", "lock", "locks", "member-token", "nonce-*", "ports", "probe", "probe-*")
TIMESTAMP = 1_798_329_600_000
TIMEOUT = 30.0
FIRST_SCHEMA = pa.schema(
    [pa.field("km", pa.int8(), nullable=False), ("note", pa.string()), ("start", pa.struct({"city": pa.string()}))]
)


def write(directory: Path) -> None:
    """Creates a cluster with one topic of each kind and a committed offset, and stops it."""
    config = {"retention.ms": -1, "offsets.retention.minutes": 100 * 365 * 24 * 60, "offsets.topic.num.partitions": 1}
    with (
        InProcessCluster(directory, config=config | {"log.retention.check.interval.ms": 100}) as cluster,
        rayqueue.AdminClient(bootstrap_servers=cluster.bootstrap_servers) as admin,
        rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer,
    ):

        def send(topic: str, value: object, key: object = None, **options: object) -> None:
            producer.produce(topic, value, key, timestamp=TIMESTAMP, **options).result(TIMEOUT)

        admin.create_topic("plain", config={"compression.type": "zstd"})
        send("plain", b"first", b"k", headers={"h": b"1"})
        send("plain", None)
        admin.reset_group_offsets("readers", {("plain", 0): 1})

        admin.create_topic("rides", schema=FIRST_SCHEMA, config={"schema.validation": "lenient"})
        send("rides", {"km": 1, "note": "dropped", "start": {"city": "Oslo"}})
        changes = {"rename": {"km": "distance", "start.city": "town"}, "widen": {"km": pa.int64()}, "drop": ["note"]}
        admin.alter_topic_schema("rides", add={"extra": pa.json_()}, **changes)
        send("rides", {"distance": 1000, "extra": {"a": 1}}, b"k", headers={"h": b"1"})
        send("rides", None, b"k")
        kafka = confluent_kafka.Producer({"bootstrap.servers": cluster.bootstrap_servers})
        kafka.produce("rides", b'{"distance": 3, "tip": 1}', timestamp=TIMESTAMP)
        assert kafka.flush(TIMEOUT) == 0

        compaction = {"cleanup.policy": "compact", "segment.ms": 1, "min.cleanable.dirty.ratio": 0}
        admin.create_topic(
            "users", schema=pa.schema({"id": pa.int32(), "age": pa.int8()}), key_column="id", config=compaction
        )
        for user, age in ((1, 30), (2, 40), (1, 31)):
            send("users", {"id": user, "age": age})

        def is_compacted() -> bool:
            settings = {"bootstrap_servers": cluster.bootstrap_servers, "auto_offset_reset": "earliest"}
            with rayqueue.Consumer("users", stop_at="latest", **settings) as consumer:
                return len(list(consumer)) == 2

        wait_until(is_compacted, TIMEOUT, "the compaction")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        write(Path(temporary))
        shutil.rmtree(DIRECTORY, ignore_errors=True)
        shutil.copytree(temporary, DIRECTORY, ignore=shutil.ignore_patterns(*RECREATED_FILES))
