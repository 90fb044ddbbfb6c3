"""`value_format` in the consumers, the range readers and the command line, with an external registry."""

from __future__ import annotations

import asyncio
import base64
import json
import pickle
import ssl
import sys
from contextlib import closing
from pathlib import Path
from typing import Any
from uuid import UUID

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import trustme

import rayqueue
from rayqueue import TopicPartition, aio, errors
from rayqueue.testing import wait_until
from tests.client.decoding.external_registry import ExternalRegistry
from tests.client.decoding.support import encode_avro, frame, record
from tests.installation.support import add_old_version
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, Env, take, unique_name
from tests.support.tiering_support import TIERED, wait_until_only_remote

OLD, NEW = record(n="int"), record(n="long", city=("string", {"default": "Oslo"}))
BAD = b"not framed"


class Orders:
    """A topic with Avro values, and the settings that decode it."""

    def __init__(self, env: Env, registry: ExternalRegistry, partitions: int = 1, **options: Any) -> None:
        self.topic = env.topic(partitions, **options)
        self.settings = {"value_format": "registry", "schema_registry_url": registry.url}
        self._env, self._registry, self._ids = env, registry, dict[str, int]()

    def write(self, *values: int | dict[str, Any] | bytes | None, partition: int = 0) -> Orders:
        """Writes a number with the schema `OLD`, and a dict with `NEW`."""
        column = pa.array([self._encode(value) for value in values], pa.binary())
        keys = [b"k%d" % index for index in range(len(values))]
        self._env.write_table(self.topic, pa.table({"key": keys, "value": column}), partition=partition)
        return self

    def _encode(self, value: int | dict[str, Any] | bytes | None) -> bytes | None:
        if not isinstance(value, int | dict):
            return value
        schema, row = (OLD, {"n": value}) if isinstance(value, int) else (NEW, value)
        if str(schema) not in self._ids:
            self._ids[str(schema)] = self._registry.register(f"{self.topic}-value", schema)
        return frame(self._ids[str(schema)], encode_avro(schema, row))


class Ledger:
    """A topic with Avro keys and two event types, each of which has another subject. Its last record is a tombstone."""

    def __init__(self, env: Env, registry: ExternalRegistry) -> None:
        self.topic = env.topic()
        self.settings = {"value_format": "registry", "key_format": "registry", "schema_registry_url": registry.url}
        key = record("Key", account="int", uuid={"type": "fixed", "name": "Id", "size": 16, "logicalType": "uuid"})
        key_id = registry.register(f"{self.topic}-key", key)
        self.keys = [{"account": number, "uuid": UUID(int=number)} for number in range(3)]
        self.raw_keys = [frame(key_id, encode_avro(key, row | {"uuid": row["uuid"].bytes})) for row in self.keys]
        self.schema_ids, self.raw_values = [], []
        for name, kind, value in [("bank.Deposit", "string", "007"), ("bank.Withdrawal", "long", 7)]:
            self.schema_ids.append(registry.register(name, schema := record(name, id=kind)))
            self.raw_values.append(frame(self.schema_ids[-1], encode_avro(schema, {"id": value})))
        env.write_table(self.topic, pa.table({"key": self.raw_keys, "value": [*self.raw_values, None]}))


@pytest.fixture
def ledger(env: Env, external: ExternalRegistry) -> Ledger:
    return Ledger(env, external)


@pytest.fixture
def orders(env: Env, external: ExternalRegistry) -> Orders:
    return Orders(env, external)


def test_reader_that_starts_at_a_tombstone_has_the_columns_of_the_subject(env: Env, external: ExternalRegistry) -> None:
    orders = Orders(env, external).write(0, None)
    consumer = env.consumer(**orders.settings)
    consumer.assign([TopicPartition(orders.topic, 0, 1)])
    table = consumer.consume_arrow(1, TIMEOUT, ["offset", "n", "tombstone"])
    assert table.to_pylist() == [{"offset": 1, "n": None, "tombstone": True}]


