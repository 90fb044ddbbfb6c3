"""What a stage stores in the metadata of its offsets."""

from __future__ import annotations

import msgspec

from rayqueue.common.protocol.client_json import Count, decode_client_json
from rayqueue.common.protocol.offset_ranges import OffsetRanges, offsets_from, union


class StageProgress(msgspec.Struct, tag_field="type", tag="rayqueue.stage", omit_defaults=True):
    """What a stage has done in one partition of its input topic.

    Attributes:
        target: The topics that the stage writes, as `join_targets` returns them. It is "" for a sink.
        name: The name of a detached stage, or "".
        records_in: The number of records that it has processed.
        records_out: The number of records that it has written to its targets.
        dead_letters: The number of records that it has sent to its dead-letter topic.
        error: The reason why the stage has stopped at the committed offset, or "".
        resent: The number of dead letters that it has processed again. Only partition 0 counts them.
        resend_position: The id of the dead-letter topic in hexadecimal digits, the partition and the offset up to which
            it has last processed them, or None. Only partition 0 stores it.
        origin: What a source reads, or "" for a stage of `map_topic`. The partition is then a shard of its ledger.
        lag: The number of files or Kafka records that wait in the shard, or None if it is unknown.
        failed_files: The number of the shard's files that need a person.
        missed: The number of deleted offsets that the stage has skipped with `on_missing="earliest"`.
        ignored_files: The number of the shard's ignored files that look like data.
        changed_files: The number of its failed files that no longer begin with their written rows.
        finished: The ranges after the committed offset that a replay with an end leaves out. The stage has processed
            them before.
    """

    target: str
    name: str = ""
    records_in: Count = 0
    records_out: Count = 0
    dead_letters: Count = 0
    error: str = ""
    resent: Count = 0
    resend_position: tuple[str, Count, Count] | None = None
    origin: str = ""
    lag: Count | None = None
    failed_files: Count = 0
    missed: Count = 0
    ignored_files: Count = 0
    changed_files: Count = 0
    finished: tuple[tuple[Count, Count], ...] = ()

    def encode(self) -> str:
        """Returns the metadata string."""
        return msgspec.json.encode(self).decode()

    @staticmethod
    def decode(metadata: str | None) -> StageProgress | None:
        """Returns the progress in the metadata of an offset, or None if a stage has not committed that offset."""
        if not metadata or not metadata.startswith('{"type":"rayqueue.stage"'):
            return None
        return decode_client_json(metadata, StageProgress)


def finished_ranges(metadata: str) -> OffsetRanges:
    """Returns `StageProgress.finished` for the metadata of any group's offset."""
    progress = StageProgress.decode(metadata)
    return () if progress is None else union(progress.finished)


def pending_ranges(offset: int, metadata: str) -> OffsetRanges:
    """Returns the offsets that a group still has to process. Only a replay with an end gives more than one range."""
    return offsets_from(offset, without=finished_ranges(metadata))
