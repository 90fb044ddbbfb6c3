"""Dataclasses, Pydantic models, msgspec structs and `TypedDict` classes as schemas, rows and values of messages."""

from __future__ import annotations

import dataclasses
import enum
import json
import logging
import pickle
import random
import subprocess
import sys
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Literal, NewType, NotRequired, TypedDict
from uuid import UUID, uuid4

import msgspec
import pyarrow as pa
import pydantic
import pytest

from rayqueue import ShareConsumer, errors
from tests.support.env import TIMEOUT, Env

NOON = datetime(2026, 5, 1, 12, tzinfo=UTC)
UserId = NewType("UserId", int)
type Tags = frozenset[str]


class Color(enum.Enum):
    RED = "r"
    BLUE = "b"


class Access(enum.IntFlag):
    READ = 1
    WRITE = 2


@dataclasses.dataclass
class LineData:
    sku: str
    color: Color
    count: int = 1


@dataclasses.dataclass
class OrderData:
    order_id: UserId
    status: Literal["new", "paid"]
    access: Access
    at: datetime
    tags: Tags
    lines: list[LineData]
    by_color: dict[Color, LineData]
    note: str | None = "none given"


class LineModel(pydantic.BaseModel, strict=True):
    sku: str = pydantic.Field(alias="SKU")
    color: Color
    count: pydantic.PositiveInt = 1


class OrderModel(pydantic.BaseModel, extra="forbid", validate_by_name=True):
    order_id: UserId = pydantic.Field(alias="orderId")
    status: Literal["new", "paid"]
    access: Access
    at: pydantic.AwareDatetime
    tags: Tags
    lines: list[LineModel]
    by_color: dict[Color, LineModel]
    note: str | None = "none given"

    @pydantic.computed_field
    def size(self) -> int:
        return len(self.lines)

    @pydantic.field_serializer("at")
    def as_text(self, at: datetime) -> str:
        return f"{at:%Y}"


class LineStruct(msgspec.Struct, array_like=True, tag=True):
    sku: str
    color: Color
    count: Annotated[int, msgspec.Meta(gt=0)] = 1


class OrderStruct(msgspec.Struct, rename="camel", forbid_unknown_fields=True):
    order_id: UserId
    status: Literal["new", "paid"]
    access: Access
    at: datetime
    tags: Tags
    lines: list[LineStruct]
    by_color: dict[Color, LineStruct]
    note: str | None = "none given"


class LineDict(TypedDict):
    sku: str
    color: Color
    count: NotRequired[int]


class OrderDict(TypedDict):
    order_id: UserId
    status: Literal["new", "paid"]
    access: Access
    at: datetime
    tags: Tags
    lines: list[LineDict]
    by_color: dict[Color, LineDict]
    note: str | None


LINE = pa.struct({"sku": pa.string(), "color": pa.string(), "count": pa.int64()})
ORDER = {
    "order_id": pa.int64(),
    "status": pa.string(),
    "access": pa.int64(),
    "at": pa.timestamp("us", "UTC"),
    "tags": pa.list_(pa.string()),
    "lines": pa.list_(LINE),
    "by_color": pa.map_(pa.string(), LINE),
    "note": pa.string(),
}
LINES = {
    OrderData: LineData,
    OrderModel: lambda sku, **fields: LineModel(SKU=sku, **fields),
    OrderStruct: LineStruct,
    OrderDict: LineDict,
}
each_library = pytest.mark.parametrize("cls", LINES)


def random_order(cls: Any, source: random.Random) -> Any:
    def line() -> Any:
        count = source.choice([{}, {"count": source.randint(1, 9)}])
        return LINES[cls](sku=source.choice(["", "ä", "12"]), color=source.choice(list(Color)), **count)

    return cls(
        order_id=source.randrange(-(2**63), 2**63),
        status=source.choice(["new", "paid"]),
        access=Access(source.randrange(4)),
        at=NOON + timedelta(microseconds=source.randrange(10**12)),
        tags=frozenset(source.sample("abc", source.randrange(3))),
        lines=[line() for _ in range(source.randrange(3))],
        by_color={color: line() for color in source.sample(list(Color), source.randrange(3))},
        note=source.choice([None, "", "fragile"]),
    )