@pytest.mark.slow
@pytest.mark.parametrize("mapped_reads", [True, False])
def test_consumer_returns_columns_that_grow_with_the_subject(env: Env, orders: Orders, mapped_reads: bool) -> None:
    consumer = env.consumer(orders.topic, mapped_reads=mapped_reads, **orders.settings)
    assert consumer.consume_arrow(timeout=0, columns=["offset", "n"]).column_names == ["offset", "n"]
    orders.write(1, None, 2)
    first = consumer.consume_arrow(2, TIMEOUT, ["offset", "n", "key", "tombstone"])
    assert first.to_pydict() == {"offset": [0, 1], "n": [1, None], "key": [b"k0", b"k1"], "tombstone": [False, True]}
    assert consumer.poll(TIMEOUT).value == {"n": 2}

    orders.write({"n": 2**40, "city": "Rome"}, 3)
    second = consumer.consume_arrow(timeout=TIMEOUT)
    assert second.column_names == ["topic", "partition", "offset", "timestamp", "n", "city"]
    assert second.select(["n", "city"]).to_pydict() == {"n": [2**40, 3], "city": ["Rome", "Oslo"]}
    assert [message.value for message in env.read(orders.topic, **orders.settings)][:2] == [
        {"n": 1, "city": "Oslo"},
        None,
    ]


@pytest.mark.slow
def test_topics_with_different_columns_come_in_separate_tables(env: Env) -> None:
    first, second, typed = env.topic(), env.topic(), env.topic(schema=pa.schema({"c": pa.int8()}))
    for topic, value in [(first, b'{"a": 1}'), (second, b'{"offset": 2}'), (typed, {"c": 3})]:
        env.default_producer.produce(topic, value).result(TIMEOUT)
    tables = env.consumer(first, second, typed, value_format="json").iter_batches(stop_at="latest")
    assert sorted(table.column_names[2:] for table in tables) == [
        ["_offset", "timestamp", "offset"],
        ["offset", "timestamp", "a"],
        ["offset", "timestamp", "c"],
    ]


def test_messages_have_their_own_types_and_decoded_keys(env: Env, ledger: Ledger) -> None:
    messages = env.read(ledger.topic, **ledger.settings)
    expected = [
        (ledger.keys[0], "bank.Deposit", ledger.schema_ids[0], {"id": "007"}),
        (ledger.keys[1], "bank.Withdrawal", ledger.schema_ids[1], {"id": 7}),
        (ledger.keys[2], None, None, None),
    ]
    for copies in (messages, pickle.loads(pickle.dumps(messages))):
        assert [(message.key, message.value_type, message.schema_id, message.value) for message in copies] == expected
    assert {(message.value_type, message.schema_id) for message in env.read(ledger.topic)} == {(None, None)}


@pytest.mark.slow
def test_share_consumer_decodes_keys_and_types(env: Env, ledger: Ledger) -> None:
    env.admin.alter_group_config(group := unique_name("g"), {"share.auto.offset.reset": "earliest"})
    settings = {"group_id": group, "bootstrap_servers": env.servers, **ledger.settings}
    with rayqueue.ShareConsumer(ledger.topic, **settings) as consumer:
        table = consumer.consume_arrow(timeout=TIMEOUT, columns=["key", "offset", "value_type", "tombstone"])
        consumer.acknowledge(table)
        assert consumer.consume_arrow(timeout=0, columns=["key", "value_type", "tombstone"]).schema == table.schema
    assert table.slice(0, 2).select([5, 6]).to_pydict() == {
        "key": ledger.keys[:2],
        "value_type": ["bank.Deposit", "bank.Withdrawal"],
    }


def test_share_consumer_selects_columns_that_its_batches_lack(env: Env) -> None:
    topic = env.topic(schema=pa.schema({"a": pa.int8(), "b": pa.int8()}))
    env.default_producer.produce(topic, {"a": 1, "b": 2}).result(TIMEOUT)
    env.admin.alter_group_config(group := unique_name("g"), {"share.auto.offset.reset": "earliest"})
    with rayqueue.ShareConsumer(topic, group_id=group, bootstrap_servers=env.servers) as consumer:
        table = consumer.consume_arrow(timeout=TIMEOUT, columns=["key", "b"])
    assert table.select([4, 5, 6]).to_pylist() == [{"delivery_count": 1, "key": None, "b": 2}]


