"""Incremental fetch sessions (KIP-227)."""

from __future__ import annotations

import kafka
import pytest

from rayqueue import errors
from rayqueue.common.protocol.kafka import apis
from rayqueue.server.kafka import fetch_sessions
from rayqueue.testing import wait_until
from tests.server.kafka.support import FETCH_VERSION, build_batch, parse_records
from tests.support.env import TIMEOUT


@pytest.fixture
def env(start_cluster):
    """A cluster whose only node leads all partitions."""
    return start_cluster()


class Session:
    """The client's end of a session for one topic."""

    def __init__(self, env, topic, version=FETCH_VERSION):
        self.connection, self.version = env.connect_to_leader(topic), version
        self.topic = {"topic": topic, "topic_id": env.kafka_metadata(topic)["topics"][0]["topic_id"]}
        self.id = self.epoch = 0

    def request(self, offsets=None, forgotten=(), **body):
        entries = [
            {"partition": n, "fetch_offset": at, "partition_max_bytes": 9999} for n, at in (offsets or {}).items()
        ]
        return {
            "session_id": self.id,
            "session_epoch": self.epoch,
            "min_bytes": 1,
            "topics": [{**self.topic, "partitions": entries}] if entries else [],
            "forgotten_topics_data": [{**self.topic, "partitions": list(forgotten)}],
            **body,
        }

    def error(self, version=None, **arguments):
        return self.connection.call(apis.FETCH, self.request(**arguments), version or self.version)["error_code"]

    def fetch(self, offsets=None, while_waiting=lambda: None, **arguments):
        """Returns the error code or the values of each partition in the response."""
        sent = self.connection.send(apis.FETCH, self.request(offsets, **arguments), self.version)
        while_waiting()
        response = self.connection.receive(apis.FETCH, self.version, sent)
        assert response["error_code"] == 0
        self.id, self.epoch = response["session_id"], self.epoch + 1 if response["session_id"] else 0
        self.entries = {one["partition_index"]: one for topic in response["responses"] for one in topic["partitions"]}
        return {
            index: entry["error_code"] or [record.value for record in parse_records(entry["records"])]
            for index, entry in self.entries.items()
        }


def watchers(env):
    replica = env.cluster._replicas[0, 0]
    return replica.call_on_loop(lambda: sum(len(one.consumers) for one in replica.manager.partitions.values()))


@pytest.mark.slow
@pytest.mark.parametrize("version", [7, 12, 17])
def test_incremental_response_lists_only_the_partitions_that_changed(env, version):
    topic = env.topic(partitions=3)
    session = Session(env, topic, version)
    assert session.fetch({0: 0, 1: 0, 2: 0}) == {0: [], 1: [], 2: []}
    assert session.id and session.fetch() == {}
    env.fill(topic, 1, partition=1)
    assert session.fetch() == {1: [b"0"]}
    assert session.fetch() == {1: [b"0"]}  # The client has not moved its offset.
    assert session.fetch({1: 1}) == {}
    assert session.fetch(max_wait=60_000, while_waiting=lambda: env.fill(topic, 1, partition=2)) == {2: [b"0"]}
    env.admin.delete_records({(topic, 1): 1})
    assert session.fetch({2: 1}) == {1: []}
    assert session.entries[1]["log_start_offset"] == 1
    assert session.fetch({2: 0}) == {2: [b"0"]}


def test_partitions_are_added_and_forgotten(env):
    topic = env.topic(partitions=2)
    session = Session(env, topic)
    session.fetch({0: 0})
    env.fill(topic, 1, partition=0)
    assert session.fetch({1: 0}, forgotten=[0, 7]) == {1: []}
    env.fill(topic, 1, partition=0)
    assert session.fetch() == {}
    assert session.fetch(forgotten=[1], max_wait=60_000) == {}
    assert (session.id, watchers(env)) == (0, 0)


@pytest.mark.slow
def test_error_is_repeated_until_it_ends(env):
    topic = env.topic()
    session, unknown = Session(env, topic), errors.UnknownTopicOrPartition.code
    assert session.fetch({0: 0, 1: 0}) == {0: [], 1: unknown}
    assert session.fetch(max_wait=60_000) == {1: unknown}
    env.admin.create_partitions(topic, 2)
    wait_until(lambda: session.fetch() == {1: []}, TIMEOUT)
    assert session.fetch() == {}
    env.admin.delete_topic(topic)
    wait_until(lambda: session.fetch() == {0: unknown, 1: unknown}, TIMEOUT)


