"""The recipe in `examples/debezium_to_iceberg.py`, through the ordinary changes of a database's table."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator
from datetime import UTC, date, datetime, time
from decimal import Decimal
from pathlib import Path
from types import ModuleType

import pytest

import rayqueue
from rayqueue.testing import wait_until
from tests.support.env import Env, unique_name

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240), pytest.mark.usefixtures("ray_connection")]

TIMEOUT_S = 120
NOON_MS = 1_772_452_800_000
NOON = datetime(2026, 3, 2, 12)


@pytest.fixture(scope="module")
def recipe() -> ModuleType:
    """The module is not in `sys.modules`, so Ray pickles its classes by value, as it does for a script."""
    spec = importlib.util.spec_from_file_location(
        "recipe", Path(__file__).parents[3] / "examples/debezium_to_iceberg.py"
    )
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture
def target(env: Env) -> Iterator[str]:
    name = unique_name("orders")
    yield name
    rayqueue.get_stage(name).delete()


def test_table_has_each_change_once_through_schema_changes_and_deployments(
    env: Env, recipe, registry_client, target: str
) -> None:
    source = f"my-shop.public.{target}"
    env.admin.create_topic(source, partitions=2)
    connector = recipe.Connector(env.default_producer, registry_client, source)

    # The source has neither records nor a subject yet. The table gains `coupon` while the stage runs.
    stage = recipe.deploy(source, target, bootstrap_servers=env.servers)
    env.admin.alter_topic_config(target, {"remote.upload.interval.ms": 100})
    stage.wait(TIMEOUT_S, until_caught_up=True)
    connector.send("r", None, {"id": 4, "item": "mug", "packed_at": NOON_MS * 1000 + 5})
    stage.wait(TIMEOUT_S, until_caught_up=True)
    recipe.change_orders(connector)
    stage.wait(TIMEOUT_S, until_caught_up=True)

    # A column gets the name of a metadata column, and a timestamp gets more digits, which Avro does not notice.
    connector.columns.append(recipe.optional("timestamp", recipe.debezium_type("long", "time.Timestamp")))
    connector.send("c", None, {"id": 5, "item": "pan", "timestamp": NOON_MS})
    connector.columns[-1] = recipe.optional("timestamp", recipe.debezium_type("long", "time.MicroTimestamp"))
    connector.send("c", None, {"id": 6, "item": "pot", "timestamp": NOON_MS * 1000})
    stage.wait(TIMEOUT_S, until_caught_up=True)

    # The next deployment finds a backlog in which a column is widened, one is dropped, and one is added.
    stage.stop()
    connector.send("u", None, {"id": 5, "item": "pan", "quantity": 3, "coupon": "OLD"})
    connector.columns[2] = recipe.optional("quantity", "long")
    connector.columns.remove(recipe.optional("coupon", "string"))
    connector.columns.append(recipe.optional("opens", recipe.debezium_type("int", "time.Time")))
    connector.send("u", None, {"id": 6, "item": "pot", "quantity": 2**40, "opens": 1500})
    stage = recipe.deploy(source, target, bootstrap_servers=env.servers)
    stage.wait(TIMEOUT_S, until_caught_up=True)

    # This deployment has fixed its input, and must still receive a further column.
    connector.columns.append(recipe.optional("until", recipe.debezium_type("string", "time.ZonedTimestamp")))
    extremes = {"until": "infinity", "opens": 86_400_000, "due": -(2**31), "packed_at": 2**63 - 1}
    connector.send("c", None, {"id": 7, "item": "cup", **extremes})
    assert stage.wait(TIMEOUT_S, until_caught_up=True).records_in == 12  # This includes one tombstone.

    wait_until(lambda: recipe.count_changes(env.admin, target) >= 11, TIMEOUT_S)
    table = recipe.load_table(env.admin, target)
    assert {field.name: str(field.field_type) for field in table.schema().fields if field.name[:2] != "__"} == {
        "_op": "string",
        "_source_time": "timestamptz",
        "_lsn": "long",
        "_source_offset": "long",
        "id": "int",
        "item": "string",
        "quantity": "long",
        "price": "decimal(10, 2)",
        "due": "date",
        "packed_at": "timestamp",
        "paid_at": "timestamptz",
        "coupon": "string",
        "timestamp": "timestamp",
        "opens": "time",
        "until": "timestamptz",
    }
    changes = table.scan().to_arrow().sort_by("_lsn").to_pylist()
    assert [change["_lsn"] for change in changes] == list(range(24_000_100, connector.lsn + 1, 100))
    assert changes[0]["_source_time"] == datetime(2026, 3, 2, 9, 0, 1, tzinfo=UTC)
    kettle = {"id": 1, "item": "kettle", "quantity": 1, "price": Decimal("30.00"), "due": date(2026, 3, 5)}
    nearest = {"until": datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC), "opens": time(23, 59, 59, 999_000)}
    nearest |= {"due": date.min, "packed_at": datetime.max}
    assert [(change["_op"], row_of(change)) for change in changes] == [
        ("r", {"id": 4, "item": "mug", "packed_at": NOON.replace(microsecond=5)}),
        ("r", kettle),
        ("r", {"id": 2, "item": "lamp", "quantity": 2, "price": Decimal("45.50")}),
        ("u", kettle | {"paid_at": datetime(2026, 3, 2, 9, 0, 3, 250_000, tzinfo=UTC)}),
        ("d", {"id": 2, "item": ""}),
        ("c", {"id": 3, "item": "rug", "quantity": 1, "price": Decimal("99.90"), "coupon": "SPRING"}),
        ("c", {"id": 5, "item": "pan", "timestamp": NOON}),
        ("c", {"id": 6, "item": "pot", "timestamp": NOON}),
        ("u", {"id": 5, "item": "pan", "quantity": 3, "coupon": "OLD"}),
        ("u", {"id": 6, "item": "pot", "quantity": 2**40, "opens": time(0, 0, 1, 500_000)}),
        ("c", {"id": 7, "item": "cup", **nearest}),
    ]
    current = recipe.current_rows(table).select("id, _op").fetchall()
    assert current == [(1, "u"), (3, "c"), (4, "r"), (5, "u"), (6, "u"), (7, "c")]


def row_of(change: dict) -> dict:
    return {name: value for name, value in change.items() if value is not None and not name.startswith("_")}
