"""With `value_format` and `value_type`, an instance depends only on its own record, in a view and in a consumer."""

from __future__ import annotations

import dataclasses
import json
import random
from contextlib import closing
from typing import Any

import pydantic
import pytest

import rayqueue
from rayqueue import errors
from tests.client.decoding.external_registry import ExternalRegistry
from tests.client.decoding.support import encode_avro, frame, record
from tests.support.env import TIMEOUT, unique_name
from tests.tables.support import COMPACT


class Cart(pydantic.BaseModel, extra="allow"):
    items: dict[str, Any] = {}
    user_id: int | float | str = pydantic.Field(0, alias="userId")
    note: str | None = "none given"


@dataclasses.dataclass
class Counts:
    items: dict[str, int]
    note: str | None = "none given"


@pytest.fixture
def topic(env):
    return env.topic(config=COMPACT)


@pytest.fixture
def registry():
    with closing(ExternalRegistry()) as registry:
        yield registry


def write(env, topic, **values):
    for key, value in values.items():
        text = json.dumps(value) if isinstance(value, dict) else value
        future = env.default_producer.produce(topic, text, key=key)
    future.result(TIMEOUT)


def consumed(env, topic, **settings):
    return {message.key.decode(): message.value for message in env.read(topic, **settings)}


def random_cart(choices):
    def scalar():
        return choices.choice([1, 2**53 + 1, 1.5, "1", "tea"])

    values = [scalar(), None, [scalar()], {choices.choice("xy"): scalar()}]
    items = {name: choices.choice(values) for name in choices.sample("abcdef", 2)}
    fields = {"items": items, "userId": scalar(), "note": choices.choice([None, "a"]), "more": scalar()}
    return dict(choices.sample(list(fields.items()), choices.randrange(5)))


@pytest.mark.parametrize("value_schema", [None, {"note": str}])
def test_other_records_do_not_change_an_instance(env, open_view, topic, value_schema):
    settings = {"value_format": "json", "value_type": Counts, "value_schema": value_schema}
    write(env, topic, ada={"items": {"tea": 1}})
    view = open_view(topic, **settings)
    write(env, topic, bob={"items": {"rice": 2}, "note": None}, eve=None)
    view.refresh()

    ada, bob = Counts({"tea": 1}), Counts({"rice": 2}, None)
    assert dict(view.items()) == {b"ada": ada, b"bob": bob}
    assert consumed(env, topic, **settings) == {"ada": ada, "bob": bob, "eve": None}
    assert view.take(["ada"]).column_names == (["note"] if value_schema else ["items", "note"])
    with rayqueue.ShareConsumer(topic, group_id=unique_name("g"), bootstrap_servers=env.servers, **settings) as shared:
        assert shared.poll(TIMEOUT).value == ada


@pytest.mark.parametrize("seed", range(3))
def test_instances_equal_those_of_the_json_deserializer(env, open_view, topic, seed):
    choices = random.Random(seed)
    carts = {}
    for batch in range(4):
        written = {f"{batch}.{number}": random_cart(choices) for number in range(batch**2 + 1)}
        write(env, topic, **written)
        carts |= {key: repr(Cart.model_validate(cart)) for key, cart in written.items()}
        if not batch:
            view = open_view(topic, value_format="json", value_type=Cart, on_bad_value="rescue")
        view.refresh()
        assert {key.decode(): repr(value) for key, value in view.items()} == carts
    for setting in ("value_format", "value_deserializer"):
        values = consumed(env, topic, value_type=Cart, **{setting: "json"})
        assert {key: repr(value) for key, value in values.items()} == carts


def test_consumer_needs_columns_only_for_its_tables(env, topic):
    write(env, topic, ada={"userId": 1}, bob={"userId": "b"}, eve={"userId": 3})
    consumer = env.consumer(topic, value_format="json", value_type=Cart)
    assert [consumer.poll(TIMEOUT).value.user_id for _ in range(2)] == [1, "b"]
    assert consumer.consume_arrow(timeout=TIMEOUT).select([-2]).to_pylist() == [{"userId": 3}]


@pytest.mark.parametrize("text", [b"{", b"[]"])
def test_value_that_is_no_json_object_is_undecodable(env, open_view, topic, text):
    settings = {"value_format": "json", "value_type": Cart}
    write(env, topic, ada={}, bob=text)
    with pytest.raises(errors.UndecodableValue) as raised:
        env.read(topic, **settings)
    assert raised.value.offset == 1

    _, message = env.read(topic, on_bad_value="rescue", **settings)
    view = open_view(topic, on_bad_value="rescue", **settings)
    assert (message.rescued_value, view["ada"]) == (text, Cart())
    for read in (lambda: message.value, lambda: view["bob"]):
        with pytest.raises(errors.SerializationError):
            read()


def test_instance_has_only_the_selected_columns(env, open_view, topic):
    write(env, topic, ada={"items": {"tea": 1}, "note": "a"}, bob={"items": {"rice": 2}})
    view = open_view(topic, value_format="json", value_type=Cart, columns=["items", "offset"])
    assert view["ada"] == Cart(items={"tea": 1}, offset=0)


def test_instance_of_a_json_schema_has_its_own_fields(env, open_view, topic, registry):
    schema_id = registry.register(f"{topic}-value", '{"type": "object"}', schemaType="JSON")
    write(env, topic, ada=frame(schema_id, b'{"items":{"tea":1}}'), bob=frame(schema_id, b'{"items":{"rice":2}}'))
    settings = {"value_format": "registry", "schema_registry_url": registry.url, "value_type": Counts}
    assert open_view(topic, **settings)["ada"] == consumed(env, topic, **settings)["ada"] == Counts({"tea": 1})


def test_instance_lacks_the_fields_of_other_event_types(env, open_view, topic, registry):
    def value(schema, row):
        return frame(registry.register(schema["name"], schema), encode_avro(schema, row))

    tree = record("Tree", child=["null", "Tree"], sizes={"type": "map", "values": "int"})
    items = {"tea": 1, "trees": [{"child": {"child": None, "sizes": {}}, "sizes": {"a": 1}}]}
    tea = record("Tea", items=record("Teas", tea="int", trees={"type": "array", "items": tree}), userId="long")
    rice = record("Rice", items=record("Rices", rice="int"), userId="string", note="string")
    settings = {"value_format": "registry", "schema_registry_url": registry.url, "value_type": Cart}
    write(env, topic, ada=value(tea, {"items": items, "userId": 7}))
    view = open_view(topic, **settings)
    ada = view["ada"]
    assert (list(ada.items), ada.items["trees"][0]["child"]["child"], ada.user_id) == (["tea", "trees"], None, 7)

    write(
        env,
        topic,
        bob=value(rice, {"items": {"rice": 2}, "userId": "7", "note": "a"}),
        eve=value(tea, {"items": items, "userId": 7}),
    )
    view.refresh()
    bob = Cart(items={"rice": 2}, userId="7", note="a")
    assert dict(view.items()) == {b"ada": ada, b"bob": bob, b"eve": ada}
    assert consumed(env, topic, **settings) == {"ada": ada, "bob": bob, "eve": ada}
