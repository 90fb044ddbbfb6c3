"""Values that cross Ray name no class, and a release whose classes have more or fewer fields can read them."""

from __future__ import annotations

import inspect
import pickle
from collections import defaultdict
from dataclasses import dataclass, replace
from typing import get_type_hints

import msgspec
import numpy as np
import pytest

import rayqueue
from rayqueue.actors.deployment.nodes import NodeReport
from rayqueue.actors.deployment.ray_actors import ACTOR_KINDS, Dispatcher
from rayqueue.common.config.broker import BrokerConfig, LiveConfig
from rayqueue.common.protocol.api import ApiMessage
from rayqueue.common.protocol.features import THIS_RELEASE, Release
from rayqueue.common.ray.named_actors import open_response
from rayqueue.common.ray.plain_data import from_plain, to_plain
from rayqueue.errors import StorageError, UnsupportedVersion
from rayqueue.server.cluster.options import ClusterOverview
from rayqueue.testing import InProcessCluster

OUTDATED = Release("0.8.0", 1, 5)


class Report(msgspec.Struct):
    name: str
    removed: int = 0


@dataclass(frozen=True)
class Options:
    name: str
    removed: int = 0


class OtherReport(msgspec.Struct):
    name: str
    added: int = 7


@dataclass(frozen=True)
class OtherOptions:
    name: str
    added: int = 7


def through_ray(value, annotation):
    pickled = pickle.dumps(to_plain(value))
    assert b"rayqueue.server" not in pickled and b"rayqueue.common" not in pickled
    return from_plain(pickle.loads(pickled), annotation)


@pytest.mark.parametrize(("sent", "received"), [(Report, OtherReport), (Options, OtherOptions)])
def test_receiver_ignores_unknown_fields_and_defaults_missing_ones(sent, received):
    assert through_ray({1: [sent("a", 3)]}, dict[int, list[received]]) == {1: [received("a")]}


class Message(ApiMessage):
    name: str


class Tagged(ApiMessage, tag=1):
    message: Message | None


class OtherTagged(ApiMessage, tag=2):
    pass


@dataclass
class Nested:
    values: dict[int, list[tuple[str, Tagged | OtherTagged]]]


def test_receiver_ignores_the_fields_that_a_later_release_appends_to_a_message():
    sent = {"values": {1: [("a", [1, ["b", "later"], "later"]), ("c", [2, "later"])]}}
    assert from_plain(sent, Nested) == Nested({1: [("a", Tagged(Message("b"))), ("c", OtherTagged())]})


def test_settings_keep_their_values_and_types():
    config = BrokerConfig.parse({"num.partitions": 3, "retention.ms": 5})
    assert repr(through_ray(LiveConfig(config), BrokerConfig)) == repr(config)


def test_settings_that_the_sender_lacks_have_their_defaults():
    assert from_plain({"num_partitions": 3, "unknown": 1}, BrokerConfig) == BrokerConfig.parse({"num.partitions": 3})


def test_subclasses_of_built_in_types_become_those_types():
    plain = to_plain([np.float64(1.5), np.str_("a")])
    assert plain == [1.5, "a"] and list(map(type, plain)) == [float, str]


def test_report_of_a_node_keeps_its_error():
    node = NodeReport(node_id="a", address="192.0.2.1", brokers={0: "id"}, unused_brokers=frozenset({0}))
    received = through_ray(replace(node, error=StorageError("The disk has failed.")), NodeReport)
    assert type(received.error) is StorageError and str(received.error) == "The disk has failed."
    assert replace(received, error=None) == node


def test_overview_of_a_cluster_is_unchanged(tmp_path):
    with InProcessCluster(tmp_path) as cluster, rayqueue.AdminClient(cluster.bootstrap_servers) as admin:
        admin.create_topic("trips", partitions=2, schema={"city": str})
        overview = cluster._coordinators[0].overview()
    received = through_ray(overview, ClusterOverview)
    assert to_plain(received) == to_plain(overview)
    assert (received.metadata, received.quorum, received.controller) == (
        overview.metadata,
        overview.quorum,
        overview.controller,
    )


def test_methods_with_one_name_have_one_type_of_result():
    results = defaultdict(set)
    for kind in ACTOR_KINDS.values():
        for name, method in inspect.getmembers(kind, inspect.isfunction):
            results[name].add(get_type_hints(method)["return"])
    assert {name for name, types in results.items() if len(types) > 1} == set()


class Counter:
    def __init__(self, options: Options) -> None:
        self.total = options.removed

    def add(self, report: Report) -> int:
        self.total += report.removed
        return self.total


def test_actor_refuses_an_outdated_caller_and_an_unknown_method(monkeypatch):
    monkeypatch.setitem(ACTOR_KINDS, "Counter", Counter)
    actor, arguments = Dispatcher("Counter", to_plain([Options("a", 1)])), to_plain([Report("b", 2)])
    for caller, method in ((OUTDATED, "add"), (THIS_RELEASE, "subtract")):
        with pytest.raises(UnsupportedVersion):
            open_response(actor.call(to_plain(caller), method, arguments))
    assert open_response(actor.call(to_plain(THIS_RELEASE), "add", arguments)) == 3


def test_caller_refuses_the_response_of_an_outdated_actor():
    with pytest.raises(UnsupportedVersion):
        open_response(to_plain([OUTDATED, 3]))
