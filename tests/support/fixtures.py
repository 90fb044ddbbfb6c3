"""The fixtures that the tests of several features share. A directory's own conftest.py can override them."""

from __future__ import annotations

import importlib
import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

import rayqueue
from rayqueue.client.producer import core as producer_core
from rayqueue.server.replication.apis import ProduceSession
from rayqueue.testing import InProcessCluster
from tests.common.security.support import TOKEN, SecureEnv
from tests.support import asyncio_adapters, env as support, tiering_support
from tests.support.env import Env, unique_name


@pytest.fixture(autouse=True)
def client_classes(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replaces the blocking clients with adapters for the asyncio clients if `--clients asyncio` is given."""
    if request.config.getoption("clients") != "asyncio":
        return
    if request.node.get_closest_marker("blocking_only"):
        pytest.skip("The test applies only to the blocking clients.")
    for module in (support, request.module):
        for name in ("AdminClient", "Consumer", "Producer"):
            if getattr(module, name, None) is getattr(rayqueue, name):
                monkeypatch.setattr(module, name, getattr(asyncio_adapters, name))


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    """A one-broker cluster for all tests of a module. Tests must not stop or damage it."""
    # Some tests write records with old timestamps, which the default retention would delete.
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config={"retention.ms": -1}) as cluster:
        yield cluster


@pytest.fixture
def env(shared_cluster: InProcessCluster) -> Iterator[Env]:
    """Clients for the shared cluster. Each test creates its own topics with `env.topic()`."""
    with closing(Env(shared_cluster)) as env:
        yield env


@pytest.fixture
def no_notices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Drops the leaders' notices, so a producer learns of a schema change only from the response to a write."""
    monkeypatch.setattr(ProduceSession, "_send_notice", lambda *_: None)
    monkeypatch.setattr(producer_core, "SCHEMA_REFRESH_INTERVAL_S", math.inf)


@pytest.fixture
def base_config() -> dict[str, Any]:
    """The settings to which `start_cluster` adds those of the test."""
    # The default of 16 partitions for each internal topic would double the CPU time of a short test.
    return {"offsets.topic.num.partitions": 3}


@pytest.fixture
def start_cluster(
    tmp_path_factory: pytest.TempPathFactory, base_config: dict[str, Any]
) -> Iterator[Callable[..., Env]]:
    """A function that starts a cluster for this test only. It takes the keyword arguments of `InProcessCluster`."""
    with ExitStack() as stack:

        def start(**options: Any) -> Env:
            options["config"] = base_config | (options.get("config") or {})
            cluster = stack.enter_context(InProcessCluster(tmp_path_factory.mktemp("cluster"), **options))
            return stack.enter_context(closing(Env(cluster)))

        yield start


@pytest.fixture
def store(tmp_path: Path) -> Path:
    """The directory that the clusters of `start_tiered` use as their object store."""
    return tmp_path / "store"


@pytest.fixture
def start_tiered(start_cluster: Callable[..., Env], store: Path) -> Callable[..., Env]:
    """A function that starts a cluster for this test only. All of these clusters have the same store."""
    return lambda **options: start_cluster(config=tiering_support.SETTINGS | {"remote.storage.uri": store}, **options)


@pytest.fixture
def single(start_cluster: Callable[..., Env]) -> Env:
    """A one-broker cluster for this test only."""
    return start_cluster()


@pytest.fixture
def replicated(start_cluster: Callable[..., Env]) -> Env:
    """A three-broker cluster for this test only. Topics default to three replicas and `min.insync.replicas=2`."""
    return start_cluster(brokers=3)


@pytest.fixture
def group() -> str:
    """An unused consumer group name."""
    return unique_name("g")


@pytest.fixture(params=[True, False], ids=["mapped", "streamed"])
def mapped_reads(request: pytest.FixtureRequest) -> bool:
    """Runs a test once with memory-mapped segments and once with fetches over the network."""
    return request.param


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecureEnv]:
    """A cluster with a token and a console, for all tests of a module."""
    config = {
        "token": TOKEN,
        "num.replica.actors": 1,
        "offsets.topic.num.partitions": 1,
        "group.initial.rebalance.delay.ms": 0,
    }
    with (
        InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config, console=True) as cluster,
        closing(SecureEnv(cluster)) as env,
    ):
        yield env


@pytest.fixture(scope="module")
def dependency_in_workers(ray_connection: None) -> Iterator[None]:
    """Sends the code of the dependency and the models to Ray's workers, which cannot import the tests."""
    from ray import cloudpickle

    from tests.ordinary_events import dependency
    from tests.pipelines.stages import models

    for module in (dependency, models):
        cloudpickle.register_pickle_by_value(module)
    yield
    for module in (dependency, models):
        cloudpickle.unregister_pickle_by_value(module)


@pytest.fixture
def wrong_producer_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets the producers check timestamps against the year 2191, so that only a leader rejects one in the future."""
    monkeypatch.setattr("rayqueue.client.producer.topic.wall_ms", lambda: 7 * 10**12)


@pytest.fixture(params=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Callable[..., Any]:
    """The function `run` of each event loop, for the tests with `on_both_loops`."""
    return importlib.import_module(request.param).run
