from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import closing

import pytest

from rayqueue.testing import InProcessCluster
from tests.common.security.support import TOKEN, SecureEnv
from tests.server.schema_registry.support import Rest, basic


@pytest.fixture(scope="package")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    """A cluster with a token. Tests must leave the defaults of its registry unchanged."""
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config={"token": TOKEN}) as running:
        yield running


@pytest.fixture
def env(cluster: InProcessCluster) -> Iterator[SecureEnv]:
    with closing(SecureEnv(cluster)) as opened:
        yield opened


@pytest.fixture
def rest(cluster: InProcessCluster) -> Rest:
    """A client that is the superuser."""
    return Rest(cluster.schema_registry_url, basic("any", TOKEN))


@pytest.fixture
def name() -> str:
    """A new name that is valid for a topic and for a record."""
    return f"N{uuid.uuid4().hex[:8]}"


@pytest.fixture
def subject(name: str) -> str:
    return f"{name}-value"