def write(env: Env, topic: str, *rows: Any) -> None:
    for delivery in [env.default_producer.produce(topic, row) for row in rows]:
        delivery.result(TIMEOUT)


def values(env: Env, topic: str, **settings: Any) -> list[Any]:
    return [message.value for message in env.read(topic, **settings)]


def round_trip(env: Env, event: Any, cls: Any = None) -> dict[str, Any]:
    """Checks that an event is read back from both kinds of writes, and returns its stored row."""
    cls = cls or type(event)
    topic = env.topic(schema=cls)
    write(env, topic, event)
    env.default_producer.produce_batch(topic, [event]).result(TIMEOUT)
    assert values(env, topic, value_type=cls) == [event, event]
    return values(env, topic)[0]


@each_library
def test_instances_are_read_back_as_they_were_written(env: Env, cls: Any) -> None:
    source = random.Random(127)
    orders = [random_order(cls, source) for _ in range(600)]
    topic = env.topic(schema=cls, key_column="order_id")
    assert env.admin.describe_topic(topic).schema.types == list(ORDER.values())

    write(env, topic, *orders[:20])
    env.default_producer.produce_batch(topic, orders[20:30]).result(TIMEOUT)
    env.default_producer.produce_batch(topic, orders[30:]).result(TIMEOUT)
    env.default_producer.produce(topic, None, key=7).result(TIMEOUT)

    messages = env.read(topic, value_type=cls)
    assert [message.value for message in messages] == [*orders, None]
    assert messages[0].value is messages[0].value
    assert pickle.loads(pickle.dumps(messages[0])).value == orders[0]


class Pin(pydantic.Secret[int]):
    pass


class Names(pydantic.RootModel[list[pydantic.SecretStr]]):
    pass


class Special(pydantic.BaseModel):
    password: pydantic.SecretStr
    keys: dict[str, pydantic.SecretBytes | None]
    pin: Pin
    names: Names
    url: pydantic.HttpUrl | None
    address: IPv4Address
    path: Path
    size: pydantic.ByteSize
    parsed: pydantic.Json[list[int]]
    encoded: pydantic.Base64Str
    local: pydantic.NaiveDatetime
    born: pydantic.PastDate
    id: pydantic.UUID4
    price: Decimal = pydantic.Field(max_digits=7, decimal_places=2)
    tax: Annotated[Decimal, pydantic.Field(decimal_places=3)] | None
    details: Annotated[dict[str, Any], pa.json_()]
    text: Annotated[str, pa.json_()]
    anything: Annotated[pydantic.JsonValue, pa.json_()]
    only: Literal[Color.RED, None]
    cache: dict[str, Any] = pydantic.Field({}, exclude=True)


def test_special_types_of_pydantic_keep_their_values(env: Env) -> None:
    plain = {
        "password": "hunter2",
        "keys": [("a", b"\xff"), ("b", None)],
        "pin": 1234,
        "names": ["ada"],
        "url": "https://example.com/a",
        "address": "10.0.0.1",
        "path": "a/b",
        "size": 1024,
        "parsed": "[1,2]",
        "encoded": "aGk=",
        "local": NOON.replace(tzinfo=None),
        "born": date(1990, 1, 2),
        "id": uuid4(),
        "price": Decimal("12345.67"),
        "tax": Decimal("0.125"),
        "details": '{"a":[null,"1"]}',
        "text": "[1]",
        "anything": '"12"',
        "only": "r",
    }
    parsed = {name: json.loads(plain[name]) for name in ("details", "anything")}
    event = Special(**plain | parsed | {"keys": dict(plain["keys"]), "only": Color.RED})
    assert round_trip(env, event) == plain

    untyped = env.topic()
    login = pydantic.create_model("Login", password=pydantic.SecretStr, id=UUID)(password="hunter2", id=uuid4())
    env.producer(value_serializer="json").produce(untyped, login).result(TIMEOUT)
    assert values(env, untyped, value_deserializer="json", value_type=type(login)) == [login]


