"""The RPCs with which retention waits for stages, and stages wait for room. `rayqueue.server.backlog` has the rules."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from rayqueue.common.protocol.api import Api, LongList, Name, ShortList, TopicId
from rayqueue.common.protocol.controller import ChangeResponse
from rayqueue.common.protocol.versions import ApiMessage, FrozenApiMessage

UNLIMITED = 1 << 62
HIDDEN_TOPIC = "a topic that you may not describe"


class ResetHoldRequest(ApiMessage):
    """Creates the hold of a stage, or moves it back, so that it covers the whole topic.

    The fields are those of `RetentionHoldRecord`. The request can only keep more records, so a late one is harmless.
    """

    group_id: Name
    name: Name
    topic_id: TopicId
    targets: list[str]


class AdvanceHoldRequest(ApiMessage):
    """Sets the offsets of a hold, or releases it if they are None. It has no effect unless the hold has this epoch."""

    group_id: Name
    epoch: int
    offsets: list[int] | None


class BacklogQuery(FrozenApiMessage, frozen=True):
    """Selects the records of a partition from a reader's position on."""

    topic_id: TopicId
    partition: int
    offset: int


class MeasureBacklogRequest(ApiMessage):
    queries: LongList[BacklogQuery]


class BacklogResult(ApiMessage):
    """The backlog of one reader in one partition. All sizes are in bytes, and those in an object store are estimates.

    Attributes:
        records: The number of its offsets. Like `retention.records`, it includes markers and aborted records.
        size: Its size.
        excess_size: The part of that size which retention would delete without a hold.
        is_readable: Whether it has a record that a `read_committed` consumer can read now.
        disk_share: The bytes on the disk for each plain byte of the log. It is below 1 if segments are compressed.
    """

    records: int = 0
    size: int = 0
    excess_size: int = 0
    is_readable: bool = False
    error: int = 0
    message: str = ""
    disk_share: float = 1.0


class MeasureBacklogResponse(ApiMessage):
    """Has a result for each query, and describes the broker's disk. Both figures can be negative.

    Attributes:
        spare_bytes: What can be written before sources pause.
        spare_bytes_for_held: What can be written before a partition with records beyond its retention rejects writes.
    """

    results: list[BacklogResult]
    spare_bytes: int
    spare_bytes_for_held: int


class HeldExcess(FrozenApiMessage, frozen=True):
    """What a stage holds beyond the retention of its source.

    Attributes:
        size: The bytes in one replica of each partition.
        broker_id: A broker on which these records have taken half of the space that they may take, or None.
    """

    size: int = 0
    broker_id: int | None = None


class CheckRoomRequest(ApiMessage):
    """Asks the coordinator of a stage's group how much one worker may write.

    Attributes:
        source: The topic that the stage reads, or None for a source.
    """

    group_id: Name
    source: Name | None
    targets: ShortList[Name]


class RoomWait(FrozenApiMessage, frozen=True):
    """Why a source or a stage pauses.

    Attributes:
        topic: The target that has no room.
        limit: The limit that a partition has reached, such as `retention.bytes=1000`, or "" if a disk is short.
        broker_id: The broker with that disk, or None.
        group_id: The group of the stage whose progress ends the wait, or "" if only a person or time can end it.
        name: The name of that stage.
        unlimited_topics: If a disk is short, the target and the later topics without a size limit or tiering.
        is_stage_running: Whether that stage has workers, or is starting some.
    """

    topic: str
    limit: str = ""
    broker_id: int | None = None
    group_id: str = ""
    name: str = ""
    unlimited_topics: tuple[str, ...] = ()
    is_stage_running: bool = False

    def restricted(self, sees_topic: Callable[[str], bool]) -> RoomWait:
        """Hides the later topics that a user may not describe. They can belong to the stages of other users."""
        names = [name if sees_topic(name) else HIDDEN_TOPIC for name in self.unlimited_topics]
        return replace(self, unlimited_topics=tuple(dict.fromkeys(names)))


class Room(FrozenApiMessage, frozen=True):
    """The bytes and the records that a worker may write before it asks again. Its last batch may exceed them."""

    size: int = UNLIMITED
    records: int = UNLIMITED

    @property
    def is_exhausted(self) -> bool:
        return self.size <= 0 or self.records <= 0


NO_ROOM = Room(0, 0)
UNLIMITED_ROOM = Room()

RESET_HOLD = Api(11_100, "ResetHold", ResetHoldRequest, ChangeResponse, members_only=True)
ADVANCE_HOLD = Api(11_101, "AdvanceHold", AdvanceHoldRequest, ChangeResponse, members_only=True)
MEASURE_BACKLOG = Api(11_102, "MeasureBacklog", MeasureBacklogRequest, MeasureBacklogResponse, members_only=True)
CHECK_ROOM = Api(11_103, "CheckRoom", CheckRoomRequest, Room)
