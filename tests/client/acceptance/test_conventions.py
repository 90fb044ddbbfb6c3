"""One idea has the same name and the same forms in every client and in the command line."""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
import os
import pickle
import pkgutil
import pty
import re
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any

import click
import numpy as np
import pyarrow as pa
import pytest

import rayqueue
from rayqueue import AdminClient, ConfigError, Consumer, NewTopic, Producer, Queue, ShareConsumer, aio
from rayqueue.cli.main import cli as root_command
from rayqueue.errors import AuthenticationError, InvalidRecord, InvalidTopic, RayQueueError, SchemaMismatch
from rayqueue.testing import wait_until
from tests.support.cli_support import COMMAND, FAILURE, USAGE_ERROR, Cli
from tests.support.env import TIMEOUT, unique_name

pytestmark = pytest.mark.blocking_only

NOWHERE = "127.0.0.1:1"
REFERENCE = Path(__file__).parents[3] / "docs" / "reference"
DURATION_NAME = re.compile(r"timeout|delay$|interval$|period|time_limit|_ttl|duration|seconds|linger|_s$")


@pytest.fixture
def numbers_topic(env):
    topic = env.topic(schema={"n": int})
    env.write_table(topic, pa.table({"n": [1, 2, 3]}))
    return topic


# Batch formats


def first_batch_of_consumer(env, topic, **options):
    return next(env.consumer(topic).iter_batches(columns=["n"], **options))


def first_batch_of_asyncio_consumer(env, topic, **options):
    async def read():
        async with aio.Consumer(topic, bootstrap_servers=env.servers, auto_offset_reset="earliest") as consumer:
            return await anext(consumer.iter_batches(columns=["n"], **options))

    return asyncio.run(read())


def first_batch_of_train_iterator(env, topic, **options):
    with rayqueue.train_iterator(topic, columns=["n"], bootstrap_servers=env.servers, **options) as batches:
        return next(iter(batches))


@pytest.mark.parametrize(
    "first_batch", [first_batch_of_consumer, first_batch_of_asyncio_consumer, first_batch_of_train_iterator]
)
def test_batch_format_has_the_values_of_ray_data(env, numbers_topic, first_batch):
    types = {"pyarrow": "Table", None: "Table", "pandas": "DataFrame", "numpy": "dict", "default": "dict"}
    for batch_format, type_name in types.items():
        batch = first_batch(env, numbers_topic, batch_format=batch_format)
        assert (type(batch).__name__, np.asarray(batch["n"]).tolist()) == (type_name, [1, 2, 3])
    with pytest.raises(ConfigError):
        first_batch(env, numbers_topic, batch_format="arrow")


# Addresses and the environment


@pytest.mark.parametrize("address", ["host:9092", "10.0.0.1:9092,10.0.0.2:9092", "[::1]:9092", "PLAINTEXT://a.b:9092"])
def test_address_in_the_wrong_place_is_explained_before_any_connection(address):
    calls = [Producer, Consumer, Queue, aio.Producer, aio.Consumer, aio.Queue, rayqueue.topic_range]
    calls += [
        rayqueue.train_iterator,
        lambda address: Consumer([address]),
        lambda address: ShareConsumer(address, group_id="g"),
        lambda address: aio.ShareConsumer(address, group_id="g"),
        lambda address: Queue(name=address),
        lambda address: AdminClient(cluster=address),
        lambda address: rayqueue.written_by(address, "id"),
    ]
    for call in calls:
        with pytest.raises((ConfigError, InvalidTopic), match="bootstrap_servers"):
            call(address)


