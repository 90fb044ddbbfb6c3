"""Commands to the coordinator about topics."""

from __future__ import annotations

import msgspec

from rayqueue.protocol.messages.metadata import ChangeResponse


class TopicSpec(msgspec.Struct, array_like=True):
    """A topic to create.

    Attributes:
        replication_factor: -1: the default. schema: IPC-serialised user schema, b"" for Kafka's record.
        topic_id: 16 random bytes, by which a request is known when it comes again; b"": the coordinator draws them.
    """

    name: str
    partitions: int
    replication_factor: int
    configs: dict[str, str]
    schema: bytes
    key_column: str
    topic_id: bytes = b""


class CreateTopicsRequest(msgspec.Struct, array_like=True):
    topics: list[TopicSpec]
    timeout_ms: int = 30_000


class NamedError(msgspec.Struct, array_like=True):
    """The outcome for one topic; error == "" is success."""

    name: str
    error: str = ""
    message: str = ""


class TopicsResponse(ChangeResponse):
    """An outcome for each topic of the request."""

    results: list[NamedError]


class CreateGroupsTopic(msgspec.Struct, array_like=True):
    """Creates the topic of groups, as the cluster's settings say; answered by TopicsResponse: TopicAlreadyExists is
    none of the outcomes."""

    timeout_ms: int = 30_000


class DeleteTopicsRequest(msgspec.Struct, array_like=True):
    names: list[str]
    timeout_ms: int = 30_000


class CreatePartitionsRequest(msgspec.Struct, array_like=True):
    name: str
    partitions: int  # the new total
    timeout_ms: int = 30_000


class AlterConfigRequest(msgspec.Struct, array_like=True):
    """Attributes: configs: new values; None takes an override away."""

    name: str
    configs: dict[str, str | None]
    timeout_ms: int = 30_000