@pytest.mark.slow
@pytest.mark.parametrize("has_value_schema", [False, True])
def test_range_has_one_type_for_its_keys_and_alternatives(env: Env, ledger: Ledger, has_value_schema: bool) -> None:
    columns = pa.schema({"id": pa.struct({"as_int": pa.int64(), "as_string": pa.string()})})
    settings = {"bootstrap_servers": env.servers, "value_schema": columns if has_value_schema else None}
    selected = ["key", "id", "tombstone"]
    batches = list(rayqueue.train_iterator(ledger.topic, 1, columns=selected, **settings, **ledger.settings))
    assert pa.concat_tables(batches).select([0, 1]).to_pydict() == {
        "key": ledger.keys,
        "id": [{"as_int": None, "as_string": "007"}, {"as_int": 7, "as_string": None}, None],
    }


@pytest.mark.slow
def test_keys_are_decoded_while_values_remain_bytes(env: Env, ledger: Ledger) -> None:
    settings = ledger.settings | {"value_format": None}
    columns = ["key", "value", "raw_key", "tombstone"]
    table = env.consumer(ledger.topic, **settings).consume_arrow(timeout=TIMEOUT, columns=columns).select(columns[:3])
    assert table.to_pydict() == {"key": ledger.keys, "value": [*ledger.raw_values, None], "raw_key": ledger.raw_keys}
    assert [message.value for message in env.read(ledger.topic, value_deserializer=len, **settings)] == [9, 6, None]


@pytest.mark.slow
def test_key_that_is_not_a_record_is_not_a_struct(env: Env, external: ExternalRegistry) -> None:
    framed, plain = env.topic(), env.topic()
    key = frame(external.register(f"{framed}-key", "string"), b"\2a")
    env.write_table(framed, pa.table({"key": [key, None], "value": [b"", b""]}))
    env.write_table(plain, pa.table({"key": [b"7", None], "value": [b"", b""]}))
    messages = env.read(framed, key_format="registry", schema_registry_url=external.url)
    assert [message.key for message in (*messages, *env.read(plain, key_format="json"))] == ["a", None, 7, None]


@pytest.mark.slow
def test_bad_key_makes_its_record_undecodable(env: Env, ledger: Ledger) -> None:
    env.default_producer.produce(ledger.topic, ledger.raw_values[0], key=BAD).result(TIMEOUT)
    consumer = env.consumer(ledger.topic, **ledger.settings)
    assert len(take(consumer, 3)) == 3
    with pytest.raises(errors.UndecodableValue) as raised:
        consumer.poll(TIMEOUT)
    assert raised.value.offset == 3
    *good, bad = env.read(ledger.topic, on_bad_value="rescue", **ledger.settings)
    assert [(message.key, message.rescued_error) for message in good] == [(key, None) for key in ledger.keys]
    assert (bad.key, bad.value, bad.rescued_value) == (BAD, {"id": "007"}, ledger.raw_values[0])
    assert bad.rescued_error is not None


@pytest.mark.slow
def test_command_line_prints_keys_and_types(
    env: Env, external: ExternalRegistry, ledger: Ledger, tmp_path: Path
) -> None:
    cli = Cli(env.servers)
    command = [
        "topic",
        "consume",
        ledger.topic,
        "-e",
        "--key-format",
        "registry",
        "--schema-registry-url",
        external.url,
    ]
    keys = [key | {"uuid": str(key["uuid"])} for key in ledger.keys]
    assert list(map(json.loads, cli.lines(*command, "-f", r"%k\n"))) == keys
    assert json.loads(cli.lines(*command, "--json")[0])["value"] == ledger.raw_values[0].decode()
    command += ["--value-format", "registry"]
    first = json.loads(cli.lines(*command, "--json")[0])
    assert (first["key"], first["value_type"], first["schema_id"]) == (keys[0], "bank.Deposit", ledger.schema_ids[0])
    cli(*command, "--output-file", tmp_path / "ledger.parquet")
    files = sorted(tmp_path.glob("ledger*.parquet"), reverse=True)
    assert [key for file in files for key in pq.read_table(file)["key"].to_pylist()] == ledger.keys


