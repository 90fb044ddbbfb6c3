"""The status of a stage."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any, Literal

StageState = Literal["starting", "running", "stopping", "stopped", "failed"]


@dataclass(frozen=True)
class StageStatus:
    """The state of a stage at one moment. The numbers of records count what its group has ever committed.

    Attributes:
        name: The name of a detached stage, or "".
        group_id: The consumer group that stores its progress.
        source: The topic that it reads.
        target: The topic that it writes.
        state: `"starting"` while no worker is ready, and then `"running"`, `"stopping"`, `"stopped"` or `"failed"`.
        workers: The number of workers that are processing records.
        pending_workers: The number of workers that wait for Ray's resources or are constructing the class.
        restarts: The number of workers that have died and were replaced.
        lag: The number of records that wait in the source, or `None` if the cluster did not respond.
        is_blocked: Whether an open transaction in the source holds back further records, which `lag` does not count.
        records_in: The number of records that it has processed, including the dead letters.
        records_out: The number of records that it has written to the target.
        dead_letters: The number of records that it has sent to the dead-letter topic.
        error: The reason why it has failed, with the traceback. Otherwise the reason why a worker last died, or "".
    """

    name: str
    group_id: str
    source: str
    target: str
    state: StageState
    workers: int = 0
    pending_workers: int = 0
    restarts: int = 0
    lag: int | None = None
    is_blocked: bool = False
    records_in: int = 0
    records_out: int = 0
    dead_letters: int = 0
    error: str = ""

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return asdict(self)
