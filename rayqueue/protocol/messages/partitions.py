"""Commands to the coordinator about partitions that exist: who is in sync, who leads, where replicas are."""

from __future__ import annotations

import msgspec

from rayqueue.protocol.messages.metadata import ChangeResponse
from rayqueue.protocol.messages.topics import NamedError


class AlterPartition(msgspec.Struct, array_like=True):
    """A leader's wish for one partition. isr: (broker id, incarnation) of each member, itself included."""

    topic_id: bytes
    partition: int
    leader_epoch: int
    partition_epoch: int
    isr: list[tuple[int, str]]


class AlterPartitionsRequest(msgspec.Struct, array_like=True):
    """From the process of a replica actor that leads all of them."""

    broker_id: int
    slot: int
    incarnation: str
    partitions: list[AlterPartition]


class AlterPartitionsResponse(ChangeResponse):
    """Attributes: errors: by name, one a partition, "" where it was done; what was done is in the metadata log."""

    errors: list[str]


class Resignation(msgspec.Struct, array_like=True):
    """A replica that cannot write asks not to be waited for: it leaves the ISR, and another leads if it did.

    Attributes:
        disk_full: it leads on where nobody else in sync is there. Else its log has failed: a leader's place is for
            one in sync or eligible, also one that is yet to return.
        lost: its log has less than it had, of what was acked: it is no member any more (`coordination.unclean`).
        partition_epoch: if not -1, this counts only under that epoch: sent again after its answer was lost, it must not
            take out a replica that is in sync again.
    """

    topic_id: bytes
    partition: int
    leader_epoch: int
    disk_full: bool = False
    lost: bool = False
    partition_epoch: int = -1


class ResignRequest(msgspec.Struct, array_like=True):
    """From the process of a replica actor, whose disk all of them share."""

    broker_id: int
    slot: int
    incarnation: str
    partitions: list[Resignation]


class ElectLeadersRequest(msgspec.Struct, array_like=True):
    """Give partitions back to their preferred leaders. keys: (topic id, partition), or None for all.

    Attributes:
        unclean: instead: where nobody leads, let somebody lead who may lack what was acked (KIP-460).
    """

    keys: list[tuple[bytes, int]] | None
    unclean: bool = False


class ElectLeadersResponse(ChangeResponse):
    """Attributes: moved: how many changed their leader; errors: by name, one a partition asked for."""

    moved: int
    errors: list[str]


class Reassignment(msgspec.Struct, array_like=True):
    """A partition's replicas as they shall be, the preferred leader first; None: what is under way is cancelled."""

    topic_id: bytes
    partition: int
    replicas: list[int] | None


class ReassignPartitionsRequest(msgspec.Struct, array_like=True):
    """Attributes: throttle: bytes a second at which each replica actor that leads feeds replicas that are being added,
    for all reassignments from now on; 0: no limit, -1: as it is."""

    changes: list[Reassignment]
    throttle: int = -1


class ReassignPartitionsResponse(ChangeResponse):
    """Attributes: results: one a change, in order; names are topic-partition."""

    results: list[NamedError]


class ControlledShutdownRequest(msgspec.Struct, array_like=True):
    """From a broker that is about to end, with its replica actors: others shall lead what they lead.

    The answer waits until the new leaders serve. From then on what it hosts leads nothing and joins no ISR, until the
    broker's next start.
    """

    broker_id: int
    incarnation: str
    timeout_ms: int = 10_000


class ControlledShutdownResponse(ChangeResponse):
    """Attributes: remaining: partitions that it still leads and others could, but they are not in sync yet."""

    remaining: int