def test_partitions_take_turns_in_small_responses(env):
    topic = env.topic(partitions=3)
    for index in range(3):
        env.fill(topic, 1, partition=index)
    session = Session(env, topic)
    responses = [session.fetch({0: 0, 1: 0, 2: 0}, max_bytes=1)] + [session.fetch(max_bytes=1) for _ in range(3)]
    assert responses == [{0: [b"0"], 1: [], 2: []}, {1: [b"0"]}, {2: [b"0"]}, {0: [b"0"]}]


def test_request_must_continue_the_session_of_its_connection(env):
    topic = env.topic()
    session, other = Session(env, topic), Session(env, topic)
    session.fetch({0: 0})
    assert session.error(session_epoch=2) == apis.InvalidFetchSessionEpoch.code
    assert session.error(session_id=session.id ^ 1) == apis.FetchSessionIdNotFound.code
    assert session.error(version=13) == apis.FetchSessionTopicIdError.code
    assert other.error(session_id=session.id, session_epoch=1) == apis.FetchSessionIdNotFound.code
    assert other.error(session_id=session.id, session_epoch=-1) == 0
    assert session.fetch() == {}
    assert session.error(session_epoch=-1) == 0
    assert session.error() == apis.FetchSessionIdNotFound.code


@pytest.mark.slow
def test_new_session_replaces_the_old_one_and_ends_with_its_connection(env):
    session = Session(env, env.topic(partitions=3))
    session.fetch({0: 0, 1: 0, 2: 0})
    assert watchers(env) == 3
    assert session.fetch({0: 0}, session_epoch=0) == {0: []}
    counters = env.cluster._replicas[0, 0].manager.context.counters
    assert (watchers(env), counters.fetch_sessions) == (1, 1)
    session.connection.close()
    wait_until(lambda: not watchers(env), TIMEOUT)
    assert counters.fetch_sessions == 0


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "value"), [("MAX_SESSIONS", 1), ("MAX_CACHE_BYTES", 800)])
def test_full_cache_evicts_only_idle_sessions(env, monkeypatch, limit, value):
    monkeypatch.setattr(fetch_sessions, limit, value)
    topic = env.topic()
    first, second = Session(env, topic), Session(env, topic)
    first.fetch({0: 0})
    assert (second.fetch({0: 0}), second.id) == ({0: []}, 0)
    assert first.fetch() == {}
    monkeypatch.setattr(fetch_sessions, "MIN_EVICTION_IDLE_S", 0)
    second.fetch({0: 0})
    assert (first.error(), second.fetch(), watchers(env)) == (apis.FetchSessionIdNotFound.code, {}, 1)


def test_session_that_outgrows_the_cache_is_removed(env, monkeypatch):
    monkeypatch.setattr(fetch_sessions, "MAX_CACHE_BYTES", 10_000)
    session = Session(env, env.topic())
    session.fetch({0: 0})
    assert session.error(topics=[{"topic": "x" * 10_000, "partitions": [{}]}]) == apis.FetchSessionIdNotFound.code
    assert watchers(env) == 0


@pytest.mark.slow
def test_kafka_python_consumes_through_one_session(env, monkeypatch):
    acquire, epochs = fetch_sessions.FetchSessionCache.acquire, []

    def record_epoch(cache, request):
        epochs.append(request.body["session_epoch"])
        return acquire(cache, request)

    monkeypatch.setattr(fetch_sessions.FetchSessionCache, "acquire", record_epoch)
    topic = env.topic(partitions=4)
    producer = env.connect_to_leader(topic)
    consumer = kafka.KafkaConsumer(
        bootstrap_servers=env.servers, auto_offset_reset="earliest", consumer_timeout_ms=TIMEOUT * 1000
    )
    try:
        consumer.assign([kafka.TopicPartition(topic, index) for index in range(4)])
        for number in range(12):
            producer.produce(topic, build_batch([b"%d" % number], timestamp=-1), number % 4)
            message = next(consumer)
            assert (message.partition, message.offset, message.value) == (number % 4, number // 4, b"%d" % number)
        seen = list(epochs)
    finally:
        consumer.close()
    assert len(seen) >= 12 and seen == list(range(len(seen)))
