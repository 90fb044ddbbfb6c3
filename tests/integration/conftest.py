"""What integration tests share: an admin client of a module's cluster; and the consumers' a cluster for each of their
modules, and both ways of reading."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import ray

from rayqueue import AdminClient
from rayqueue.testing.inprocess import InProcessCluster
from tests.integration.consumer_cluster import World
from tests.integration.current_admin import current_admin


@pytest.fixture(scope="module")
def one_ray(ray_address: str) -> Iterator[None]:
    """This process is connected to Ray."""
    ray.init(address=ray_address, log_to_driver=False, logging_level="ERROR")
    yield
    ray.shutdown()


@pytest.fixture
def admin(cluster: InProcessCluster) -> Iterator[AdminClient]:
    """Of the cluster that the module has as its fixture."""
    with current_admin(cluster) as made:
        yield made


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    settings = {"retention.ms": -1}  # records with the times of years ago would be deleted in the middle of a test
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=settings) as cluster:
        made = World(cluster)
        yield made
        made.close()


@pytest.fixture
def world(shared: World) -> Iterator[World]:
    yield shared
    shared.close_consumers()


@pytest.fixture(params=[True, False], ids=["mapped", "streamed"])
def mapped(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)
