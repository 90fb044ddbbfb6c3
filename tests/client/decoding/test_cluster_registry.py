"""Values from confluent-kafka's serializers and the cluster's own registry, in the consumer and in the console."""

from __future__ import annotations

import json
from contextlib import closing
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

from rayqueue.console import query_worker
from rayqueue.console.reader import RecordSelection
from tests.client.decoding.support import frame, message_class, proto_source, record
from tests.console.support import Api
from tests.support.env import Env, unique_name

ROWS = [{"n": number, "place": {"city": city}} for number, city in enumerate(["Oslo", "Rome", "Oslo"])]
PLACE = {"type": "object", "properties": {"city": {"type": "string"}}}


def serialize(client: SchemaRegistryClient, topic: str, language: str) -> list[bytes]:
    rows: list[Any] = ROWS
    if language == "avro":
        subject = unique_name("place")
        client.register_schema(subject, Schema(json.dumps(record("Place", city="string")), "AVRO"))
        schema = Schema(json.dumps(record(n="long", place="Place")), "AVRO", [SchemaReference("Place", subject, 1)])
        serializer: Any = AvroSerializer(client, schema)
    elif language == "protobuf":
        create = message_class(proto_source("message P { string city = 1; } message M { int64 n = 1; P place = 2; }"))
        serializer, rows = ProtobufSerializer(create, client), [create(**row) for row in ROWS]
    else:
        document = {"title": "Row", "type": "object", "properties": {"n": {"type": "integer"}, "place": PLACE}}
        serializer = JSONSerializer(json.dumps(document), client)
    return [serializer(row, SerializationContext(topic, MessageField.VALUE)) for row in rows]


@pytest.mark.slow
@pytest.mark.parametrize("language", ["avro", "protobuf", "json"])
def test_values_of_each_serializer_are_decoded(env: Env, registry_client, language: str) -> None:
    topic, unknown = env.topic(), frame(2**32 - 1, b"")
    env.write_table(topic, pa.table({"value": [*serialize(registry_client, topic, language), unknown]}))
    for settings in ({}, {"schema_registry_url": env.cluster.schema_registry_url}):
        messages = env.read(topic, value_format="registry", on_bad_value="rescue", **settings)
        assert [message.rescued_value or message.value for message in messages] == [*ROWS, unknown]


@pytest.mark.slow
def test_console_decodes_searches_exports_and_queries_a_topic_with_a_subject(env: Env, registry_client) -> None:
    topic, api = env.topic(), Api(env.cluster.console_url)
    values = serialize(registry_client, topic, "avro")
    env.write_table(topic, pa.table({"value": [*values, values[0][:5] + b"\xfe\xff\xff\xff\xff\x01"]}))

    def search(**query: Any) -> list[dict[str, Any]]:
        events = api.events(f"/api/topics/{topic}/messages", order="oldest", **query)
        return [one for name, records in events if name == "records" for one in records]

    assert [one["row"] for one in search()] == [*ROWS, {"n": None, "place": None}]
    assert [one["offset"] for one in search(filter=[{"field": "column", "name": "place.city", "value": "oslo"}])] == [
        0,
        2,
    ]
    assert [one["offset"] for one in search(filter=[{"field": "rescued", "op": "not_null"}])] == [3]
    assert search(value_format="bytes")[0]["value"]["text"] == values[0].hex()
    assert api.get(f"/api/topics/{topic}/messages/0/1").json()["row"] == ROWS[1]
    exported = pq.read_table(pa.BufferReader(api.get(f"/api/topics/{topic}/export").body))
    assert exported["n"].to_pylist() == [0, 1, 2, None]

    sql = "SELECT place.city, sum(n) FROM records WHERE rescued_error IS NULL GROUP BY 1 ORDER BY 1"
    request = query_worker.QueryRequest({"bootstrap.servers": env.servers}, topic, RecordSelection(), sql, 30)
    assert query_worker.run(request)["rows"] == [("Oslo", 2), ("Rome", 1)]


def test_console_tail_follows_new_columns(env: Env) -> None:
    topic = env.topic()
    env.write_table(topic, pa.table({"value": [b'{"a": 1}']}))
    with closing(Api(env.cluster.console_url).events(f"/api/topics/{topic}/tail", value_format="json")) as events:
        assert [column["name"] for column in next(events)[1]["columns"]] == ["a"]
        env.write_table(topic, pa.table({"value": [b'{"a": 2, "b": true}']}))
        assert next(data for name, data in events if name == "records")[0]["row"] == {"a": 2, "b": True}


@pytest.mark.slow
def test_query_process_decodes_protobuf_with_types_that_duckdb_lacks(env: Env, registry_client) -> None:
    topic = env.topic()
    create = message_class(proto_source("message M { uint64 n = 1; M parent = 2; E empty = 3; } message E {}"))
    value = ProtobufSerializer(create, registry_client)(
        create(n=7, parent={"n": 1}, empty={}), SerializationContext(topic, "value")
    )
    env.write_table(topic, pa.table({"value": [value]}))
    response = Api(env.cluster.console_url).post(f"/api/topics/{topic}/query", {"sql": "SELECT n, parent FROM records"})
    assert response.json().get("rows") == [[7, '{"n":"1"}']], response.body
