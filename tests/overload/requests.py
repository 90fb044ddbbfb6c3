"""Builds the largest legal requests of an API from its declaration, so that a new API needs no code here.

An API gets one request for each of its lists, in which that list is as long as the limits allow. A nested list gets a
second request, in which the enclosing list is long too. Further requests have the longest bytes, and no lists at all.
The name of a field decides its value, so that the requests refer to a real topic, group and transaction.
"""

from __future__ import annotations

import dataclasses
import importlib
import pkgutil
import types
import typing
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from msgspec import inspect

from rayqueue.common import protocol
from rayqueue.common.network import framing
from rayqueue.common.protocol import replica
from rayqueue.common.protocol.api import AUTHENTICATE, HANDSHAKE, MAX_SHORT_LIST, Api, encode
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import KafkaApi
from rayqueue.common.protocol.kafka.codec import MAX_ELEMENTS
from rayqueue.common.protocol.transactions import ProducerIdAndEpoch
from rayqueue.server.kafka.server import MAX_REQUEST_BYTES
from tests.server.kafka.support import build_batch, produce_request, request_frame
from tests.server.network.client import Batch, records

Path = tuple[str, ...]

ENCLOSING_LENGTH = 100
RECORD_BYTES = 500_000

_MODULES = [
    importlib.import_module(one.name) for one in pkgutil.iter_modules(protocol.__path__, "rayqueue.common.protocol.")
]
_DECLARED = {api.key: api for module in _MODULES for api in vars(module).values() if isinstance(api, Api)}
_SETUP = (HANDSHAKE, AUTHENTICATE)
NATIVE_APIS = [api for _, api in sorted(_DECLARED.items()) if not api.members_only and api not in _SETUP]
KAFKA_APIS = list(apis.SUPPORTED.values())


@dataclass(frozen=True)
class Target:
    """What the requests refer to.

    Attributes:
        share_group: The group for the APIs of share groups, which would reject the id of a consumer group.
        max_request_bytes: The cluster's `socket.request.max.bytes`.
        producer: The current id and epoch of `transactional_id`.
    """

    topic: str
    topic_id: bytes
    partitions: int
    group: str
    share_group: str
    max_request_bytes: int
    transactional_id: str
    producer: ProducerIdAndEpoch


class Encoded(NamedTuple):
    """A request, and the largest fraction of a limit that it uses. It is legal if that is at most 1."""

    frame: bytes
    fill: float