@pytest.mark.slow
def test_bad_record_stops_its_partition_after_the_earlier_records(env: Env, orders: Orders) -> None:
    group = unique_name("g")
    consumer = env.consumer(orders.write(0, 1, frame(77, b"\0"), 3).topic, group_id=group, **orders.settings)
    assert [message.value["n"] for message in take(consumer, 2)] == [0, 1]
    for _ in range(2):
        with pytest.raises(errors.UndecodableValue) as raised:
            consumer.consume_arrow(timeout=TIMEOUT)
        assert (raised.value.topic, raised.value.partition, raised.value.offset) == (orders.topic, 0, 2)
    assert [one.offset for one in consumer.commit()] == [2]
    consumer.seek(TopicPartition(orders.topic, 0, 3))
    assert consumer.poll(TIMEOUT).value == {"n": 3}


@pytest.mark.slow
def test_bad_records_are_rescued_on_request(env: Env, orders: Orders) -> None:
    unknown = [frame(1000 + number, b"") for number in range(40)]
    orders.write(0, BAD, *unknown, 1)
    settings = orders.settings | {"on_bad_value": "rescue"}
    table = pa.concat_tables(env.consumer(orders.topic, **settings).iter_batches(stop_at="latest"))
    assert table["rescued_value"].to_pylist() == [None, BAD, *unknown, None]
    assert (table["n"].drop_null().to_pylist(), table["rescued_error"].null_count) == ([0, 1], 2)
    assert env.read(orders.topic, **settings)[1].rescued_value == BAD


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "error"),
    [(503, errors.SchemaRegistryUnavailable), (404, errors.ConfigError), (403, errors.AuthorizationError)],
)
def test_failure_of_the_registry_is_not_a_bad_record(
    env: Env, external: ExternalRegistry, orders: Orders, status: int, error: type[Exception]
) -> None:
    external.failure = status
    consumer = env.consumer(orders.write(0, 1).topic, on_bad_value="rescue", request_timeout_ms=1000, **orders.settings)
    with pytest.raises(error):
        consumer.poll(TIMEOUT)
    external.failure = None
    assert [(message.value, message.rescued_error) for message in take(consumer, 2)] == [
        ({"n": 0}, None),
        ({"n": 1}, None),
    ]


@pytest.mark.slow
def test_asyncio_consumer_keeps_its_loop_running_during_a_lookup(
    env: Env, external: ExternalRegistry, orders: Orders
) -> None:
    orders.write(5)
    external.may_respond.clear()

    async def main() -> None:
        settings = {"bootstrap_servers": env.servers, "auto_offset_reset": "earliest", **orders.settings}
        async with aio.Consumer(orders.topic, **settings) as consumer:
            reading = asyncio.create_task(consumer.consume_arrow(timeout=TIMEOUT))
            assert await asyncio.to_thread(external.has_request.wait, TIMEOUT) and not reading.done()
            external.may_respond.set()
            assert (await reading)["n"].to_pylist() == [5]

    asyncio.run(main())


@pytest.mark.slow
def test_registry_with_tls_credentials_and_several_urls(env: Env, tmp_path: Path) -> None:
    authority, context = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    authority.configure_trust(context)
    context.verify_mode = ssl.CERT_REQUIRED
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    authority.issue_cert("reader").private_key_and_cert_chain_pem.write_to_path(tmp_path / "client.pem")
    with closing(ExternalRegistry(context)) as registry:
        registry.authorization = f"Basic {base64.b64encode(b'ann:p@ss').decode()}"
        topic = Orders(env, registry).write(1).topic
        settings = {
            "value.format": "registry",
            "schema.registry.url": f"http://127.0.0.1:1, {registry.url}",
            "schema.registry.ssl.ca.location": tmp_path / "ca.pem",
            "schema.registry.ssl.certificate.location": tmp_path / "client.pem",
        }
        with pytest.raises(errors.AuthenticationError):
            env.read(topic, **settings)
        assert env.read(topic, basic_auth_user_info="ann:p@ss", **settings)[0].value == {"n": 1}
        settings["schema.registry.url"] = registry.url.replace("//", "//ann:p%40ss@")
        assert env.read(topic, **settings)[0].value == {"n": 1}
        del settings["schema.registry.ssl.ca.location"]
        with pytest.raises(errors.SchemaRegistryUnavailable) as raised:
            env.read(topic, request_timeout_ms=1000, **settings)
        assert "p%40ss" not in str(raised.value)


