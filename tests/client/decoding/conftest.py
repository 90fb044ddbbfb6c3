"""A cluster, and an external schema registry whose responses the tests control."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient

from rayqueue.testing import InProcessCluster
from tests.client.decoding.external_registry import ExternalRegistry
from tests.support.env import Env
from tests.support.tiering_support import SETTINGS


@pytest.fixture(scope="package")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    config = SETTINGS | {"remote.storage.uri": tmp_path_factory.mktemp("store")}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config, console=True) as cluster:
        yield cluster


@pytest.fixture
def env(cluster: InProcessCluster) -> Iterator[Env]:
    with closing(Env(cluster)) as env:
        yield env


@pytest.fixture
def registry_client(cluster: InProcessCluster) -> Iterator[SchemaRegistryClient]:
    with SchemaRegistryClient({"url": cluster.schema_registry_url}) as client:
        yield client


@pytest.fixture
def external() -> Iterator[ExternalRegistry]:
    with closing(ExternalRegistry()) as registry:
        yield registry
