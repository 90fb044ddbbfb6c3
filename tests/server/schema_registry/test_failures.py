"""confluent-kafka's serializers through failures of brokers and coordinators."""

import json

import confluent_kafka
import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import message_factory

import rayqueue
from rayqueue.common.schemas.schemas import ResolvedSchema, SchemaType, parse_protobuf
from rayqueue.server.schema_registry import reader
from rayqueue.testing import InProcessCluster, wait_until
from tests.server.schema_registry.support import TIMEOUT_S, Rest, record

TOPICS = ("avro", "json", "protobuf")
MONEY = ResolvedSchema(SchemaType.PROTOBUF, 'syntax = "proto3"; package shop; message Money { int64 cents = 1; }')


def order_class(fields: list[str]):
    declared = "".join(f"string {field} = {number};" for number, field in enumerate(fields, 3))
    source = f"""syntax = "proto3"; import "shop/money.proto"; import "google/protobuf/timestamp.proto";
        message Unused {{}} message Order {{ shop.Money total = 1; google.protobuf.Timestamp at = 2; {declared} }}"""
    file = parse_protobuf(ResolvedSchema(SchemaType.PROTOBUF, source, (("shop/money.proto", MONEY),)))
    return message_factory.GetMessageClass(file.message_types_by_name["Order"])


def new_client(url: str) -> SchemaRegistryClient:
    return SchemaRegistryClient({"url": url, "max.retries": 0})


def serialize(url: str, fields: list[str], order: type) -> dict[str, bytes]:
    """Returns a record for each topic, in which each field has its own name as its value."""
    value, client = {field: field for field in fields}, new_client(url)
    properties = {field: {"type": "string"} for field in fields}
    document = {"title": "Order", "type": "object", "properties": properties, "additionalProperties": False}
    calls = {
        "avro": (AvroSerializer(client, record("Order", *fields)), value),
        "json": (JSONSerializer(json.dumps(document), client), value),
        "protobuf": (ProtobufSerializer(order, client), order(total={"cents": 5}, **value)),
    }
    return {topic: call(one, SerializationContext(topic, MessageField.VALUE)) for topic, (call, one) in calls.items()}


@pytest.mark.slow
def test_serializers_evolve_their_schemas_through_a_broker_failure_and_a_restart(tmp_path):
    with InProcessCluster(tmp_path, brokers=3, coordinators=3) as cluster:
        url, versions = cluster.schema_registry_url, [["city"], ["city", "note"]]
        first, second = map(order_class, versions)
        with rayqueue.AdminClient(cluster.bootstrap_servers) as admin:
            for topic in TOPICS:
                admin.create_topic(topic, partitions=1)
        records = [serialize(url, versions[0], first)]
        cluster.kill_broker(0)
        cluster.stop_coordinator(cluster.active_coordinator_id)
        records.append(serialize(url, versions[1], second))
        producer = confluent_kafka.Producer({"bootstrap.servers": cluster.bootstrap_servers, "log_level": 0})
        for topic, value in (item for by_topic in records for item in by_topic.items()):
            producer.produce(topic, value)
        assert producer.flush(TIMEOUT_S) == 0

    with InProcessCluster(tmp_path, brokers=3, coordinators=3) as cluster:
        client = new_client(cluster.schema_registry_url)

        def read(topic: str, deserialize) -> list:
            options = {"auto_offset_reset": "earliest", "stop_at": "latest"}
            with rayqueue.Consumer(topic, bootstrap_servers=cluster.bootstrap_servers, **options) as consumer:
                return [deserialize(one.value, SerializationContext(topic, MessageField.VALUE)) for one in consumer]

        expected = [{field: field for field in fields} for fields in versions]
        assert read("avro", AvroDeserializer(client)) == expected
        assert read("json", JSONDeserializer(None, schema_registry_client=client)) == expected
        orders = read("protobuf", ProtobufDeserializer(second, schema_registry_client=client))
        assert orders == [second(total={"cents": 5}, **value) for value in expected]
        assert client.get_subjects() == [*(f"{topic}-value" for topic in TOPICS), "shop/money.proto"]
        assert [client.get_versions(f"{topic}-value") for topic in TOPICS] == [[1, 2]] * 3


@pytest.mark.slow
def test_isolated_broker_serves_what_it_has_and_never_reports_a_new_schema_as_missing(tmp_path, monkeypatch):
    monkeypatch.setattr(reader, "SYNC_TIMEOUT_S", 0.2)
    with InProcessCluster(tmp_path, brokers=2, config={"broker.session.timeout.ms": 1000}) as cluster:
        connected, isolated = map(Rest, cluster.schema_registry_url.split(","))
        old = wait_until(lambda: connected.try_register("orders-value", record("Order")).body.get("id"))
        with cluster.cut_coordinator_link(1):
            new = wait_until(lambda: connected.try_register("orders-value", record("Order", "note")).body.get("id"))
            assert isolated.call("GET", f"/schemas/ids/{old}").status == 200
            assert isolated.call("GET", f"/schemas/ids/{new}").status == 503
            with rayqueue.AdminClient(cluster.bootstrap_servers) as admin:
                assert {admin.get_schema(new).text for _ in range(2)} == {record("Order", "note")}
        wait_until(lambda: isolated.call("GET", f"/schemas/ids/{new}").status == 200)
