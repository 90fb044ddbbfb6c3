"""The identity of a replica of the metadata log."""

from __future__ import annotations

from typing import NamedTuple


class Voter(NamedTuple):
    """Identifies one replica of the metadata log, which may be a voter or a learner (KIP-853).

    A coordinator that loses its files gets a new directory id. It is then a different replica, which is not bound by
    the votes and acknowledgements of the old one.
    """

    coordinator_id: int
    directory_id: str

    def __str__(self) -> str:
        return f"{self.coordinator_id}/{self.directory_id}"
