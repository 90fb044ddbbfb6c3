"""What a coordinator has started on the nodes of a Ray cluster; the nodes are played, so that there can be several."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest

import rayqueue
from rayqueue.actors.coordinator import Coordinator
from rayqueue.actors.deployment import placer
from rayqueue.actors.deployment.nodes import NodeReport
from rayqueue.actors.options import CoordinatorOptions
from rayqueue.config.broker import BrokerConfig
from rayqueue.testing import wait_until

HOST = "127.0.0.1"
WAIT_S = 20.0


class Nodes:
    """Nodes of a Ray cluster; those that hang do not answer."""

    def __init__(self, directory: Path, *there: str) -> None:
        self.there = list(there)
        self.hanging: set[str] = set()
        self.without: set[str] = set()  # no rayqueue is there
        self._directory = directory

    def play(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(placer, "alive_nodes", lambda: dict.fromkeys(self.there, HOST))
        monkeypatch.setattr(placer, "ask", lambda nodes, *_: dict.fromkeys(nodes))
        monkeypatch.setattr(placer, "answered", lambda asked, _: [one for one in asked if one not in self.hanging])
        monkeypatch.setattr(placer, "report_of", self._report)

    def _report(self, _: None, node_id: str, address: str, __: str) -> NodeReport:
        version = "" if node_id in self.without else rayqueue.__version__
        return NodeReport(node_id, address, version, data_dir=f"{self._directory}/{node_id}")


def test_each_node_gets_a_broker_and_a_copy_of_the_metadata(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also one that joins later, beside another that hangs, and one on which rayqueue is installed only then."""
    nodes = Nodes(tmp_path, "a", "b", "c")
    nodes.play(monkeypatch)
    brokers: dict[int, str] = {}
    coordinators: dict[int, str] = {}

    def start_coordinator(options: CoordinatorOptions, _: Any) -> None:
        coordinators[options.coordinator_id] = options.node_id

    options = CoordinatorOptions("c", f"{tmp_path}/a", HOST, HOST, BrokerConfig.parse(), brokers=None, node_id="a")
    make_placer = partial(
        placer.RayPlacer,
        start_broker=lambda options: brokers.update({options.broker_id: options.node_id}),
        start_coordinator=start_coordinator,
    )
    first = Coordinator(options, make_placer)
    try:
        wait_until(lambda: first.standing == "empty", WAIT_S)
        first.format()
        wait_until(lambda: len(brokers) == 3 and coordinators.keys() >= {1, 2}, WAIT_S)
        assert sorted(brokers.values()) == ["a", "b", "c"]
        # The first one may be asked for, too, until it has registered.
        assert (coordinators[1], coordinators[2]) == ("b", "c")
        nodes.hanging.add("hangs")
        nodes.there += ["hangs", "joins"]
        wait_until(lambda: "joins" in brokers.values(), WAIT_S)
        assert "hangs" not in brokers.values()
        nodes.hanging.clear()
        wait_until(lambda: "hangs" in brokers.values(), WAIT_S)
        nodes.without.add("bare")
        nodes.there += ["bare"]
        problems = wait_until(lambda: first.overview().problems, WAIT_S)
        assert "bare" in problems[0] and "bare" not in brokers.values()
        nodes.without.clear()
        monkeypatch.setattr(first._placer, "_look_again_s", 0.0)  # a minute has passed
        wait_until(lambda: "bare" in brokers.values() and not first.overview().problems, WAIT_S)
    finally:
        first.stop()
