"""Tests of the "bad input" guarantee that need a raw protocol client. They change when the protocol changes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.testing import InProcessCluster
from tests.server.network.client import WireClient
from tests.support.env import unique_name


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InProcessCluster]:
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config={"socket.request.max.bytes": 8 << 20}) as running:
        yield running


@pytest.fixture
def wire(cluster: InProcessCluster) -> Iterator[WireClient]:
    with closing(WireClient(cluster)) as client:
        yield client


@pytest.fixture
def topic(wire: WireClient) -> TopicInfo:
    """A new topic with two partitions."""
    return wire.create(unique_name("t"), partitions=2)
