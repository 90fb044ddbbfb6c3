"""The placement of brokers and coordinators on simulated Ray nodes."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest

from rayqueue.actors.deployment import nodes, placer
from rayqueue.actors.deployment.nodes import NodeReport
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.metadata.records import SettingsRecord
from rayqueue.errors import ConfigError
from rayqueue.testing import wait_until
from tests.actors.servers import HOST, MEMBER_TOKEN, Servers

SELECTOR = {"rayqueue": "broker"}


def test_every_usable_node_that_matches_the_selector_gets_a_broker(tmp_path, monkeypatch):
    alive, hung, without_rayqueue = ["a", "b", "c"], {"hung"}, {"bare", "unselected"}

    def list_nodes() -> list[NodeReport]:
        return [NodeReport(one, HOST, {} if one == "unselected" else SELECTOR, is_head=one == "a") for one in alive]

    def probe_result(task: None, node: NodeReport, data_dir: str) -> NodeReport:
        if node.node_id in without_rayqueue:
            return replace(node, error=ConfigError(f"Node {node.node_id} cannot import rayqueue."))
        return replace(node, is_usable=True, data_dir=f"{tmp_path}/{node.node_id}")

    monkeypatch.setattr(nodes, "list_nodes", list_nodes)
    monkeypatch.setattr(nodes, "start_probe", lambda *_: None)
    monkeypatch.setattr(nodes, "finished", lambda tasks, _: [node_id for node_id in tasks if node_id not in hung])
    monkeypatch.setattr(nodes, "probe_result", probe_result)
    monkeypatch.setattr(placer, "INTERVAL_S", 0.05)
    monkeypatch.setattr(placer, "REPROBE_INTERVAL_S", 0.2)
    brokers, coordinators = {}, {}
    actors = Mock(
        start_broker=lambda options: brokers.update({options.node_id: options}),
        start_coordinator=lambda options, _: coordinators.update({options.coordinator_id: options}),
    )
    with closing(Servers(tmp_path / "a")) as servers:
        create_placer = partial(placer.RayPlacer, actors=actors)
        settings = SettingsRecord(1, node_selector=SELECTOR)
        first = servers.active_coordinator(create_placer=create_placer, node_id="a", settings=settings)
        wait_until(lambda: brokers.keys() == {"a", "b", "c"} and coordinators.keys() >= {1, 2})
        assert (coordinators[1].node_id, coordinators[2].node_id) == ("b", "c")
        assert brokers["b"].member_token == coordinators[1].member_token == MEMBER_TOKEN

        alive += ["hung", "unselected", "new"]
        wait_until(lambda: "new" in brokers)
        assert "hung" not in brokers
        hung.clear()
        wait_until(lambda: "hung" in brokers)

        alive += ["bare"]
        (problem,) = wait_until(lambda: first.overview().placement.problems)
        assert "bare" in problem and "bare" not in brokers
        without_rayqueue.clear()
        wait_until(lambda: "bare" in brokers and not first.overview().placement.problems)
        assert "unselected" not in brokers


@pytest.mark.parametrize(
    ("config", "loopback", "listen_host", "advertised_host"),
    [
        ({}, True, "127.0.0.1", "127.0.0.1"),
        ({}, False, "10.0.0.5", "10.0.0.5"),
        ({"listen.host": "0.0.0.0"}, False, "0.0.0.0", "10.0.0.5"),
        ({"listen.host": "10.1.1.1"}, False, "10.1.1.1", "10.1.1.1"),
        ({"internal.advertised.host": "queue.example"}, False, "10.0.0.5", "queue.example"),
        ({"advertised.host": "queue.example"}, False, "10.0.0.5", "10.0.0.5"),
    ],
)
def test_listen_and_advertised_hosts(config, loopback, listen_host, advertised_host):
    options = nodes.node_options(NodeReport("node", "10.0.0.5"), BrokerConfig.parse(config), loopback)
    assert (options["listen_host"], options["advertised_host"]) == (listen_host, advertised_host)
