"""What a machine can be told, its shell tells it; what it says is done, the shell does. The rest would be dead."""

from __future__ import annotations

import ast
import functools
from pathlib import Path
from types import ModuleType
from typing import get_args

import pytest

from rayqueue.coordination import controller as of_coordinator
from rayqueue.groups import events as of_groups
from rayqueue.raft import messages as of_quorum
from rayqueue.replication import events as of_replicas

ROOT = Path(__file__).resolve().parents[2]


@functools.cache
def names() -> tuple[set[str], set[str]]:
    """What the shells call, and all that they name: of `a.b.c` the `c`. The coordinator's node counts as one: it
    drives two machines."""
    called, named = set(), set()
    for path in [*(ROOT / "actors").rglob("*.py"), ROOT / "rayqueue/coordination/node.py"]:
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call):
                called.add(last(node.func))
            elif isinstance(node, ast.Name | ast.Attribute):
                named.add(last(node))
    return called, named


def last(node: ast.expr) -> str:
    return node.attr if isinstance(node, ast.Attribute) else getattr(node, "id", "")


@pytest.mark.parametrize("events", [of_coordinator, of_quorum, of_groups, of_replicas], ids=lambda one: one.__name__)
def test_every_event_is_sent_and_every_effect_performed(events: ModuleType) -> None:
    sent, named = names()
    # Messages between the copies of the metadata log come from the wire.
    told = {kind.__name__ for kind in get_args(events.Event) if kind.__module__ == events.__name__}
    told -= {kind.__name__ for kind in get_args(of_quorum.AnyMessage)}
    done = {kind.__name__ for kind in get_args(events.Effect)}
    assert told and done
    assert sorted(told - sent) == [], "nobody says so"
    assert sorted(done - named) == [], "nobody does that"
