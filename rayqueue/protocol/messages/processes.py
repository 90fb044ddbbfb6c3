"""Commands to the coordinator from the processes of the cluster."""

from __future__ import annotations

import msgspec

from rayqueue.protocol.messages.metadata import ChangeResponse


class RegisterCoordinator(msgspec.Struct, array_like=True):
    """A coordinator's process has started; see CoordinatorRecord. Answered by Registered."""

    coordinator_id: int
    directory_id: str
    incarnation: str
    host: str
    port: int
    node_id: str


class RegisterBroker(msgspec.Struct, array_like=True):
    broker_id: int
    directory_id: str
    incarnation: str
    host: str
    port: int
    node_id: str
    pool_size: int  # replica actors of this broker


class RegisterReplicaActor(msgspec.Struct, array_like=True):
    """A new process of a replica actor: it leads nothing until it reads of a new leader epoch in the metadata log.

    Attributes:
        unclean: what the process before had written may be lost, where it was not fsynced.
        before: processes that had this place before, as its directory tells; None: that does not tell.
        taken: the last of them whose registration was answered; "": not known.
        pool_size: replica actors of its broker, by which partitions are shared out among them; 0: it does not say.
    """

    broker_id: int
    slot: int
    incarnation: str
    host: str
    port: int
    unclean: bool = False
    before: list[str] | None = None
    pool_size: int = 0
    taken: str = ""


class RegisterGroupActor(msgspec.Struct, array_like=True):
    """A new process of a broker's group coordinator. Answered by Registered."""

    broker_id: int
    incarnation: str
    host: str
    port: int


class LogEnd(msgspec.Struct, array_like=True):
    """Where a replica's log ends, and of which leader epoch its last batch is (-1: it has none). leader_epoch: the
    partition's, in which nobody leads."""

    topic_id: bytes
    partition: int
    leader_epoch: int
    last_epoch: int
    log_end: int
    has_hole: bool = False  # records before its end are missing


class ReportLogEnds(msgspec.Struct, array_like=True):
    """Replicas that started uncleanly, where nobody is left who did not: the highest is to lead."""

    broker_id: int
    slot: int
    incarnation: str
    logs: list[LogEnd]


class Registered(ChangeResponse):
    """The process is registered from `index` on."""


class AllocateProducerIds(msgspec.Struct, array_like=True):
    broker_id: int


class ProducerIdBlock(msgspec.Struct, array_like=True):
    first: int
    count: int