class Swapped(pydantic.BaseModel):
    a: int = pydantic.Field(alias="b")
    b: int = pydantic.Field(alias="a")


class SwappedStruct(msgspec.Struct, rename={"a": "b", "b": "a"}):
    a: int
    b: int


class Patch(msgspec.Struct):
    name: str | msgspec.UnsetType = msgspec.UNSET
    local: Annotated[datetime, msgspec.Meta(tz=False)] = datetime(2026, 1, 1)


@dataclasses.dataclass
class Page[T]:
    items: tuple[T, ...]


@dataclasses.dataclass
class LinePage(Page[LineModel]):
    pass


class Envelope[T](pydantic.BaseModel):
    content: T


@pydantic.dataclasses.dataclass(slots=True)
class Login:
    password: pydantic.SecretStr = pydantic.Field(alias="Password")


@pytest.mark.parametrize(
    ("cls", "event"),
    [
        (Swapped, Swapped(a=1, b=2)),
        (SwappedStruct, SwappedStruct(1, 2)),
        (Patch, Patch()),
        (Page[int], Page((1, 2))),
        (LinePage, LinePage((LineModel(SKU="a", color=Color.RED),))),
        (Envelope[LineData], Envelope[LineData](content=LineData("a", Color.BLUE))),
        (Login, Login(Password="hunter2")),
    ],
)
def test_unusual_class_is_read_back(env: Env, cls: Any, event: Any) -> None:
    round_trip(env, event, cls)


class Tree(pydantic.BaseModel):
    children: list[Tree]


class Hidden(pydantic.BaseModel):
    a: int
    token: str = pydantic.Field(exclude=True)


class AbsentOrNone(TypedDict, total=False):
    name: str | None


class UnsetOrNone(msgspec.Struct):
    name: str | msgspec.UnsetType | None = msgspec.UNSET


@pytest.mark.parametrize(
    "schema",
    [
        Tree,
        Page,
        Envelope,
        Hidden,
        AbsentOrNone,
        UnsetOrNone,
        Names,
        {"a": Literal[1, "a"]},
        {"a": enum.Enum("Pairs", {"A": (1, 2)})},
        {"a": tuple[int, str]},
    ],
)
def test_class_that_a_topic_cannot_hold_is_rejected(env: Env, schema: Any) -> None:
    with pytest.raises(errors.SchemaMismatch):
        env.topic(schema=schema)


def test_errors_for_a_new_field_give_advice_that_works(env: Env) -> None:
    old, new = (dataclasses.make_dataclass("Event", [(name, int) for name in names]) for names in ("a", "ab"))
    topic, advice = env.topic(schema=old), r"alter_topic_schema\(name, schema=Class\)"
    with pytest.raises(errors.TopicAlreadyExists, match=advice):
        env.admin.create_topic(topic, 1, schema=new, exist_ok=True)
    with env.producer() as producer:
        with pytest.raises(errors.SchemaMismatch, match=advice):
            producer.produce(topic, new(1, 2))
        with pytest.raises(errors.SchemaMismatch, match=advice):
            producer.produce_batch(topic, [new(1, 2)])
        env.admin.alter_topic_schema(topic, schema=new)
        env.admin.create_topic(topic, 1, schema=new, exist_ok=True)
        producer.produce(topic, new(1, 2))
    assert [message.value for message in env.read(topic)] == [{"a": 1, "b": 2}]


class Open(pydantic.BaseModel, extra="allow"):
    name: str


