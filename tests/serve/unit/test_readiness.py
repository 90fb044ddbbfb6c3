"""The calls of Serve after which a replica is ready. tests/serve/test_serve.py runs a real Serve."""

from __future__ import annotations

import asyncio
import inspect
from types import SimpleNamespace

import pytest

from rayqueue.serve.health import Readiness, add_health_check


def follow(owner, user_config=None):
    readiness = Readiness()
    readiness.follow(owner, SimpleNamespace(_deployment_config=SimpleNamespace(user_config=user_config)))
    return readiness


def test_replica_is_ready_at_once_if_serve_makes_no_call():
    assert follow(SimpleNamespace()).wait(0)
    assert follow(SimpleNamespace(reconfigure=lambda user_config: None)).wait(0)


def test_replica_waits_for_its_rank_without_a_user_config():
    owner = SimpleNamespace(reconfigure=lambda user_config, rank: None)
    readiness = follow(owner)
    assert not readiness.wait(0) and "rank" in inspect.signature(owner.reconfigure).parameters
    owner.reconfigure(None, rank=0)
    assert readiness.wait(0)


def test_replica_is_not_ready_before_its_first_health_check_or_during_a_reconfiguration():
    class Model:
        async def reconfigure(self, user_config):
            assert not readiness.wait(0)
            self.name = user_config["name"]

        def check_health(self):
            pass

    model = Model()
    readiness = follow(model, {})
    add_health_check(model, lambda: None)
    assert inspect.iscoroutinefunction(model.reconfigure) and not inspect.iscoroutinefunction(model.check_health)
    asyncio.run(model.reconfigure({"name": "small"}))
    assert not readiness.wait(0)
    model.check_health()
    assert readiness.wait(0)

    asyncio.run(model.reconfigure({"name": "large"}))
    assert readiness.wait(0)
    with pytest.raises(KeyError):
        asyncio.run(model.reconfigure({}))
    model.check_health()
    assert not readiness.wait(0)