@dataclass
class Builder:
    """Chooses the values of one request.

    Attributes:
        lengths: The length of each list that does not have one item.
        bytes_length: The length of every field of bytes.
        omits_lists: Whether lists are null where that is allowed, which usually asks for everything, or else empty.
            An optional transactional id is then null too.
        lists: The limit of each list that the builder has seen.
        elements: The number of items that it has built.
    """

    api_name: str
    target: Target
    lengths: dict[Path, int] = field(default_factory=dict)
    bytes_length: int = 0
    omits_lists: bool = False
    lists: dict[Path, int] = field(default_factory=dict)
    elements: int = 0

    def items(self, path: Path, limit: int, nullable: bool, build: Callable[[int], Any]) -> list[Any] | None:
        self.lists[path] = limit
        if self.omits_lists:
            return None if nullable else []
        self.elements += self.lengths.get(path, 1)
        return list(map(build, range(self.lengths.get(path, 1))))

    def text(self, path: Path, number: int) -> str:
        """Returns the real name for the first item of a list, and distinct unknown names for the others."""
        if "host" in path[-1]:
            return "127.0.0.1"
        if path[-1] == "principal":
            return f"User:unknown-{number}"
        if path[-1] == "subject":
            return f"{self.target.topic}-value"
        if number or self.api_name == "DeleteTopics":
            return f"unknown-{number}"
        if "transactional_id" in path[-1]:
            return self.target.transactional_id
        group = self.target.share_group if "Share" in self.api_name else self.target.group
        return group if "group" in path[-1] or "key" in path[-1] else self.target.topic

    def topic_id(self, number: int) -> bytes:
        return number.to_bytes(16) if self.api_name == "DeleteTopics" else self.target.topic_id

    def integer(self, path: Path, number: int) -> int:
        name = path[-1]
        if "timeout" in name or "wait" in name:
            return 10_000
        if "bytes" in name or name in ("credit", "limit", "end", "last", "splits", "response_partition_limit"):
            return 1 << 30
        if name == "max_records":
            return 1 << 30
        if name in ("subscription", "min_records") or (name == "end_offset" and "Share" in self.api_name):
            return number + 1
        if name in ("first_offset", "last_offset") and "Share" in self.api_name:
            return number
        if name == "share_session_epoch":
            return 0 if self.api_name == "ShareFetch" else -1  # These epochs are valid in a repeated request.
        if "producer_id" in name:
            return self.target.producer.producer_id + number
        if "producer_epoch" in name:
            return self.target.producer.producer_epoch
        if name == "resource_type":
            return 2  # A topic.
        if name in ("operation", "permission_type", "resource_pattern_type"):
            return 3  # An ACL that allows reading a literal name.
        if name == "iterations":
            return 4096
        if name in ("partitions", "num_partitions", "replication_factor") and self.api_name == "CreateTopics":
            return 1
        return number % self.target.partitions if "partition" in name or name == "index" else 0

    def boolean(self, path: Path) -> bool:
        return path[-1] == "validate_only" or path[-1].startswith("include")

    def native(self, kind: inspect.Type, path: Path = (), number: int = 0, nullable: bool = False) -> Any:
        """Returns a value for a type of msgspec."""
        match kind:
            case inspect.StructType():
                tag = [] if kind.tag is None else [kind.tag]
                return [*tag, *(self.native(one.type, (*path, one.name), number) for one in kind.fields)]
            case inspect.UnionType():
                return self.native(kind.types[0], path, number, kind.includes_none)
            case inspect.ListType() | inspect.VarTupleType():
                item = kind.item_type
                inner = (*path, "items") if isinstance(item, inspect.ListType) else path  # Each list has its own path.
                return self.items(path, kind.max_length, nullable, lambda at: self.native(item, inner, at))
            case inspect.TupleType():
                return [self.native(one, (*path, "partition"), number) for one in kind.item_types]
            case inspect.DictType():
                key, value = kind.key_type, kind.value_type
                pairs = self.items(
                    path, kind.max_length, False, lambda at: (self.native(key, path, at), self.native(value, path, at))
                )
                return dict(pairs or ())
            case inspect.BytesType() if kind.max_length == 16:
                return self.topic_id(number)
            case inspect.BytesType():
                return bytes(min(max(self.bytes_length, kind.min_length or 0), kind.max_length or self.bytes_length))
            case inspect.StrType():
                return self.text(path, number)
            case inspect.IntType():
                value = min(self.integer(path, number), kind.le or 1 << 62)
                return value if kind.ge is None else max(value, kind.ge)
            case inspect.FloatType():
                return 1e9
            case inspect.EnumType():
                return next(iter(kind.cls))
            case inspect.BoolType():
                return self.boolean(path)
        raise NotImplementedError(f"Add a value for {kind} to the overload suite.")

    def kafka(self, entity: Any, path: Path = (), number: int = 0) -> dict[str, Any]:
        """Returns a message for a dataclass of kio."""
        fields = [one for one in dataclasses.fields(entity) if "tag" not in one.metadata]
        return {one.name: self._kafka_field(one, (*path, one.name), number) for one in fields}

    def _kafka_field(self, declared: dataclasses.Field[Any], path: Path, number: int) -> Any:
        annotation, name = declared.type, declared.metadata.get("kafka_type")
        if nullable := typing.get_origin(annotation) in (types.UnionType, typing.Union):
            annotation = typing.get_args(annotation)[0]
        if typing.get_origin(annotation) is not tuple:
            is_null = self.omits_lists if path[-1] == "transactional_id" else name in (None, "string")
            return None if nullable and is_null else self._kafka_value(annotation, name, path, number)
        item = typing.get_args(annotation)[0]
        return self.items(path, MAX_ELEMENTS, nullable, lambda at: self._kafka_value(item, name, path, at))

    def _kafka_value(self, annotation: Any, name: str | None, path: Path, number: int) -> Any:
        match name:
            case None:
                return self.kafka(annotation, path, number)
            case "string":
                return self.text(path, number)
            case "uuid":
                return self.topic_id(number)
            case "bytes":
                return bytes(self.bytes_length)
            case "records":
                return _SMALL_BATCH
            case "bool":
                return self.boolean(path)
        return self.integer(path, number)