def test_value_without_a_place_in_the_topic_is_rejected(env: Env) -> None:
    topic = env.topic(schema={"name": str, "age": int})
    masked = pydantic.create_model("Masked", name=pydantic.Json[Login])(name='{"Password": "hunter2"}')
    rounded = pydantic.Json[Annotated[float, pydantic.PlainSerializer(round)]]
    changed = pydantic.create_model("Changed", name=rounded)(name="1.5")
    for event in (Open(name="a", city="Oslo"), UnsetOrNone(), masked, changed):
        with pytest.raises(errors.SchemaMismatch):
            write(env, topic, event)

    events = [Open(name="a", age=3), Open(name="b")]
    write(env, topic, *events)
    assert values(env, topic, value_type=Open) == events


@pytest.mark.parametrize("cls", [LineData, LineModel, LineStruct, LineDict])
def test_default_applies_to_records_from_before_its_column(env: Env, cls: Any) -> None:
    topic = env.topic(schema={"sku": str, "color": Color})
    write(env, topic, {"sku": "a", "color": Color.RED})
    env.admin.alter_topic_schema(topic, schema=cls)
    write(env, topic, {"sku": "a", "color": Color.RED, "count": 5})

    counts = [line.get("count", 1) if cls is LineDict else line.count for line in values(env, topic, value_type=cls)]
    assert counts == [1, 5]


@each_library
def test_rejected_row_raises_only_when_its_value_is_accessed(env: Env, cls: Any) -> None:
    topic, order = env.topic(schema=cls), random_order(cls, random.Random(1))
    write(env, topic, order)
    write(env, topic, values(env, topic)[0] | {"status": "lost"}, order)

    first, invalid, last = env.read(topic, value_type=cls)
    with pytest.raises(errors.SerializationError, match="offset 1") as raised:
        _ = invalid.value
    assert isinstance(raised.value.__cause__, pydantic.ValidationError | msgspec.ValidationError)
    assert first.value == last.value == order
    assert repr(invalid)


def test_rescued_record_does_not_get_the_defaults(env: Env) -> None:
    topic = env.topic(schema=LineData, config={"schema.validation": "lenient"})
    row = {"sku": "a", "color": "r", "rescued_value": b'{"count": "many"}', "rescued_error": "It is no integer."}
    env.default_producer.produce_batch(topic, [row]).result(TIMEOUT)
    with pytest.raises(errors.SerializationError, match="rescued_value"):
        values(env, topic, value_type=LineData)


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"


Pet = Annotated[Cat | Dog, pydantic.Field(discriminator="kind")]


@pytest.mark.parametrize(
    ("rejected", "advice", "advised", "value"),
    [
        (tuple[float, float], "tuple[float, ...]", tuple[float, ...], (1.5, 2.0)),
        (tuple[str, int], "a class", Cat, Cat()),
        (int | float | None, "as float", float | None, 1.5),
        (Pet, "Annotated[T, pa.json_()]", Annotated[Pet, pa.json_()], Dog()),
        (pydantic.JsonValue, "Annotated[T, pa.json_()]", Annotated[pydantic.JsonValue, pa.json_()], "1"),
        (dict[str, Any], "Annotated[dict, pa.json_()]", Annotated[dict, pa.json_()], {"a": ["1"]}),
        (Decimal, "pa.decimal128(12, 2)", Annotated[Decimal, pa.decimal128(12, 2)], Decimal("1.50")),
    ],
    ids=["pair", "mixed pair", "number", "tagged union", "JsonValue", "dict", "Decimal"],
)
def test_advice_for_an_annotation_without_a_column_works(
    env: Env, rejected: Any, advice: str, advised: Any, value: Any
) -> None:
    with pytest.raises(errors.SchemaMismatch) as raised:
        env.topic(schema=pydantic.create_model("Event", x=rejected))
    assert advice in str(raised.value) and len(str(raised.value)) < 260

    kind = pydantic.create_model("Event", x=advised)
    topic = env.topic(schema=kind)
    write(env, topic, kind(x=value))
    assert values(env, topic, value_type=kind) == [kind(x=value)]


