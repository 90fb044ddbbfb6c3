"""Clusters whose holds and retention react within milliseconds."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from rayqueue.server.backlog import holds, room_service
from rayqueue.testing import InProcessCluster
from tests.server.backlog.support import CONFIG


@pytest.fixture(scope="module")
def quick_holds() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(room_service, "EXCESS_INTERVAL_S", 0.2)
        patch.setattr(holds, "ADVANCE_INTERVAL_S", 0.03)
        yield


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory, quick_holds: None) -> Iterator[InProcessCluster]:
    config = CONFIG | {"remote.storage.uri": tmp_path_factory.mktemp("store")}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config) as cluster:
        yield cluster
