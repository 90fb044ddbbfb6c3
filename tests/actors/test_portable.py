"""Values that cross Ray can be read by a release whose classes have more or fewer fields."""

from __future__ import annotations

import pickle
import sys
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest

from rayqueue.actors.deployment.portable import Portable, rebuild
from rayqueue.common.config.broker import BrokerConfig, LiveConfig


class Report(msgspec.Struct):
    name: str
    removed: Any = None


@dataclass(frozen=True)
class Options:
    name: str
    removed: Any = None


class OtherReport(msgspec.Struct):
    name: str
    added: int = 7


@dataclass(frozen=True)
class OtherOptions:
    name: str
    added: int = 7


@pytest.mark.parametrize(("sent", "received"), [(Report, OtherReport), (Options, OtherOptions)])
def test_receiver_omits_unknown_fields_and_defaults_missing_ones(monkeypatch, sent, received):
    class Unknown(msgspec.Struct):
        pass

    pickled = pickle.dumps(Portable({"values": [sent("a", Unknown())]}))
    monkeypatch.setattr(sys.modules[__name__], sent.__name__, received)
    assert pickle.loads(pickled) == {"values": [received("a")]}


def test_settings_that_the_sender_lacks_have_their_defaults():
    config = LiveConfig(BrokerConfig.parse({"num.partitions": 3, "retention.ms": 5}))
    assert pickle.loads(pickle.dumps(Portable(config))) == config
    fields = {"num_partitions": 3, "topic_defaults": {}, "unknown": 1}
    assert rebuild(BrokerConfig.__module__, "BrokerConfig", fields) == BrokerConfig.parse({"num.partitions": 3})