class Opened(msgspec.Struct, tag=True, rename="camel"):
    door_id: int


class Closed(msgspec.Struct, tag=True, rename="camel"):
    door_id: int


class DoorEvent(msgspec.Struct):
    change: Annotated[Opened | Closed, pa.json_()]


def test_tagged_struct_in_a_json_column_keeps_its_class(env: Env) -> None:
    topic = env.topic(schema=DoorEvent)
    events = [DoorEvent(Opened(1)), DoorEvent(Closed(1))]
    write(env, topic, *events)
    env.default_producer.produce_batch(topic, events).result(TIMEOUT)
    assert values(env, topic, value_type=DoorEvent) == events * 2


class Click(pydantic.BaseModel):
    user_id: int = pydantic.Field(alias="userId")
    at: datetime
    label: int | str
    counts: dict[str, int]


@pytest.mark.parametrize("setting", ["value_format", "value_deserializer"])
def test_json_of_an_untyped_topic_becomes_instances(env: Env, setting: str) -> None:
    topic = env.topic()
    clicks = [Click(userId=1, at=NOON, label=label, counts={"a": 1}) for label in (1, "1")]
    write(env, topic, *[click.model_dump_json(by_alias=True) for click in clicks], None, b"{}")

    *valid, invalid = env.read(topic, value_type=Click, **{setting: "json"})
    assert [message.value for message in valid] == [*clicks, None]
    with pytest.raises(errors.SerializationError):
        _ = invalid.value


def test_bytes_need_a_deserializer_to_become_instances(env: Env) -> None:
    topic = env.topic()
    write(env, topic, b"{}", None)
    message, tombstone = env.read(topic, value_type=Click)
    with pytest.raises(errors.ConfigError, match="value_deserializer"):
        _ = message.value
    assert tombstone.value is None


@pytest.mark.parametrize("value_type", [dict, "Click", Click.model_validate, Tree, LineData("a", Color.RED)])
def test_value_type_must_be_a_class_of_events(env: Env, value_type: Any) -> None:
    with pytest.raises(errors.ConfigError):
        env.consumer(value_type=value_type)


def test_share_consumer_returns_instances(env: Env) -> None:
    topic, line = env.topic(schema=LineData), LineData("a", Color.RED)
    write(env, topic, line)
    with ShareConsumer(topic, group_id=topic, value_type=LineData, bootstrap_servers=env.servers) as consumer:
        assert consumer.poll(TIMEOUT).value == line


def test_deserializer_of_a_typed_topic_causes_one_warning(env: Env, caplog: pytest.LogCaptureFixture) -> None:
    topic = env.topic(schema={"a": int}, partitions=2)
    for partition in range(2):
        env.default_producer.produce(topic, {"a": 1}, partition=partition).result(TIMEOUT)
    with caplog.at_level(logging.WARNING, "rayqueue"):
        assert values(env, topic, value_deserializer="json") == values(env, topic, value_deserializer=len)
    assert sum("value_type" in text for text in caplog.messages) == 1


@pytest.mark.slow
def test_other_classes_do_not_import_pydantic() -> None:
    program = """
import dataclasses, sys, tempfile, rayqueue, rayqueue.testing
Row = dataclasses.make_dataclass("Row", [("a", int)])
with tempfile.TemporaryDirectory() as directory, rayqueue.testing.InProcessCluster(directory) as cluster:
    where = {"bootstrap_servers": cluster.bootstrap_servers}
    with rayqueue.AdminClient(**where) as admin, rayqueue.Producer(**where) as producer:
        admin.create_topic("rows", schema=Row)
        producer.produce("rows", Row(1))
    with rayqueue.Consumer("rows", value_type=Row, **where) as consumer:
        assert consumer.poll(30).value == Row(1)
assert "pydantic" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)
