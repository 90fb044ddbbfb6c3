"""How a simulated run went, and how it is had again."""

from __future__ import annotations

import subprocess
import traceback
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from rayqueue.testing.simulation.trace import Trace


class Result(msgspec.Struct, kw_only=True):
    """How a run went.

    Attributes:
        simulation: "quorum", "coordinators", "partitions" or "groups". problem: "": nothing was wrong.
        counts: how much of what was done, such as {"acks": 812}. faults: a line for each that took effect.
        events: of the scheduler. seen: kinds of events, messages and effects, where they are counted.
    """

    simulation: str
    seed: int
    problem: str
    counts: dict[str, int]
    faults: list[str]
    events: int
    virtual_s: float
    trace: list[str]
    seen: Counter[Any] = msgspec.field(default_factory=Counter)

    def describe(self) -> str:
        """One line, or two with how to have a failure again."""
        counts = {**self.counts, "faults": len(self.faults), "events": self.events}
        done = ", ".join(f"{count} {name}" for name, count in counts.items())
        line = f"{self.simulation}, seed {self.seed}: {done}, {self.virtual_s:.1f} virtual s: "
        if not self.problem:
            return line + "ok"
        again = f"python -m tests.simulation {self.seed} --only {self.simulation} -v"
        return f"{line}FAILED at commit {commit()}: {self.problem}\nagain: {again}"


def problem_of(trace: Trace, *phases: Callable[[], None]) -> str:
    """Runs them, one after the other: what went wrong, and where; "" when nothing did."""
    try:
        for phase in phases:
            phase()
    except Exception as error:  # whatever a planted bug breaks
        frame = traceback.extract_tb(error.__traceback__)[-1]
        problem = f"{type(error).__name__} at {Path(frame.filename).name}:{frame.lineno}: {error or frame.line}"
        trace.add("FAILED", problem)
        return problem
    return ""


def commit() -> str:
    """The commit of this checkout."""
    root = Path(__file__).resolve().parent
    done = subprocess.run(
        ["git", "describe", "--always", "--dirty"], cwd=root, capture_output=True, text=True, check=False
    )
    return done.stdout.strip() or "unknown"
