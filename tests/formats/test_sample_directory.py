"""Opens a data directory that an earlier build wrote. A failure means that existing clusters could not be upgraded."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path

import pyarrow as pa
import pytest

from rayqueue.testing import InProcessCluster
from tests.acceptance.support import TIMEOUT, Env
from tests.formats.sample_directory import DIRECTORY, FIRST_SCHEMA, TIMESTAMP

HEADERS = [("h", b"1")]
RECORDS = {
    "plain": [(0, b"k", b"first", HEADERS), (1, None, None, [])],
    "rides": [
        (0, None, {"distance": 1, "start": {"town": "Oslo"}, "extra": None}, []),
        (1, b"k", {"distance": 1000, "start": None, "extra": '{"a":1}'}, HEADERS),
        (2, b"k", None, []),
        (3, None, {"distance": 3, "start": None, "extra": None}, []),
    ],
    "users": [(1, 2, {"id": 2, "age": 40}, []), (2, 1, {"id": 1, "age": 31}, [])],
}


@pytest.mark.parametrize("keeps_indexes", [True, False], ids=["with indexes", "without indexes"])
def test_cluster_starts_with_all_of_its_data(tmp_path: Path, keeps_indexes: bool) -> None:
    shutil.copytree(DIRECTORY, tmp_path / "data", ignore=None if keeps_indexes else shutil.ignore_patterns("*.index"))
    with InProcessCluster(tmp_path / "data") as cluster, closing(Env(cluster)) as env:
        for topic, expected in RECORDS.items():
            for mapped in (True, False):
                messages = env.read(topic, mapped_reads=mapped)
                assert [(one.offset, one.key, one.value, one.headers) for one in messages] == expected
                assert {one.timestamp for one in messages} == {TIMESTAMP}
        assert env.read("rides")[3].rescued_value == b'{"distance": 3, "tip": 1}'
        assert env.admin.describe_schema_history("rides")[0].schema == FIRST_SCHEMA
        assert [one.offset for one in env.read("plain", group_id="readers")] == [1]
        assert env.default_producer.produce("rides", {"km": 5}).result(TIMEOUT).offset == 4
        assert not any(partition.suspect for topic in env.admin.describe_topics() for partition in topic.partitions)


def test_every_segment_is_a_plain_arrow_stream() -> None:
    tables = [
        pa.ipc.open_stream(path.read_bytes()).read_all() for path in DIRECTORY.glob("*/partitions/rides-*/*.arrow")
    ]
    for table in tables:
        table.validate(full=True)
    assert sum(map(len, tables)) == len(RECORDS["rides"])
