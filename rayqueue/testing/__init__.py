"""Clusters for your own tests.

`cluster` starts a temporary cluster on Ray. `InProcessCluster` runs the same servers in the current process without
Ray. It starts in a fraction of a second and can inject disk and network faults. `apply_stage` tests the function of
a stage without any cluster.
"""

from __future__ import annotations

import tempfile
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from rayqueue.common.config.broker import as_mapping
from rayqueue.testing.inprocess import InProcessCluster
from rayqueue.testing.stages import apply_stage
from rayqueue.testing.waiting import wait_until

if TYPE_CHECKING:
    from rayqueue.cluster import Cluster

__all__ = ["InProcessCluster", "apply_stage", "cluster", "wait_until"]


@contextmanager
def cluster(brokers: int = 1, config: Any = None, console: bool = False) -> Iterator[Cluster]:
    """Runs a temporary cluster on Ray for the duration of a `with` block.

    The cluster has a unique name and a temporary data directory, which is deleted at the end of the block. It uses
    the Ray cluster that this process is connected to. If there is none, `rayqueue.start` finds or starts one.

    Args:
        brokers: The number of brokers. Several brokers can share a Ray node.
        config: Broker settings and topic defaults, as for `rayqueue.start`.
        console: Whether to run the web console, unless `config` contains `console.enable`.

    Yields:
        The running cluster. Pass its `bootstrap_servers` to your clients.
    """
    from rayqueue.cluster import start  # Imports Ray, which InProcessCluster does not need.

    name = f"test-{uuid.uuid4().hex[:8]}"
    with (
        tempfile.TemporaryDirectory(prefix="rayqueue-") as directory,
        start(name=name, brokers=brokers, data_dir=directory, config=_with_console(config, console)) as running,
    ):
        yield running


def _with_console(config: Any, console: bool) -> dict[str, Any]:
    settings = dict(as_mapping(config))
    return (
        settings
        if "console_enable" in {name.replace(".", "_") for name in settings}
        else {**settings, "console.enable": console}
    )


def __dir__() -> list[str]:
    return __all__
