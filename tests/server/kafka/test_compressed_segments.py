"""Kafka consumers read compressed segments."""

from rayqueue.testing import wait_until
from tests.server.kafka.support import parse_records
from tests.support.env import TIMEOUT


def test_fetch_returns_the_records_of_compressed_segments(env):
    topic = env.topic(config={"segment.bytes": 16_384})
    env.fill_batches(topic, 60)
    leader = env.leader(topic)
    wait_until(lambda: {path.suffix for path in env.cluster.segment_files(leader, topic)[:-1]} == {".zst"}, TIMEOUT)
    connection, values = env.connect_to_leader(topic), []
    while len(values) < 60:
        values += [record.value for record in parse_records(connection.fetch(topic, len(values))["records"])]
    assert values == [b"%d" % number for number in range(60)]
