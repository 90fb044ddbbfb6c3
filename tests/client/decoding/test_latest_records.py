"""The table of a compacted topic whose keys and values have schemas in the registry, and of a tiered topic."""

from __future__ import annotations

import json

import pytest
from confluent_kafka.schema_registry import Schema

import rayqueue
from rayqueue import errors
from tests.client.decoding.support import encode_avro, frame, record
from tests.support.env import TIMEOUT
from tests.support.tiering_support import TIERED, wait_until_only_remote

pytestmark = pytest.mark.slow

OPTIONAL_TEXT = (["null", "string"], {"default": None})


def test_avro_keys_and_values_through_new_versions(env, registry_client):
    topic = env.topic(2, config={"cleanup.policy": "compact"})
    settings = {"bootstrap_servers": env.servers, "key_format": "registry", "value_format": "registry"}

    def encode(part, value):
        if value is None:
            return None
        schema = record(part.title(), **{name: "long" if name in ("id", "n") else OPTIONAL_TEXT for name in value})
        schema_id = registry_client.register_schema(f"{topic}-{part}", Schema(json.dumps(schema), "AVRO"))
        return frame(schema_id, encode_avro(schema, value))

    def write(key, value):
        env.default_producer.produce(topic, encode("value", value), key=encode("key", key)).result(TIMEOUT)

    for number in range(3):
        write({"id": number}, {"n": number})
    with rayqueue.TableView(topic, **settings) as view:
        assert view[{"id": 1}] == {"n": 1}
        write({"id": 0}, None)
        write({"id": 3, "region": "eu"}, {"n": 3, "city": "Oslo"})
        view.refresh(TIMEOUT)
        assert view[{"id": 1}] == {"n": 1, "city": None}
        assert view.take([{"id": 0}, {"region": "eu", "id": 3}])["n"].to_pylist() == [None, 3]
        assert sorted(key["id"] for key in view) == [1, 2, 3]
        with pytest.raises(errors.SchemaMismatch):
            view.take([1])
    assert sorted(rayqueue.read_table(topic, **settings)["n"].to_pylist()) == [1, 2, 3]


def test_latest_records_of_a_tiered_topic(env):
    topic = env.topic(2, config=TIERED)
    for value in (b"old", b"new"):
        for key in "abcdef":
            env.default_producer.produce(topic, value, key=key)
        env.default_producer.flush(TIMEOUT)
        wait_until_only_remote(env, topic)
    table = rayqueue.read_table(topic, latest_per_key=True, bootstrap_servers=env.servers)
    assert table["value"].to_pylist() == [b"new"] * 6
    with rayqueue.TableView(topic, bootstrap_servers=env.servers) as view:
        view.refresh(TIMEOUT)
        assert dict(view) == dict.fromkeys(map(str.encode, "abcdef"), b"new")
