"""The RPCs of the continuous backup: the steps of a cut, its uploads, and the requests of clients."""

from __future__ import annotations

from rayqueue.common.format.backup import Extent, PartitionKey, Piece, SegmentTimes
from rayqueue.common.protocol.api import Api, Empty
from rayqueue.common.protocol.health import BackupReport
from rayqueue.common.protocol.versions import ApiMessage

# From the active coordinator to the replica actors


class PrepareCutRequest(ApiMessage):
    """Waits briefly until the actor's leaders can take part in a cut. It ends the actor's previous cut.

    Attributes:
        cut_id: A random id, which the later requests of the cut repeat.
        awaits_commits: Whether to wait also until the records that the logs have now are committed.
        seal: For the last backup before a shutdown, the id of the seal that the actor must have applied. Otherwise "".
    """

    cut_id: int
    awaits_commits: bool
    seal: str


class HoldRequest(ApiMessage):
    """Pins the logs that the actor leads, and holds its high watermarks for at most `limit_ms`."""

    cut_id: int
    limit_ms: int


class CutRequest(ApiMessage):
    """Names a cut."""

    cut_id: int


class HeldLog(ApiMessage):
    """A leader's log at the start of a hold.

    Attributes:
        size: The bytes of its segments and their indexes.
        is_complete: Whether everything that the preparation has waited for is committed.
    """

    topic_id: bytes
    partition: int
    leader_epoch: int
    start_offset: int
    high_watermark: int
    tombstone_horizon: int
    size: int
    is_complete: bool
    segments: tuple[SegmentTimes, ...] = ()
    compacted_offset: int = 0


class ReleaseResponse(ApiMessage):
    """Confirms that the hold has lasted until this request.

    Attributes:
        unready: The partitions whose leader could not report a high watermark, although it may have committed records.
        held_ms: The length of the hold.
    """

    logs: list[HeldLog]
    unready: list[PartitionKey]
    held_ms: float


class WantedLog(ApiMessage):
    """What the store lacks of a pinned log.

    Attributes:
        ranges: The first offset and the offset after the last one of each missing range.
        producers_offset: The offset below which the producer states are wanted, or None.
        may_compress: Whether the feature level of the cut and the topic's settings allow compressed slices.
    """

    topic_id: bytes
    partition: int
    ranges: list[tuple[int, int]]
    producers_offset: int | None
    may_compress: bool = False


class UploadRequest(ApiMessage):
    """Uploads a bounded part of `logs` for the entry `sequence`, and ends the pins of everything else."""

    cut_id: int
    uri: str
    sequence: int
    logs: list[WantedLog]


class UploadResponse(ApiMessage):
    """What the request has added to the store."""

    pieces: list[tuple[PartitionKey, Piece]] = []
    producers: list[tuple[PartitionKey, Extent]] = []


PREPARE_CUT = Api(11_000, "PrepareCut", PrepareCutRequest, Empty, members_only=True)
HOLD_CUT = Api(11_001, "HoldCut", HoldRequest, Empty, members_only=True)
RELEASE_CUT = Api(11_002, "ReleaseCut", CutRequest, ReleaseResponse, members_only=True)
UPLOAD_CUT = Api(11_003, "UploadCut", UploadRequest, UploadResponse, members_only=True)
END_CUT = Api(11_004, "EndCut", CutRequest, Empty, members_only=True)

# From clients to the active coordinator


class CreateBackupRequest(ApiMessage):
    """Waits for at most `timeout_ms` until the store has every write that was acknowledged before the request."""

    timeout_ms: int


CREATE_BACKUP = Api(11_010, "CreateBackup", CreateBackupRequest, BackupReport)