@pytest.mark.slow
def test_every_client_finds_the_cluster_through_the_environment(env, monkeypatch):
    monkeypatch.setenv("RAYQUEUE_BOOTSTRAP", env.servers)
    topic, group = unique_name("t"), unique_name("g")
    with AdminClient() as admin, Producer() as producer:
        admin.create_topic(topic)
        admin.alter_group_config(group, {"share.auto.offset.reset": "start"})
        producer.produce(topic, b"x").result(TIMEOUT)
    with Consumer(topic, auto_offset_reset="start") as consumer, ShareConsumer(topic, group_id=group) as member:
        assert consumer.poll(TIMEOUT).value == member.poll(TIMEOUT).value == b"x"
    with rayqueue.train_iterator(rayqueue.topic_range(topic)) as batches:
        assert [len(batch) for batch in batches] == [1]
    queue = Queue(name=unique_name("q"))
    queue.put("item")

    async def use_asyncio_clients():
        async with aio.AdminClient() as admin, aio.Producer() as producer:
            assert topic in await admin.list_topics()
            await producer.send_and_wait(topic, b"y")
        async with aio.Consumer(topic, auto_offset_reset="start") as consumer:
            assert (await consumer.poll(TIMEOUT)).value == b"x"
        assert await aio.Queue(name=queue.name).get(timeout=TIMEOUT) == "item"

    asyncio.run(use_asyncio_clients())


def test_explicit_cluster_wins_over_all_variables(env, monkeypatch):
    monkeypatch.setenv("RAYQUEUE_BOOTSTRAP", NOWHERE)
    monkeypatch.setenv("RAYQUEUE_USERNAME", "unknown")
    monkeypatch.setenv("RAYQUEUE_SECURITY_PROTOCOL", "ssl")
    for settings in ({"bootstrap_servers": env.servers}, {"metadata.broker.list": env.servers}):
        with AdminClient(settings) as admin:
            admin.list_topics()
    with AdminClient(cluster="default") as admin:
        assert NOWHERE not in repr(admin)


@pytest.mark.slow
def test_failed_connection_names_the_variable(monkeypatch):
    monkeypatch.setenv("RAYQUEUE_BOOTSTRAP", NOWHERE)
    with AdminClient(request_timeout_ms=300) as admin, pytest.raises(RayQueueError, match="RAYQUEUE_BOOTSTRAP"):
        admin.list_topics()


def test_name_option_wins_over_the_variable(env):
    assert "Invalid cluster name" in Cli(env.servers)("topic", "list", "--name", "no name", status=FAILURE).stderr


def test_pickled_client_keeps_its_cluster_in_another_environment(env, monkeypatch):
    topic = env.topic()
    with AdminClient() as through_ray:
        pickled_without_variable = pickle.dumps(through_ray)
    monkeypatch.setenv("RAYQUEUE_BOOTSTRAP", env.servers)
    with AdminClient() as admin, Producer() as producer:
        pickled = pickle.dumps((admin, producer, Queue()))
    monkeypatch.setenv("RAYQUEUE_BOOTSTRAP", NOWHERE)
    admin, producer, queue = pickle.loads(pickled)
    with admin, producer, pickle.loads(pickled_without_variable) as through_ray:
        assert topic in admin.list_topics()
        producer.produce(topic, b"x").result(TIMEOUT)
        assert (queue.qsize(), queue.resend_dead_letters()) == (0, 0)
        assert NOWHERE not in repr(through_ray)


def test_login_variables_apply_with_the_address(env, monkeypatch):
    user = unique_name("user")
    env.admin.create_user(user, "the right password")
    monkeypatch.setenv("RAYQUEUE_BOOTSTRAP", env.servers)
    monkeypatch.setenv("RAYQUEUE_USERNAME", user)
    with pytest.raises(ConfigError):
        AdminClient()
    monkeypatch.setenv("RAYQUEUE_PASSWORD", "a wrong password")
    with AdminClient() as admin, pytest.raises(AuthenticationError):
        admin.list_topics()
    with AdminClient({"sasl.password": "the right password"}) as admin:
        assert admin.list_topics() == []  # The user has no permissions.


# Durations


def public_functions() -> Iterator[Any]:
    """Yields the functions, constructors and methods of the API reference, except the constructors of results."""
    for page in REFERENCE.glob("*.md"):
        for name in re.findall(r"<!-- generated: api (\S+) -->", page.read_text()):
            documented = pkgutil.resolve_name(name)
            if inspect.isfunction(documented):
                yield documented
            elif inspect.isclass(documented):
                is_result = dataclasses.is_dataclass(documented) and not name.endswith("Config")
                for attribute, member in inspect.getmembers(documented, inspect.isfunction):
                    is_public = not attribute.startswith("_") or (attribute == "__init__" and not is_result)
                    if is_public and member.__module__.startswith("rayqueue"):
                        yield member


