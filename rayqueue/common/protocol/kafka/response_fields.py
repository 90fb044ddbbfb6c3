"""Finds misspelled fields in the responses to Kafka clients.

The codec ignores a key that its version lacks, so that one handler can serve all versions. It would also ignore a
misspelled key, and write the default of the intended field. With `RAYQUEUE_VALIDATE`, the server therefore checks that
each key of a handler's response exists at its place in at least one supported version.
"""

from __future__ import annotations

import dataclasses
import importlib
import typing
from functools import cache
from typing import Any

from rayqueue.common.protocol.kafka.apis import KafkaApi
from rayqueue.common.protocol.kafka.codec import Message

# The fields of a structure, each with the fields of the structures that it contains.
FieldTree = dict[str, "FieldTree"]

_COMMITTED = ("committed_offset", "committed_leader_epoch", "committed_metadata")
# The keys that handlers set on purpose although no version has them, by the path of their structure.
SURPLUS_FIELDS: dict[str, tuple[str, ...]] = {
    # These handlers return a structure of the request.
    "DescribeConfigs.results": ("configuration_keys",),
    "LeaveGroup.members": ("reason",),
    "OffsetCommit.topics.partitions": _COMMITTED,
    "TxnOffsetCommit.topics.partitions": _COMMITTED,
    "WriteTxnMarkers.markers": ("producer_epoch", "coordinator_epoch", "transaction_result", "transaction_version"),
    "WriteTxnMarkers.markers.topics": ("partition_indexes",),
    # One function builds these structures for several APIs, or for several places in a response.
    "AddOffsetsToTxn": ("producer_id", "producer_epoch"),
    "CreateTopics.topics.configs": ("config_type", "documentation", "synonyms"),
    "DescribeAcls.resources": ("principal", "host", "operation", "permission_type"),
    "DescribeAcls.resources.acls": ("resource_type", "resource_name", "pattern_type"),
    "DescribeCluster.brokers": ("node_id",),
    "FindCoordinator": ("key", "rack"),
    "FindCoordinator.coordinators": ("rack",),
    "ListOffsets.topics.partitions": ("low_watermark",),
    "OffsetFetch": ("group_id",),
    "OffsetForLeaderEpoch.topics.partitions": ("low_watermark",),
    "ShareGroupHeartbeat.assignment.topic_partitions": ("topic_name",),
}


@cache
def load_response_fields(api: KafkaApi) -> FieldTree:
    """Returns the fields of all supported versions. This imports modules, so it must not run on a loop."""
    index = importlib.import_module("kio.index")
    fields: FieldTree = {}
    for version in range(api.min_version, api.max_version + 1):
        _add_fields(fields, index.load_response_schema(api.key, version))
    return fields


def _add_fields(fields: FieldTree, annotation: Any) -> None:
    """Adds the fields of a structure, which may be nullable or the element of an array."""
    if dataclasses.is_dataclass(annotation):
        for field in dataclasses.fields(annotation):
            _add_fields(fields.setdefault(field.name, {}), field.type)
    for argument in typing.get_args(annotation):
        _add_fields(fields, argument)


def check_fields(message: Message, fields: FieldTree, path: str) -> None:
    """Raises `AssertionError` if a message has a key that is not in `fields`. `path` names the message."""
    for name, value in message.items():
        if name not in fields:
            # Handlers report every error with a message, although many responses contain only its code.
            if name in SURPLUS_FIELDS.get(path, ()) or (name == "error_message" and "error_code" in fields):
                continue
            raise AssertionError(f"No supported version has the field {path}.{name}. Use one of {sorted(fields)}.")
        if fields[name] and value is not None:
            for structure in [value] if isinstance(value, dict) else value:
                check_fields(structure, fields[name], f"{path}.{name}")