_SMALL_BATCH = build_batch([b"v"], timestamp=-1)


def _largest(build: Callable[[int], Encoded], limit: int) -> bytes:
    """Returns the frame for about the largest argument up to `limit` that gives a legal request."""
    first, step = build(1), min(10, limit - 1)
    growth = step and (build(1 + step).fill - first.fill) / step
    if growth <= 0:
        return first.frame
    size = min(limit, 1 + int((1 - first.fill) / growth))
    while (encoded := build(size)).fill > 1:
        size = int(size / encoded.fill * 0.99)
    return encoded.frame


def _variants(name: str, target: Target, to_frame: Callable[[Builder], Encoded]) -> list[bytes]:
    """Returns the distinct frames of an API."""

    def candidates() -> Iterator[bytes]:
        yield to_frame(simple := Builder(name, target)).frame
        yield to_frame(Builder(name, target, omits_lists=True)).frame
        yield _largest(lambda size: to_frame(Builder(name, target, bytes_length=size)), target.max_request_bytes)
        for path, limit in simple.lists.items():
            outer = [one for one in simple.lists if one != path and path[: len(one)] == one]
            for lengths in ({}, *({one: ENCLOSING_LENGTH} for one in outer)):
                yield _largest(lambda n, at=path, rest=lengths: to_frame(Builder(name, target, rest | {at: n})), limit)

    return list(dict.fromkeys(candidates()))


def native_frames(api: Api[Any, Any], target: Target) -> list[bytes]:
    """Returns the largest requests of a native API."""
    if api is replica.PRODUCE:  # Its batches must match the buffers of the frame.
        large = target.max_request_bytes // (RECORD_BYTES + 1000)
        return [_native_produce(target, MAX_SHORT_LIST, 1), _native_produce(target, large, RECORD_BYTES)]

    def to_frame(builder: Builder) -> Encoded:
        message = encode(builder.native(inspect.type_info(api.request)))
        api.decode_request(message)  # This fails if the builder has exceeded the limit of a field.
        return Encoded(native_frame(api, message), len(message) / min(api.max_bytes, target.max_request_bytes))

    return _variants(api.name, target, to_frame)


def native_frame(api: Api[Any, Any], message: bytes, buffers: Any = ()) -> bytes:
    """Returns the frame for an encoded request."""
    header = framing.REQUEST_HEADER.pack(api.key, api.max_version, 1, framing.NO_CLIENT_ID)
    return b"".join(framing.build_frame(header, message, buffers))


def _native_produce(target: Target, count: int, size: int) -> bytes:
    message = records([bytes(size)]).serialize()
    batches = [Batch(target.topic_id, message, partition=at % target.partitions).header() for at in range(count)]
    return native_frame(replica.PRODUCE, encode(replica.ProduceRequest(1, 10_000, batches)), [message] * count)


def kafka_frames(api: KafkaApi, target: Target) -> list[bytes]:
    """Returns the largest requests of a Kafka API, in its lowest and its highest version."""
    frames = [frame for version in {api.min_version, api.max_version} for frame in _kafka_frames(api, version, target)]
    if api is apis.PRODUCE:
        batch = build_batch([bytes(RECORD_BYTES)] * (target.max_request_bytes // (RECORD_BYTES + 1000)), timestamp=-1)
        frames.append(request_frame(api, api.min_version, produce_request(target.topic, batch)))
    return frames


def _kafka_frames(api: KafkaApi, version: int, target: Target) -> list[bytes]:
    entity = importlib.import_module("kio.index").load_request_schema(api.key, version)

    def to_frame(builder: Builder) -> Encoded:
        frame = request_frame(api, version, builder.kafka(entity) | {"acks": 1})
        return Encoded(frame, max(len(frame) / MAX_REQUEST_BYTES, builder.elements / MAX_ELEMENTS))

    return _variants(api.name, target, to_frame)
