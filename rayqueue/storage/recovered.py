"""What a recovery found in a log's directory."""

from __future__ import annotations

from dataclasses import dataclass, field

from rayqueue.storage.segment import Segment


@dataclass
class Recovered:
    """What `Recovery` found.

    Attributes:
        segments: ascending; only the last may be written to.
        log_start_offset, log_end_offset: where the log begins and ends now.
        recovery_point: below it everything is durable and verified.
        generation: counts how often bytes below the log end were rewritten.
        leader_epochs: (epoch, its first offset), ascending.
        committed: as the checkpoint has it, but not above the end; -1: not known.
        compacted: below it the log has been compacted.
        repairs: what was put right, in words.
        is_short: see `Log.is_short`.
        hole, damaged_below: see `Log.hole` and `Log.damaged_below`. damaged_from: none of that lies below it.
    """

    segments: list[Segment] = field(default_factory=list)
    log_start_offset: int = 0
    log_end_offset: int = 0
    recovery_point: int = 0
    generation: int = 0
    leader_epochs: list[tuple[int, int]] = field(default_factory=list)
    committed: int = -1
    compacted: int = 0
    repairs: list[str] = field(default_factory=list)
    is_short: bool = False
    hole: tuple[int, int] | None = None
    damaged_from: int = 0
    damaged_below: int = 0

    def note_gap(self, base: int, following: int) -> None:
        """The segment at `base` does not reach to the following one: a hole, unless that was accepted before."""
        if max(base, self.log_start_offset) < self.damaged_from or following > self.damaged_below:
            self.note_hole(base, following)

    def note_hole(self, start: int, end: int) -> None:
        """Durable records are missing between these offsets. Several holes count as one, with all between them."""
        known = self.hole or (start, end)
        self.hole = min(start, known[0]), max(end, known[1])
        self.is_short = True