def duration_parameters(function: Any) -> list[inspect.Parameter]:
    parameters = inspect.signature(function).parameters.values()
    return [parameter for parameter in parameters if DURATION_NAME.search(parameter.name)]


@pytest.mark.slow  # It imports Ray Data and Ray Serve.
def test_every_public_duration_parameter_has_the_type_duration():
    annotations = {}
    for function in public_functions():
        for parameter in duration_parameters(function):
            annotations[f"{function.__qualname__}({parameter.name})"] = str(parameter.annotation)
    assert {"Queue.put(delay)", "QueueAdapterConfig.__init__(result_ttl)", "shutdown(timeout_s)"} < set(annotations)
    assert [name for name, annotation in annotations.items() if "Duration" not in annotation] == []


@pytest.mark.parametrize("clients", [rayqueue, aio], ids=["blocking", "asyncio"])
def test_every_method_of_a_client_converts_its_durations(env, clients):
    topic, settings = env.topic(), {"bootstrap_servers": env.servers}
    required = {"partition": (topic, 0), "times": {(topic, 0): 0}, "records": [], "item": 1, "offsets": {}}
    required |= {"group_metadata": "g", "name": unique_name("q"), "max_items": 1}

    async def check():
        objects = [
            clients.AdminClient(**settings),
            clients.Producer(transactional_id=unique_name("t"), **settings),
            clients.Consumer(topic, group_id=unique_name("g"), **settings),
            clients.ShareConsumer(topic, group_id=unique_name("g"), **settings),
            clients.Queue(**settings),
        ]
        for client in objects:
            for name, function in inspect.getmembers(type(client), inspect.isfunction):
                if name.startswith("_") or name == "shutdown":  # `Queue.shutdown` ignores Ray's arguments.
                    continue
                parameters = inspect.signature(function).parameters
                arguments = {key: value for key, value in required.items() if key in parameters}
                for parameter in duration_parameters(function):
                    with pytest.raises(ConfigError, match="timedelta"):
                        await finish(function(client, **arguments, **{parameter.name: "soon"}))
            if hasattr(client, "close"):
                await finish(client.close())

    asyncio.run(check())


async def finish(result):
    return await result if inspect.isawaitable(result) else result


@pytest.mark.slow
@pytest.mark.parametrize(
    ("short", "long"), [(0.01, 120), (timedelta(milliseconds=10), timedelta(minutes=2)), ("10ms", "2m")]
)
def test_forms_of_a_duration_are_equivalent(env, short, long):
    topic = env.topic(config={"retention.ms": 120_000 if long == 120 else long})
    assert env.admin.describe_topic_config(topic)["retention.ms"].value == "120000"
    assert env.consumer(topic).poll(short) is None
    env.producer().produce(topic, b"x").result(long)
    queue = Queue(retry_delay=long, lock_timeout=long, bootstrap_servers=env.servers)
    assert env.admin.describe_group_config(queue.name)["share.retry.backoff.ms"].value == "120000"
    queue.put("item", delay=long)
    with pytest.raises(rayqueue.Empty):
        queue.get(timeout=short)
    with pytest.raises(AssertionError):
        wait_until(lambda: False, short)


def commands(command: click.Command = root_command, path: str = "") -> Iterator[tuple[str, click.Command]]:
    if isinstance(command, click.Group):
        for name, child in command.commands.items():
            yield from commands(child, f"{path} {name}".strip())
    else:
        yield path, command


def test_every_duration_option_takes_a_number_or_a_unit():
    options = [option for _, command in commands() for option in command.params if DURATION_NAME.search(option.name)]
    assert len(options) >= 10
    for option in options:
        assert option.type.convert("90", option, None) == 90
        assert option.type.convert("2m", option, None) == (120_000 if option.name == "linger" else 120)
        with pytest.raises(click.BadParameter):
            option.type.convert("soon", option, None)


# Positions


