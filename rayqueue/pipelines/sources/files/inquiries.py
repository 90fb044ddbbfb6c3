"""Asks the shards of other workers for the sightings of new files. It does no I/O.

An inquiry and its answers are records of the ledger, which the workers commit like their entries. An answer is
therefore visible only together with all rows and entries before it, and a former owner cannot send one. Neither record
changes a position, so a new owner may answer an inquiry again, and a worker that loses its shards just asks again.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass

import msgspec

from rayqueue.common.protocol.ledger import ANSWER_PREFIX, INQUIRY_PREFIX, Answer, Inquiry, escape_path, unescape_path
from rayqueue.pipelines.sources.files.moves import Claim, Sightings
from rayqueue.pipelines.sources.source import Shard, Step

# An inquiry or an answer ends with the file that exceeds this size. The ledger accepts records of 1 MiB.
MAX_RECORD_BYTES = 256 << 10


@dataclass
class _OpenInquiry:
    id: str
    sender: Shard
    claims: list[tuple[str, Claim]]
    unanswered: set[Shard]


class Inquiries:
    """The inquiries of one worker. One of them is open at a time, so that its key in the ledger can be reused.

    Args:
        worker_id: A text that no other worker of the source has ever had.
    """

    def __init__(self, worker_id: str) -> None:
        self._ids = (f"{worker_id}-{number}" for number in itertools.count())
        self._queued: deque[tuple[str, Claim]] = deque()
        self._open: _OpenInquiry | None = None
        self._to_confirm: set[Shard] = set()

    @property
    def open_id(self) -> str | None:
        """The id of the inquiry that waits for answers."""
        inquiry = self._open
        return None if inquiry is None else inquiry.id

    @property
    def is_confirming(self) -> bool:
        """Whether a shard that `confirm` has named may not have applied its records yet."""
        return bool(self._to_confirm) or (self._open is not None and not self._open.claims)

    def add(self, path: str, claim: Claim) -> None:
        self._queued.append((path, claim))

    def confirm(self, shard: Shard) -> None:
        """Sends an empty inquiry to a shard, whose answer shows that it has applied the earlier records."""
        self._to_confirm.add(shard)

    def on_released(self, shard: Shard) -> None:
        """Repeats the open inquiry if its answers go to a shard that the worker has released."""
        if (inquiry := self._open) is not None and inquiry.sender == shard:
            self._open = None
            self._queued.extendleft(reversed(inquiry.claims))
            self._to_confirm |= set() if inquiry.claims else inquiry.unanswered

    def send(self, step: Step, owned: Collection[Shard], is_current: Callable[[str, Claim], bool]) -> None:
        """Adds the next inquiry to a step that has the entries of all claims, unless one is open."""
        if self._open is not None or not owned:
            return
        claims: list[tuple[str, Claim]] = []
        size = 0
        # A confirmation takes turns with the claims, so that neither delays the other for long.
        while self._queued and size < MAX_RECORD_BYTES and not self._to_confirm:
            path, claim = self._queued.popleft()
            if claim.unanswered and is_current(path, claim):
                claims.append((path, claim))
                size += len(msgspec.json.encode((escape_path(path), claim.marks)))
        recipients = self._to_confirm.union(*(claim.unanswered for _, claim in claims))
        if not recipients:
            return
        self._to_confirm = set()
        self._open = _OpenInquiry(next(self._ids), min(owned), claims, recipients)
        files = [(escape_path(path), claim.marks) for path, claim in claims]
        value = msgspec.json.encode(Inquiry(self._open.id, self._open.sender, files))
        for shard in sorted(recipients):
            step.send(self._open.sender, shard, INQUIRY_PREFIX + b"%d" % self._open.sender, value)

    def on_answer(self, answer: Answer) -> list[tuple[str, Claim]]:
        """Returns the claims that have received their last answer."""
        inquiry = self._open
        if inquiry is None or answer.id != inquiry.id or answer.sender not in inquiry.unanswered:
            return []
        inquiry.unanswered.remove(answer.sender)
        answered = []
        for (path, claim), sightings in zip(inquiry.claims, answer.sightings, strict=False):
            if answer.sender in claim.unanswered:
                claim.unanswered -= {answer.sender}
                claim.sightings += sightings
                if not claim.unanswered:
                    answered.append((path, claim))
        if not inquiry.unanswered:  # An answer that has reached its size limit lacks the last files.
            self._open = None
            self._queued.extendleft(one for one in reversed(inquiry.claims) if one[1].unanswered)
        return answered


def answer(step: Step, shard: Shard, inquiry: Inquiry, sightings: Sightings) -> None:
    """Adds the answer of a shard to a step that has all of its entries."""
    found = []
    size = 0
    for path, marks in inquiry.files:
        found.append(sightings.for_file(unescape_path(path), marks))
        size += len(msgspec.json.encode(found[-1]))
        if size > MAX_RECORD_BYTES:
            break
    value = msgspec.json.encode(Answer(inquiry.id, shard, found))
    step.send(shard, inquiry.sender, ANSWER_PREFIX + b"%d" % shard, value)