@pytest.mark.parametrize(
    "settings",
    [
        {"value_format": "avro"},
        {"on_bad_value": "rescue"},
        {"value_format": "json", "value_deserializer": "json"},
        {"key_format": "json", "key_deserializer": "json"},
        {"key_format": "json", "value_schema": pa.schema({"a": pa.int8()})},
        {"value_format": "json", "value_schema": {"a": "number"}},
        {"value_format": "registry", "schema_registry_url": "file:///etc/passwd"},
        {"value_format": "registry", "basic_auth_user_info": "a:b"},
    ],
)
def test_invalid_settings_are_rejected(env: Env, settings: dict[str, Any]) -> None:
    with pytest.raises(errors.ConfigError):
        env.consumer(**settings)


def test_share_consumer_counts_deliveries_only_for_the_bad_record(
    env: Env, external: ExternalRegistry, orders: Orders
) -> None:
    group, dead_letters = unique_name("g"), env.topic(config={"errors.deadletterqueue.group.enable": True})
    config = {"share.auto.offset.reset": "earliest", "share.delivery.count.limit": 2}
    env.admin.alter_group_config(group, config | {"errors.deadletterqueue.topic.name": dead_letters})
    orders.write(0, BAD, {"n": 2, "city": "Rome"})
    external.failure = 500
    with rayqueue.ShareConsumer(
        orders.topic, group_id=group, bootstrap_servers=env.servers, **orders.settings
    ) as consumer:
        wait_until(lambda: not consumer.consume_arrow(timeout=0.1).num_rows and external.has_request.is_set(), TIMEOUT)
        external.failure = None
        rows, failures = [], []
        while len(rows) < 2 or len(failures) < 2:
            try:
                table = consumer.consume_arrow(timeout=TIMEOUT)
            except errors.UndecodableValue as error:
                failures.append(error.offset)
            else:
                rows += table.select(["delivery_count", "n", "city"]).to_pylist()
                consumer.acknowledge(table)
        orders.write(3)
        assert consumer.poll(TIMEOUT).value == {"n": 3, "city": "Oslo"}
    assert sorted(tuple(row.values()) for row in rows) == [(1, 0, "Oslo"), (1, 2, "Rome")]
    assert failures == [1, 1]
    assert len(wait_until(lambda: env.read(dead_letters), TIMEOUT)) == 1


def test_range_has_one_schema_and_reports_a_field_that_the_sample_lacks(env: Env) -> None:
    topic, settings = env.topic(), {"value_format": "json", "bootstrap_servers": env.servers}
    values = [b'{"a": 1}'] * 600 + [b'{"a": 1, "rare": 1}'] + [b'{"a": 1}'] * 600 + [b'{"a": 0.5, "late": true}']
    env.write_table(topic, pa.table({"value": values}))
    with rayqueue.train_iterator(topic, 600, **settings) as iterator:
        batches = iter(iterator)
        assert next(batches).select([4, 5]).schema == pa.schema({"a": pa.float64(), "late": pa.bool_()})
        with pytest.raises(errors.UndecodableValue) as raised:
            next(batches)
    assert raised.value.offset == 600
    (batch,) = rayqueue.train_iterator(topic, 2000, value_schema=pa.schema({"rare": pa.int8()}), **settings)
    assert batch["rare"].drop_null().to_pylist() == [1]


