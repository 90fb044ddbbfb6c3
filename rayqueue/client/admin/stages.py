"""The progress of a `map_topic` stage, which its workers store in the metadata of its group's offsets.

The figures are committed in the same transaction as the records, so they are exact. They outlive the stage's actors,
and every client that can describe the group can read them.
"""

from __future__ import annotations

import msgspec


class StageProgress(msgspec.Struct, tag_field="type", tag="rayqueue.stage", omit_defaults=True):
    """What a stage has done in one partition of its source.

    Attributes:
        target: The topic that the stage writes.
        name: The name of a detached stage, or "".
        records_in: The number of records that it has processed.
        records_out: The number of records that it has written to the target.
        dead_letters: The number of records that it has sent to its dead-letter topic.
        error: The reason why the stage has stopped at the committed offset, or "".
    """

    target: str
    name: str = ""
    records_in: int = 0
    records_out: int = 0
    dead_letters: int = 0
    error: str = ""

    def encode(self) -> str:
        """Returns the metadata string."""
        return msgspec.json.encode(self).decode()

    @staticmethod
    def decode(metadata: str | None) -> StageProgress | None:
        """Returns the progress in the metadata of an offset, or None if a stage has not committed that offset."""
        if not metadata or not metadata.startswith('{"type":"rayqueue.stage"'):
            return None
        try:
            return msgspec.json.decode(metadata, type=StageProgress)
        except msgspec.DecodeError:
            return None
