"""Client to broker: which topics there are, who leads their partitions, and where the coordinator is."""

from __future__ import annotations

import msgspec


class BrokerInfo(msgspec.Struct, array_like=True):
    broker_id: int
    host: str
    port: int
    node_id: str
    incarnation: str
    alive: bool


class Endpoint(msgspec.Struct, array_like=True, frozen=True, cache_hash=True):
    """A process of a replica actor: where it listens, and who it must be."""

    broker_id: int
    host: str
    port: int
    incarnation: str


class PartitionInfo(msgspec.Struct, array_like=True):
    """Attributes:
    leader: broker id or -1; host, port, incarnation: the leader's replica actor.
    followers: those of the other replicas in sync, which consumers on their host may read from.
    elr: eligible to lead, though not in sync.
    adding, removing: of the replicas, those that a reassignment adds and will remove.
    unclean_epoch: the last leader epoch that began with an unclean election, or -1.
    """

    partition: int
    leader: int
    leader_epoch: int
    replicas: list[int]
    isr: list[int]
    host: str
    port: int
    incarnation: str
    followers: list[Endpoint] = []
    elr: list[int] = []
    adding: list[int] = []
    removing: list[int] = []
    unclean_epoch: int = -1

    @property
    def leader_endpoint(self) -> Endpoint | None:
        """The replica actor that leads it; None: there is none, or nobody knows where."""
        return Endpoint(self.leader, self.host, self.port, self.incarnation) if self.leader >= 0 and self.host else None

    @property
    def under_replicated(self) -> bool:
        """Whether a replica is not in sync, but for those that are just being added."""
        return not set(self.replicas) - set(self.adding) <= set(self.isr)


class TopicInfo(msgspec.Struct, array_like=True):
    """Attributes: schema: IPC-serialised Arrow schema as it stands on disk; key_column: of a typed topic, or ""."""

    name: str
    topic_id: bytes
    schema: bytes
    typed: bool
    key_column: str
    configs: dict[str, str]  # effective values, Kafka's names
    partitions: list[PartitionInfo]
    overrides: list[str] = []  # names of the configs that were set on the topic itself


class MetadataRequest(msgspec.Struct, array_like=True):
    """Attributes:
    topics: names, or None for all.
    min_index: wait (shortly) until the broker's image is this new.
    auto_create: create what is missing, where `auto.create.topics.enable` is on.
    """

    topics: list[str] | None
    min_index: int = -1
    auto_create: bool = False


class MetadataResponse(msgspec.Struct, array_like=True):
    """Topics that do not exist are left out."""

    cluster_id: str
    index: int  # of the metadata log
    brokers: list[BrokerInfo]
    coordinator_host: str
    coordinator_port: int
    coordinator_epoch: int
    topics: list[TopicInfo]


class ChangeResponse(msgspec.Struct, array_like=True):
    """How answers to commands begin. index: of the metadata log, from which on the change is seen."""

    index: int