def test_range_reads_a_field_that_the_sample_has_only_in_another_event_type(
    env: Env, external: ExternalRegistry
) -> None:
    topic = env.topic()
    first, second = (external.register(name, json.dumps({"title": name}), schemaType="JSON") for name in "AB")
    common = [frame(first, b'{"note": "a"}'), frame(second, b"{}")] * 300
    env.write_table(topic, pa.table({"value": [*common, frame(second, b'{"note": "b"}'), *common]}))
    settings = {"value_format": "registry", "schema_registry_url": external.url, "bootstrap_servers": env.servers}
    (table,) = rayqueue.train_iterator(topic, 2000, **settings)
    assert table["note"][600].as_py() == "b"


def test_history_in_the_object_store_is_decoded(env: Env, external: ExternalRegistry) -> None:
    orders = Orders(env, external, config=TIERED).write(0, BAD, {"n": 2, "city": "Rome"})
    wait_until_only_remote(env, orders.topic)
    settings = {"bootstrap_servers": env.servers, "on_bad_value": "rescue", **orders.settings}
    (table,) = rayqueue.train_iterator(orders.topic, columns=["offset", "city", "key", "rescued_value"], **settings)
    assert table.to_pydict() == {
        "offset": [0, 1, 2],
        "city": ["Oslo", None, "Rome"],
        "key": [b"k0", b"k1", b"k2"],
        "rescued_value": [None, BAD, None],
    }


@pytest.mark.slow
def test_command_line_prints_and_exports_columns(
    env: Env, external: ExternalRegistry, orders: Orders, tmp_path: Path
) -> None:
    cli, topic = Cli(env.servers), orders.write(1, BAD).topic
    command = ["topic", "consume", topic, "-e", "--value-format", "registry", "--schema-registry-url", external.url]
    assert cli.lines(*command, status=1) == ['{"n":1}']
    command += ["--on-bad-value", "rescue"]
    assert cli.lines(*command) == ['{"n":1}', BAD.decode()]
    assert [json.loads(line)["key"] for line in cli.lines(*command, "--json")] == ["k0", "k1"]
    cli(*command, "--output-file", tmp_path / "orders.parquet")
    assert pq.read_table(tmp_path / "orders.parquet")["n"].to_pylist() == [1, None]


