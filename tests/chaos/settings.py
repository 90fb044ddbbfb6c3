"""The options of a chaos run."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Settings:
    """The options of a run.

    Attributes:
        faults: Keys of `nemesis.FAULTS`.
        workload: A key of `run.WORKLOADS`.
        seconds: The time for which faults are injected, unless `rounds` is set.
        rounds: The number of rounds, each with at most one fault.
        rate: The number of values that each producer sends per second.
        use_proxy: Whether connections go through a proxy that can cut them.
        disk_bytes: The size of a file system for one node that a fault can fill, or 0 for none.
        planted: A key of the workload's `planted_bugs`, or "" for none.
        standbys: The number of standby replica actors of each broker.
        clients: One of the workload's `client_libraries`.
        all_features: Whether the run has what `features` describes.
    """

    seed: int
    faults: tuple[str, ...]
    workload: str = "log"
    seconds: float = 60.0
    rounds: int | None = None
    partitions: int = 4
    rate: float = 80.0
    use_proxy: bool = True
    disk_bytes: int = 0
    planted: str = ""
    standbys: int = 0
    clients: str = "native"
    all_features: bool = False