@pytest.mark.slow
@pytest.mark.parametrize(("first", "last"), [("earliest", "latest"), ("start", "end")])
def test_both_names_of_the_ends_of_a_log_work_everywhere(env, numbers_topic, first, last):
    topic, group, cli = numbers_topic, unique_name("g"), Cli(env.servers)
    assert len(list(env.consumer(topic, auto_offset_reset=first, stop_at=last))) == 3
    assert list(env.consumer(topic, auto_offset_reset=last).iter_batches(stop_at=last)) == []
    whole = rayqueue.topic_range(topic, bootstrap_servers=env.servers)
    assert rayqueue.topic_range(topic, {0: first}, last, on_missing=first, bootstrap_servers=env.servers) == whole
    for position, offset in [(first, 0), (last, 3)]:
        assert env.admin.reset_group_offsets(group, position, topics=[topic])[0].after == offset
        assert cli.json("group", "seek", group, "--to", position, "--yes")[0]["after"] == offset
        assert len(cli.lines("topic", "consume", topic, "-o", position, "-e")) == 3 - offset


# Confirmation

DESTRUCTIVE_VERB = re.compile("delete|remove|purge|drop|clear|truncate|reset|seek|abort|salvage|recover")


def test_every_command_that_destroys_something_has_the_same_option():
    destructive = {path: command for path, command in commands() if DESTRUCTIVE_VERB.search(path)}
    assert {"group delete", "topic delete", "broker remove"} < set(destructive)
    for path, command in commands():
        spellings = [option.opts for option in command.params if option.name == "yes"]
        if spellings or path in destructive or any(option.name == "unclean" for option in command.params):
            assert spellings == [["-y", "--yes"]], path


@pytest.fixture
def idle_group(env, numbers_topic):
    group = unique_name("g")
    env.admin.reset_group_offsets(group, "latest", topics=[numbers_topic])
    return group


def has_group(env, group):
    return group in [summary.group for summary in env.admin.list_groups()]


def test_commands_do_not_continue_without_confirmation(env, idle_group, numbers_topic):
    cli, user = Cli(env.servers), unique_name("user")
    env.admin.create_user(user, "a password")
    env.admin.set_quota({"producer_byte_rate": 1000}, user=user)
    cli("broker", "remove", 0, input="n\n", status=FAILURE)
    for arguments in [
        ("topic", "elect-leaders", numbers_topic, "--unclean"),
        ("group", "seek", idle_group, "--to", "start"),
        ("group", "delete", idle_group),
        ("quota", "delete", "--user", user),
        ("user", "delete", user),
    ]:
        cli(*arguments, status=USAGE_ERROR)
        cli(*arguments, input="n\n", status=FAILURE)
        assert "--yes" not in cli(*arguments, "--yes").stderr


@pytest.mark.slow
def test_real_terminal_is_recognized(env, idle_group):
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, b"n\n")
        command = [*COMMAND, "group", "delete", idle_group, "-b", env.servers]
        assert subprocess.run(command, stdin=terminal, stderr=terminal, timeout=TIMEOUT, check=False).returncode == 1
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert has_group(env, idle_group)


# Schemas


@dataclasses.dataclass
class Stop:
    name: str
    km: np.float32


@dataclasses.dataclass
class Ride:
    city: str
    started: datetime
    passengers: int | None
    fare: Annotated[Decimal, pa.decimal128(8, 2)]
    stops: list[Stop]
    tags: dict[str, bool]


@dataclasses.dataclass
class Tree:
    children: list[Tree]


RIDE = pa.schema(
    {
        "city": pa.string(),
        "started": pa.timestamp("us", "UTC"),
        "passengers": pa.int64(),
        "fare": pa.decimal128(8, 2),
        "stops": pa.list_(pa.struct({"name": pa.string(), "km": pa.float32()})),
        "tags": pa.map_(pa.string(), pa.bool_()),
    }
)
RIDE_AS_DICT = {field.name: field.type for field in RIDE} | {"city": str, "fare": "decimal(8, 2)", "stops": list[Stop]}