@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.usefixtures("ray_connection")
class TestOnRay:
    def test_all_tasks_of_a_dataset_have_one_schema(self, env: Env, external: ExternalRegistry) -> None:
        orders = Orders(env, external, 2).write(*range(1000)).write({"n": 2**40, "city": "Rome"}, 0, partition=1)
        settings = {"bootstrap_servers": env.servers, **orders.settings}
        dataset = rayqueue.read_topic(orders.topic, override_num_blocks=2, **settings)
        external.register(f"{orders.topic}-value", record(n="long", later=["null", "int"]))
        assert (dataset.count(), dataset.schema().names[4:]) == (1002, ["n", "city"])
        blocks = list(dataset.iter_batches(batch_size=None, batch_format="pyarrow"))
        assert {block.schema for block in blocks} == {dataset.schema().base_schema}
        assert dataset.sum("n") == sum(range(1000)) + 2**40

        orders.write(BAD, partition=1)
        with pytest.raises(errors.UndecodableValue) as raised:
            rayqueue.read_topic(orders.topic, **settings).materialize()
        assert (raised.value.partition, raised.value.offset) == (1, 2)
        columns = ["city", "rescued_value"]
        stream = rayqueue.stream_topic(
            orders.topic, unique_name("g"), "available_now", columns, on_bad_value="rescue", **settings
        )
        rows = [row for dataset in stream for row in dataset.take_all()]
        assert len(rows) == 1003 and {"city": None, "rescued_value": BAD} in rows

    def test_dataset_selects_keys_and_types(self, env: Env, ledger: Ledger) -> None:
        columns = ["key", "value_type", "schema_id", "tombstone"]
        dataset = rayqueue.read_topic(ledger.topic, columns=columns, bootstrap_servers=env.servers, **ledger.settings)
        (block,) = dataset.iter_batches(batch_format="pyarrow")
        assert block.to_pydict() == {
            "key": ledger.keys,
            "value_type": ["bank.Deposit", "bank.Withdrawal", None],
            "schema_id": [*ledger.schema_ids, None],
            "tombstone": [False, False, True],
        }

    def test_stage_without_the_extra_stops_without_dead_letters(self, env: Env, orders: Orders, tmp_path: Path) -> None:
        target, dead_letters = env.topic(schema=pa.schema({"n": pa.int64()})), env.topic()
        add_old_version(tmp_path, "pyruhvro")

        class Copy:
            def __init__(self) -> None:
                sys.path.insert(0, str(tmp_path))  # Only the worker lacks the decoder.

            def __call__(self, table: pa.Table) -> pa.Table:
                return table.select(["n"])

        options = {"num_cpus": 0, "bootstrap_servers": env.servers, "dead_letter_topic": dead_letters}
        orders.write(0)
        with pytest.raises(errors.StageFailed, match=r"\[registry\]"):
            rayqueue.map_topic(Copy, orders.topic, target, name=orders.topic, **options, **orders.settings).wait(120)
        assert not env.read(dead_letters) and not env.read(target)
        assert ".[registry]" in Cli(env.servers)("status", status=1).stdout
        env.admin.delete_stage(orders.topic)

    def test_stage_sends_a_bad_record_to_its_dead_letters_or_stops(self, env: Env, orders: Orders) -> None:
        target, dead_letters = env.topic(schema=pa.schema({"n": pa.int64()})), env.topic()
        options = {"num_cpus": 0, "bootstrap_servers": env.servers, "group_id": unique_name("g"), **orders.settings}
        orders.write(0, BAD, 2, BAD)
        with pytest.raises(errors.StageFailed):
            rayqueue.map_topic(lambda table: table.select(["n"]), orders.topic, target, **options).wait(120)
        assert [message.value["n"] for message in env.read(target)] == [0]

        options |= {"dead_letter_topic": dead_letters, "columns": ["key", "n"]}
        stage = rayqueue.map_topic(lambda table: table.drop_columns("key"), orders.topic, target, **options)
        try:
            wait_until(lambda: len(env.read(dead_letters)) == 2, 120)
        finally:
            stage.stop()
        assert [message.value["n"] for message in env.read(target)] == [0, 2]
        assert [message.value for message in env.read(dead_letters)] == [BAD, BAD]
        assert env.consumer(group_id=options["group_id"]).committed(TopicPartition(orders.topic, 0)) == 4


@pytest.mark.parametrize("settings", [{}, {"value_schema": pa.schema({"page": pa.string(), "item": pa.string()})}])
def test_same_id_means_another_schema_in_each_context(env: Env, settings: dict[str, Any]) -> None:
    clicks, orders = env.topic(), env.topic()
    with closing(ExternalRegistry()) as registry:
        assert registry.register(f"{clicks}-value", record(page="string")) == 1
        assert registry.register(f":.eu:{orders}-value", record(item="string")) == 1
        for topic in (clicks, orders):
            env.default_producer.produce(topic, frame(1, b"\x08lamp")).result(TIMEOUT)
        consumer = env.consumer(clicks, orders, value_format="registry", schema_registry_url=registry.url, **settings)
        values = {message.topic: message.value for message in take(consumer, 2)}
    assert (values[clicks]["page"], values[orders]["item"]) == ("lamp", "lamp")


@pytest.mark.parametrize(("context", "field"), [("", "town"), (":.us:", "city")])
def test_reference_is_in_the_context_of_its_schema_unless_it_names_one(env: Env, context: str, field: str) -> None:
    topic = env.topic()
    with closing(ExternalRegistry()) as registry:
        for prefix, name in {"": "street", ":.eu:": "town", ":.us:": "city"}.items():
            registry.register(f"{prefix}address", record("Address", **{name: "string"}))
        references = [{"name": "Address", "subject": f"{context}address", "version": 1}]
        schema_id = registry.register(f":.eu:{topic}-value", record(to="Address"), references=references)
        env.default_producer.produce(topic, frame(schema_id, b"\x08Oslo")).result(TIMEOUT)
        (message,) = env.read(topic, value_format="registry", schema_registry_url=registry.url)
    assert message.value == {"to": {field: "Oslo"}}
