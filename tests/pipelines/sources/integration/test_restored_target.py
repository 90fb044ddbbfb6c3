"""A source whose target was restored from an object store. The restore does not return the ledger."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from rayqueue import errors
from rayqueue.pipelines.sources.deployment import find_target
from rayqueue.testing import InProcessCluster
from tests.pipelines.sources.integration.support import source_spec
from tests.pipelines.stages.integration.support import NUMBERS
from tests.support.env import Env


@contextmanager
def running(directory: Path, store: Path) -> Iterator[Env]:
    with InProcessCluster(directory, 1, {"remote.storage.uri": store}) as cluster, closing(Env(cluster)) as env:
        yield env


@pytest.mark.slow
def test_restored_target_needs_a_ledger_that_the_user_has_created(tmp_path: Path) -> None:
    with running(tmp_path / "old", tmp_path / "store") as old:
        old.admin.create_topic("rows", schema=NUMBERS, config={"remote.storage.enable": True})
        old.producer().produce("rows", {"n": 1}).result()
        assert find_target(source_spec(old, print, "rows", False), "/landing") is not None
    with running(tmp_path / "new", tmp_path / "store") as new:
        new.admin.restore_topic("rows")
        spec = source_spec(new, print, "rows", False)
        with pytest.raises(errors.ConfigError, match=spec.source):
            find_target(spec, "/landing")
        new.admin.create_topic(spec.source, config={"cleanup.policy": "compact"})
        assert find_target(spec, "/landing") is not None