@pytest.mark.slow
@pytest.mark.parametrize("schema", [Ride, RIDE_AS_DICT], ids=["dataclass", "dict"])
def test_schema_can_be_a_dataclass_or_a_dict(env, schema):
    topic, untyped = env.topic(schema=schema, key_column="city"), env.topic()
    assert env.admin.describe_topic(topic).schema == RIDE
    env.admin.create_topic(topic, schema=RIDE, key_column="city", exist_ok=True)
    ride = Ride("Oslo", datetime(2026, 1, 31, tzinfo=UTC), None, Decimal("9.50"), [Stop("port", 1.5)], {"paid": True})
    producer = env.producer()
    producer.produce(topic, dataclasses.asdict(ride)).result(TIMEOUT)
    producer.produce(topic, ride).result(TIMEOUT)
    producer.produce_batch(topic, [ride, dataclasses.asdict(ride)]).result(TIMEOUT)
    first, *others = [message.value for message in env.read(topic)]
    assert first["stops"] == [{"name": "port", "km": 1.5}]
    assert others == [first] * 3
    invalid = dataclasses.replace(ride, stops=[Stop("port", "far")])
    for produce, value in ((producer.produce, invalid), (producer.produce_batch, [invalid])):
        with pytest.raises(SchemaMismatch) as raised:
            produce(topic, value)
        assert raised.value.field == "stops.km"
    assert env.admin.alter_topic_schema(topic, schema=schema, dry_run=True).schema == RIDE
    assert env.admin.alter_topic_schema(topic, add={"tip": float}).schema.field("tip").type == pa.float64()

    env.admin.alter_topic_schema(topic, rename={"stops.name": "place"})
    env.producer().produce(topic, ride).result(TIMEOUT)
    assert env.read(topic)[-1].value["stops"] == [{"place": "port", "km": 1.5}]

    env.producer().produce(untyped, b'{"city": "Oslo"}').result(TIMEOUT)
    table = env.consumer(untyped, value_format="json", value_schema=schema).consume_arrow(timeout=TIMEOUT)
    assert table.select(RIDE.names).schema.types == RIDE.types


@pytest.mark.parametrize(
    "schema",
    [Tree, Stop("a", 1), {}, {1: int}, {"a": Decimal}, {"a": list}, {"a": int | str}, {"a": "number"}, {"a": 1}],
)
def test_schema_without_arrow_types_is_rejected(env, schema):
    with pytest.raises(SchemaMismatch):
        env.topic(schema=schema)


# Kafka's names


def test_argument_names_of_kafka_get_an_error_with_ours(env):
    async def create_with_asyncio():
        async with aio.AdminClient(bootstrap_servers=env.servers) as admin:
            await admin.create_topic("t", num_partitions=3)

    calls = [
        ("'partitions'", lambda: env.admin.create_topic("t", num_partitions=3)),
        ("'partitions'", lambda: asyncio.run(create_with_asyncio())),
        ("'partitions'", lambda: NewTopic("t", num_partitions=3)),
        ("'name'", lambda: NewTopic(topic="t")),
        ("'config'", lambda: env.admin.create_topic("t", topic_configs={})),
        ("'group'", lambda: env.admin.describe_group(group_id="g")),
        ("request_timeout_ms", lambda: env.admin.list_topics(timeout_ms=5)),
        ("'topics'", lambda: env.consumer().subscribe(pattern="^t")),
        ("ssl.ca.location", lambda: Consumer(ssl_context=None)),
        ("buffer.memory", lambda: Producer({"queue.buffering.max.messages": 5})),
    ]
    for our_name, call in calls:
        with pytest.raises(ConfigError, match=our_name):
            call()


def test_dataclass_that_is_a_mapping_stands_for_its_items(env):
    @dataclasses.dataclass
    class Scores(dict):
        best: int = 0

    row = Scores()
    row["best"] = 7
    topic = env.topic(schema={"best": int})
    producer = env.producer()
    producer.produce(topic, row).result(TIMEOUT)
    producer.produce_batch(topic, [row]).result(TIMEOUT)
    assert [message.value for message in env.read(topic)] == [{"best": 7}] * 2


def test_dataclass_row_has_its_key_in_a_compacted_topic(env):
    topic = env.topic(schema=Stop, key_column="name", config={"cleanup.policy": "compact"})
    producer = env.producer()
    producer.produce(topic, Stop("port", 1.5)).result(TIMEOUT)
    with pytest.raises(InvalidRecord):
        producer.produce(topic, Stop(None, 2.5))
    assert [message.value for message in env.read(topic)] == [{"name": "port", "km": 1.5}]
