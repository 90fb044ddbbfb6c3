"""Completes the claims of a worker's unidentified files, and answers the inquiries of other workers.

It does no I/O and changes no entry. A claim needs the sightings of all shards, and a search for the previous file at
its path. A shard reports a sighting only after a listing has shown whether that file has left.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

import msgspec

from rayqueue.common.protocol.ledger import MOVE_PREFIX, Answer, Inquiry, Mark, Move, path_key, shard_of, unescape_path
from rayqueue.pipelines.sources.files import moves
from rayqueue.pipelines.sources.files.inquiries import Inquiries, answer
from rayqueue.pipelines.sources.files.moves import Claim, Sightings
from rayqueue.pipelines.sources.files.shards import AppliedListing, FileShard, WaitingFile
from rayqueue.pipelines.sources.source import Shard, Step


class MoveOptions(NamedTuple):
    """How a source follows moved files.

    Attributes:
        marks: What a file keeps when it moves.
        shards: The number of shards in the ledger.
        worker_id: See `Inquiries`.
    """

    marks: Literal["inode", "etag"]
    shards: int
    worker_id: str


class Search(NamedTuple):
    """The marks that a listing must also search for.

    Attributes:
        marks: Those of the files that another file has replaced.
        if_absent: That of each waiting file, by path. It is needed only if the listing lacks the path.
    """

    marks: set[Mark]
    if_absent: dict[str, Mark]


@dataclass
class _Mailbox:
    """What one shard has to answer and to send.

    Attributes:
        received: The inquiries that the next step examines.
        deferred: Those that wait for a listing, which shows whether their sightings have left.
        confirmed: Those that have had that listing.
        moves: The moves that the next step sends to other shards.
    """

    received: list[Inquiry] = field(default_factory=list)
    deferred: list[Inquiry] = field(default_factory=list)
    confirmed: list[Inquiry] = field(default_factory=list)
    moves: list[Move] = field(default_factory=list)


class Claims:
    """The claims of one worker, and its exchange with the others.

    Args:
        shards: The shards that the worker owns. The caller keeps the mapping current.
        shard_count: The number of shards in the ledger.
        worker_id: See `Inquiries`.

    Attributes:
        inquiries: The questions of this worker to the shards of others.
    """

    def __init__(self, shards: Mapping[Shard, FileShard], shard_count: int, worker_id: str) -> None:
        self.inquiries = Inquiries(worker_id)
        self._shards = shards
        self._shard_count = shard_count
        self._mailboxes: dict[Shard, _Mailbox] = {}

    def shard_of(self, path: str) -> Shard:
        return shard_of(path, self._shard_count)

    def acquire(self, shard: Shard) -> None:
        self._mailboxes[shard] = _Mailbox()

    def release(self, shard: Shard) -> None:
        del self._mailboxes[shard]
        self.inquiries.on_released(shard)

    def on_inquiry(self, shard: Shard, inquiry: Inquiry) -> None:
        mailbox = self._mailboxes[shard]
        # A late answer to an earlier inquiry would replace the answer to this one, because both have one key.
        for inquiries in (mailbox.received, mailbox.deferred, mailbox.confirmed):
            inquiries[:] = [one for one in inquiries if one.sender != inquiry.sender]
        mailbox.received.append(inquiry)

    def on_answer(self, answer: Answer) -> list[WaitingFile]:
        """Returns the files that have received their last answer."""
        files = (self._claimant(path, claim) for path, claim in self.inquiries.on_answer(answer))
        return [file for file in files if file is not None]

    def announce(self, sender: Shard, move: Move) -> None:
        """Sends a move to the shard of its old path, which another worker owns."""
        self._mailboxes[sender].moves.append(move)
        self.inquiries.confirm(self.shard_of(unescape_path(move.path)))

    def search(self, shards: Iterable[FileShard]) -> Search:
        """Returns what a listing of some shards must search for."""
        search = Search(set(), {})
        for files in shards:
            for path, file in files.waiting.items():
                entry = files.entries[path]
                if entry.mark and not entry.is_settling:
                    search.if_absent[path] = entry.mark
                lacks_result = file.claim is None or file.claim.elsewhere is None
                if entry.is_unidentified and lacks_result and (mark := moves.sought_mark(entry)):
                    search.marks.add(mark)
        return search

    def on_listed(
        self,
        claimants: list[WaitingFile],
        listing: AppliedListing,
        now_s: float,
        on_absent: Callable[[list[str]], None],
    ) -> list[WaitingFile]:
        """Begins the claims of the listed, unidentified files. Returns the files whose claims have lacked a search.

        `on_absent` receives the paths that have an asked mark but no file. It must store that their files have left.
        """
        new_claims = self._begin_claims(claimants, listing, now_s)
        asked = {mark for claim in new_claims.values() for mark in claim.marks}
        for mailbox in (self._mailboxes[files.number] for files in listing.shards):
            asked |= _marks_in(mailbox.deferred)
            mailbox.confirmed += mailbox.deferred
            mailbox.deferred = []
        if asked:
            sightings = Sightings((files.entries for files in listing.shards), asked)
            if absent := listing.lacks(set(sightings.present_paths) - {file.path for file in claimants}):
                on_absent(absent)
                sightings = Sightings((files.entries for files in listing.shards), asked)
            for path, claim in new_claims.items():
                claim.sightings += sightings.for_file(path, claim.marks)
                if claim.unanswered:
                    self.inquiries.add(path, claim)
        searched = []
        for file in claimants:
            if file.claim is not None and file.claim.elsewhere is None:
                mark = moves.sought_mark(file.entry)
                file.claim.elsewhere = listing.elsewhere.get(mark) if mark else ()
                searched.append(file)
        return searched

    def _begin_claims(self, claimants: list[WaitingFile], listing: AppliedListing, now_s: float) -> dict[str, Claim]:
        other_shards = frozenset(range(self._shard_count)) - {files.number for files in listing.shards}
        claims = {}
        for file in claimants:
            if file.claim is None and file.listed is not None:
                marks = moves.marks_to_ask(file.entry, file.listed)
                unanswered = other_shards if marks else frozenset()
                claims[file.path] = file.claim = Claim(marks, unanswered, now_s, listing.listed_ms, file.stale_claims)
        return claims

    def save(self, step: Step) -> bool:
        """Adds the records for other shards to a step with all entries. Returns whether an answer needs a listing."""
        needs_listing = False
        for shard, mailbox in self._mailboxes.items():
            for move in mailbox.moves:
                path = unescape_path(move.path)
                step.send(shard, self.shard_of(path), path_key(MOVE_PREFIX, path), msgspec.json.encode(move))
            mailbox.moves.clear()
            if inquiries := mailbox.confirmed + mailbox.received:
                sightings = Sightings([self._shards[shard].entries], _marks_in(inquiries))
                if sightings.may_be_outdated and mailbox.received:
                    mailbox.deferred += mailbox.received
                    inquiries, needs_listing = mailbox.confirmed, True
                for inquiry in inquiries:
                    answer(step, shard, inquiry, sightings)
                mailbox.received, mailbox.confirmed = [], []
        self.inquiries.send(step, self._shards, lambda path, claim: self._claimant(path, claim) is not None)
        return needs_listing

    def _claimant(self, path: str, claim: Claim) -> WaitingFile | None:
        """Returns the file that still has a claim."""
        files = self._shards.get(self.shard_of(path))
        file = files.waiting.get(path) if files else None
        return file if file is not None and file.claim is claim and file.entry.is_unidentified else None


def _marks_in(inquiries: list[Inquiry]) -> set[Mark]:
    return {mark for inquiry in inquiries for _, marks in inquiry.files for mark in marks}
