"""Planted bugs in the sources, which the simulation must detect."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from rayqueue.common.protocol.ledger import Answer, FileEntry
from rayqueue.pipelines.sources.files import moves, read, source
from rayqueue.pipelines.sources.files.inquiries import Inquiries
from rayqueue.pipelines.sources.files.moves import Identification
from rayqueue.pipelines.sources.files.state import FileSourceState
from rayqueue.pipelines.sources.kafka.state import KafkaSourceState
from rayqueue.pipelines.sources.ledger_state import LedgerState
from rayqueue.pipelines.sources.source import Step
from rayqueue.pipelines.stages.checkpoint import CommitOutcome
from rayqueue.pipelines.stages.worker.state_machine import WorkerStateMachine
from tests.pipelines.sources.simulation.cluster import Cluster, Consumer
from tests.pipelines.sources.simulation.documents import Documents
from tests.pipelines.stages.simulation.mutants import keep_work_after_loss, with_outcome
from tests.simulation.framework import Mutants

_configure = Consumer.configure
_list_offsets = Cluster.list_offsets
_begin_loading = LedgerState.begin_loading
_on_listed = FileSourceState.on_listed
_on_answer = Inquiries.on_answer
_on_resent = KafkaSourceState.on_resent


def read_uncommitted(consumer: Consumer, options: object, config: Mapping[str, Any]) -> Consumer:
    return _configure(consumer, options, {**config, "isolation_level": "read_uncommitted"})


def list_stable_offsets(cluster: Cluster, topic: str, times: Mapping[int, int], **_: bool) -> dict[int, int]:
    return _list_offsets(cluster, topic, times, read_committed=True)


def load_up_to_the_group_offset(state: LedgerState, shard: int, offset: int, metadata: str | None, end: int) -> None:
    _begin_loading(state, shard, offset, metadata, offset)


def apply_listing_to_returned_shards(state: FileSourceState, found: Mapping[int, Any], *args: Any) -> Any:
    state._listed_shards = [files for shard, files in state._shards.items() if shard in found]
    return _on_listed(state, found, *args)


def resend_without_waiting(state: KafkaSourceState, *args: Any) -> None:
    _on_resent(state, *args)
    state.resending.is_committing = False


def accept_any_answer(inquiries: Inquiries, answer: Answer) -> Any:
    return _on_answer(inquiries, replace(answer, id=inquiries.open_id or ""))


def match_without_a_comparison(identification: Identification, known: Any) -> Any:
    yield from ()
    return not known.entry.is_unidentified


def leave_without_ending_the_read(state: FileSourceState, paths: list[str], now_s: float) -> list[Any]:
    for path in paths:
        state._note_absence(state._shards[state.claims.shard_of(path)], path)
    return []


def is_new_path(state: FileSourceState, entry: FileEntry | None, *_: Any) -> bool:
    return entry is None or entry.has_left or not entry.mark


def read_from_the_start(entry: FileEntry, *args: Any) -> Any:
    return read.read_file(entry.rewound(), *args)


_LEDGER_MUTANTS: Mutants = {
    "the ledger is read uncommitted": (Consumer, "configure", read_uncommitted),
    "loading ends at the last stable offset": (Cluster, "list_offsets", list_stable_offsets),
    "loading ends at the group's offset": (LedgerState, "begin_loading", load_up_to_the_group_offset),
    "a released shard is not loaded again": (LedgerState, "release", lambda *_: None),
    "an entry is written without an offset": (Step, "shards", frozenset()),
    "work is kept after a lost session": (WorkerStateMachine, "on_lost", keep_work_after_loss),
    "an unknown commit is repeated": (
        WorkerStateMachine,
        "on_commit_ended",
        with_outcome(CommitOutcome.UNKNOWN, CommitOutcome.ABORTED),
    ),
}
FILE_MUTANTS: Mutants = {
    **_LEDGER_MUTANTS,
    "the checksum is ignored": (read._Replay, "check", lambda _: None),
    "an old listing applies to a returned shard": (FileSourceState, "on_listed", apply_listing_to_returned_shards),
    "a poll does not wait for its files": (FileSourceState, "is_caught_up", lambda *_: True),
}
OVERWRITE_MUTANTS: Mutants = {"an interrupted version is read as a new one": (source, "read_file", read_from_the_start)}
MOVE_MUTANTS: Mutants = {
    "a new file does not wait for the other shards": (moves.Claim, "is_complete", property(lambda _: True)),
    "an answer belongs to any inquiry": (Inquiries, "on_answer", accept_any_answer),
    "an inode needs no comparison": (Identification, "_matches", match_without_a_comparison),
    "two files can continue one position": (Identification, "_is_ambiguous", lambda *_: False),
    "a rotated copy is compared with no log": (moves, "originals_of", lambda _: []),
    "the old path does not learn of a move": (FileSourceState, "_announce", lambda *_: None),
    "a read continues after its file has left": (
        FileSourceState,
        "_on_asked_and_absent",
        leave_without_ending_the_read,
    ),
}
OBJECT_MUTANTS: Mutants = {
    "a copy does not wait for the deletion": (moves, "has_twin", lambda *_: False),
    "a listing keeps the position of an overwritten object": (FileSourceState, "_is_other_file", is_new_path),
}
DOCUMENT_MUTANTS: Mutants = {
    "a deletion needs no lookup": (source, "confirm_deletion", lambda *_: None),
    "a witness can be on another mount": (Documents, "mount_of", lambda *_: "ext4 / /"),
    "a parent is a witness without the table": (FileEntry, "has_mount_from_table", True),
}
KAFKA_MUTANTS: Mutants = {
    **_LEDGER_MUTANTS,
    "the topic id is ignored": (KafkaSourceState, "check_topic_id", lambda *_: None),
    "a fetch outlives its shard": (KafkaSourceState, "owns", lambda *_: True),
    "letters are resent before the last ones are committed": (KafkaSourceState, "on_resent", resend_without_waiting),
    "a poll does not wait for its records": (KafkaSourceState, "is_caught_up", lambda *_: True),
}
