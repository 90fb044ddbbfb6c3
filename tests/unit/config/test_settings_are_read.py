"""Every setting is read by the code that it is for: one that nobody reads would be accepted without effect."""

from __future__ import annotations

import ast
import functools
from pathlib import Path

import pytest

from rayqueue.config.broker import BROKER_SETTINGS
from rayqueue.config.clients import ADMIN_SETTINGS, CONSUMER_SETTINGS, PRODUCER_SETTINGS
from rayqueue.config.settings import Setting, Table, integer
from rayqueue.config.topic import TOPIC_SETTINGS

ROOT = Path(__file__).resolve().parents[3]
CLIENTS = ("rayqueue/client/cluster_client.py",)
# Each table, and where its settings have their effect: files, or directories with all that is below them.
READERS: dict[str, tuple[Table, tuple[str, ...]]] = {
    "admin": (ADMIN_SETTINGS, (*CLIENTS, "rayqueue/admin.py", "rayqueue/client/admin")),
    "producer": (PRODUCER_SETTINGS, (*CLIENTS, "rayqueue/producer.py", "rayqueue/client/producer")),
    "consumer": (
        CONSUMER_SETTINGS,
        (*CLIENTS, "rayqueue/consumer.py", "rayqueue/client/consumer", "rayqueue/client/groups"),
    ),
    "topic": (
        TOPIC_SETTINGS,
        ("rayqueue/storage", "rayqueue/replication", "rayqueue/coordination", "rayqueue/client/producer"),
    ),
    "broker": (BROKER_SETTINGS, ("actors", "rayqueue/coordination", "rayqueue/replication")),
}


@functools.cache
def names_read(path: Path) -> frozenset[str]:
    """Attributes taken of something called `config`, and texts: machines look settings up by their dotted names."""
    found = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Attribute) and ast.unparse(node.value).endswith("config"):
            found.add(node.attr)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            found.add(node.value)
    return frozenset(found)


def unread(settings: Table, readers: tuple[str, ...]) -> list[str]:
    files = [file for top in readers for file in ([ROOT / top] if top.endswith(".py") else (ROOT / top).rglob("*.py"))]
    read = frozenset[str]().union(*map(names_read, files))
    return [s.name for s in settings.values() if not s.later and not {s.name, s.attribute} & read]


@pytest.mark.parametrize("kind", READERS)
def test_every_setting_is_read(kind: str) -> None:
    assert unread(*READERS[kind]) == []


def test_a_setting_that_nobody_reads_is_found() -> None:
    idle = Setting("linger.longer.ms", 0, integer(0), "")
    settings, readers = READERS["producer"]
    assert unread({**settings, idle.name: idle}, readers) == [idle.name]
