"""The steps before a source is deployed as a stage: the checks of its arguments, and the creation of its ledger."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any

import msgspec

from rayqueue.admin import AdminClient
from rayqueue.client.arguments import check_text
from rayqueue.common.config.names import check_topic_name
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.ledger import HEADER_PREFIX, LEDGER_SUFFIX, LedgerHeader
from rayqueue.common.util.commands import advised
from rayqueue.consumer import Consumer
from rayqueue.errors import (
    ConfigError,
    GroupNotEmpty,
    InvalidTopic,
    RequestTimeout,
    TopicAlreadyExists,
    UnknownMember,
    UnknownTopicOrPartition,
)
from rayqueue.pipelines.datasets.connection import connect
from rayqueue.pipelines.sources.ledger_state import initial_progress
from rayqueue.pipelines.stages.api import check_arguments
from rayqueue.pipelines.stages.control.cluster_client import StageClient
from rayqueue.pipelines.stages.deployment import check_may_take_name, check_writable
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.producer import Producer
from rayqueue.types import TopicPartition

# A new ledger has this many shards, or one for each worker if that is more. Each worker needs one.
MIN_SHARDS = 8
HEADER_TIMEOUT_S = 30.0
# A new owner reads the whole partition, and compaction skips the active segment.
_LEDGER_CONFIG = {"cleanup.policy": "compact", "segment.bytes": 2 << 20}


def default_name(target: str) -> str:
    """Returns the group of a source that has neither a name nor a group id."""
    return f"{target}.source"


def new_spec(
    open_source: Callable[..., Any],
    target: str,
    name: str | None,
    group_id: str | None,
    dead_letter_topic: str | None,
    fields: Mapping[str, Any],
) -> StageSpec:
    """Returns a spec without `source_options`, or raises `ConfigError`. `fields` includes those of `worker_fields`."""
    check_topic_name(target)
    name = check_text(name or "", "name")
    group_id = check_text(group_id or name or default_name(target), "group_id")
    try:
        check_topic_name(group_id + LEDGER_SUFFIX)
    except InvalidTopic as error:
        raise ConfigError(f"The name of a source is a part of the name of its ledger topic. {error}") from error
    spec = StageSpec(
        None,
        group_id + LEDGER_SUFFIX,
        (target,),
        group_id,
        name,
        dead_letter_topic=dead_letter_topic,
        open_source=open_source,
        **fields,
    )
    check_arguments(spec)
    return spec


def find_target(spec: StageSpec, identity: str, tracks_changes: bool = False) -> TopicInfo | None:
    """Checks that a source can be deployed, without any change. Returns its target, or None if that must be created.

    Args:
        spec: The source.
        identity: See `LedgerHeader`.
        tracks_changes: The option `track_changes`, which must be that of the first deployment.

    Raises:
        ConfigError: The group belongs to another stage, the source has lost its ledger or its target, or the target
            was restored without the ledger.
    """
    with closing(StageClient(spec.connection)) as client:
        previous = client.find(spec.group_id)
        check_may_take_name(spec, previous, client)
    deletion = advised("stage delete", spec.group_id)
    header = _read_header(spec)
    if previous is not None and previous.subscription != spec.source:
        raise _other_input(spec, previous.source, identity)
    if header is not None and header.identity != identity:
        raise _other_input(spec, header.identity, identity)
    if header is not None and header.fixed_options.get("track_changes", False) != tracks_changes:
        raise ConfigError(
            f"The source {spec.label!r} was first deployed with track_changes={not tracks_changes}, and its ledger "
            f"depends on that. Pass the same value, or run {deletion} to let the source read all of its files again."
        )
    if previous is not None and header is None:
        raise ConfigError(
            f"The ledger {spec.source!r} of the source {spec.label!r} has been deleted, so the source cannot continue. "
            f"Run {deletion} to let it read all of its input again."
        )
    target = _find_topic(spec, spec.targets[0])
    if target is not None:
        check_writable(target, "target")
        if target.is_restored and _find_topic(spec, spec.source) is None:
            raise _restored_without_ledger(spec)
    elif previous is not None and previous.records_out > 0 and spec.targets[0] in previous.targets:
        # The ledger counts rows that a new target would never receive.
        raise ConfigError(
            f"The target {spec.targets[0]!r} of the source {spec.label!r} has been deleted. Run {deletion} to let the "
            "source read all of its input again, or create the topic to continue with the new input."
        )
    return target


def prepare_ledger(spec: StageSpec, identity: str, options: Mapping[str, Any], fixed: Sequence[str] = ()) -> StageSpec:
    """Creates the ledger and the first offsets if necessary, and returns the spec with its `source_options`.

    The options whose names are in `fixed` keep the values of the source's first deployment.
    """
    fixed_options = {name: options[name] for name in fixed if name in options}
    header = _read_header(spec) or _create_ledger(spec, identity, fixed_options)
    if header.identity != identity:  # Another process has created it meanwhile.
        raise _other_input(spec, header.identity, identity)
    options = {name: value for name, value in options.items() if name not in fixed}
    spec = replace(spec, source_options={**options, **header.fixed_options, "shards": header.shards})
    with closing(StageClient(spec.connection)) as client:
        is_new = client.find(spec.group_id) is None
    if is_new:  # The metadata of the offsets shows that the stage is a source.
        metadata = initial_progress(spec).encode()
        offsets = [TopicPartition(spec.source, shard, 0, metadata) for shard in range(header.shards)]
        consumer = Consumer(spec.connection, group_id=spec.group_id, enable_auto_commit=False)
        # The workers of a simultaneous deployment may have joined the group, and then write the metadata.
        with consumer, suppress(UnknownMember, GroupNotEmpty):
            consumer.commit(offsets=offsets)
    return spec


def _other_input(spec: StageSpec, stored: str, wanted: str) -> ConfigError:
    return ConfigError(
        f"The stage {spec.label!r} reads {stored!r}, not {wanted!r}. Choose another name, or delete the stage with "
        f"{advised('stage delete', spec.group_id)}."
    )


def _restored_without_ledger(spec: StageSpec) -> ConfigError:
    """Returns the error for a source that may have run in another cluster. A restore returns no compacted topic."""
    shards = max(MIN_SHARDS, spec.max_workers)
    settings = [f"{name}={value}" for name, value in _LEDGER_CONFIG.items()]
    return ConfigError(
        f"The target {spec.targets[0]!r} was restored from an object store, but the source {spec.label!r} has no "
        "ledger in this cluster. It would repeat the rows that it has written before the restore. If the old cluster "
        "had a backup, start on empty disks with its backup.uri, which restores the ledger too. Or pass a new target. "
        "Or make sure that the target has nothing of the current input, and then start a new ledger with "
        f"{advised('topic create', spec.source, partitions=shards, config=settings)}."
    )


def _find_topic(spec: StageSpec, name: str) -> TopicInfo | None:
    with connect(spec.connection) as (metadata, _), suppress(UnknownTopicOrPartition):
        return metadata.topic(name, refresh=True)
    return None


def _create_ledger(spec: StageSpec, identity: str, fixed_options: dict[str, Any]) -> LedgerHeader:
    with AdminClient(spec.connection) as admin, suppress(TopicAlreadyExists):
        admin.create_topic(spec.source, max(MIN_SHARDS, spec.max_workers), config=_LEDGER_CONFIG)
    with connect(spec.connection) as (metadata, _):
        shards = len(metadata.topic(spec.source, refresh=True).partitions)
    with Producer(spec.connection) as producer:
        value = msgspec.json.encode(LedgerHeader(identity, shards, fixed_options))
        producer.produce(spec.source, value, HEADER_PREFIX + uuid.uuid4().hex.encode(), partition=0)
    header = _read_header(spec)
    assert header is not None
    return header


def _read_header(spec: StageSpec) -> LedgerHeader | None:
    """Returns the header of the ledger, or None if the topic does not exist or is empty."""
    ledger = _find_topic(spec, spec.source)
    if ledger is None:
        return None
    other_topic = ConfigError(
        f"The source {spec.label!r} needs the topic {spec.source!r} as its ledger, but that topic has other records or "
        "is not compacted. Choose another name for the source."
    )
    if ledger.typed or ledger.configs.get("cleanup.policy") != "compact":
        raise other_topic
    with Consumer(spec.connection) as consumer:
        start, end = consumer.get_watermark_offsets((spec.source, 0))
        if end == 0:  # A user or an interrupted deployment has created the topic.
            return None
        consumer.assign(TopicPartition(spec.source, 0, start))
        record = consumer.poll(HEADER_TIMEOUT_S)
    if record is None:
        raise RequestTimeout(f"Failed to read the ledger {spec.source!r} in time. Run 'rayqueue status'.")
    if not (record.key or b"").startswith(HEADER_PREFIX):
        raise other_topic
    return msgspec.json.decode(record.value, type=LedgerHeader)
