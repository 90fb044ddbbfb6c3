"""An admin client that is told nothing that is over by now."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from rayqueue import AdminClient
from rayqueue.errors import RayQueueError
from rayqueue.protocol.messages.metadata import MetadataResponse
from rayqueue.testing.inprocess import InProcessCluster

TRIES = 10  # each waits for some seconds


@contextmanager
def current_admin(cluster: InProcessCluster) -> Iterator[AdminClient]:
    """Any broker answers it, and each follows the metadata log in its own time: it waits until that one knows all that
    the coordinator has decided."""
    with AdminClient(bootstrap_servers=cluster.bootstrap_servers) as made:
        refresh = made._client.refresh

        def current(topics: list[str] | None = None, min_index: int = -1, **more: Any) -> MetadataResponse:
            for _ in range(TRIES):
                wanted = max(min_index, _decided(cluster))
                found = refresh(topics, wanted, **more)
                if found.index >= wanted:
                    break
            return found

        made._client.refresh = current  # type: ignore[method-assign]
        yield made


def _decided(cluster: InProcessCluster) -> int:
    try:
        return int(cluster._coordinators[cluster.active_coordinator_id or 0].look(lambda _, machine: machine.end))
    except RayQueueError:  # none is active
        return -1
