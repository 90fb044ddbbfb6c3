"""Appends a stored record to its own topic or to another one.

The record goes from the log to the producer as Arrow data. It never passes through the browser or through its displayed
form, so binary values, large numbers and repeated headers remain as they are.

A copy of a dead letter in its own topic or in its source would be delivered in addition to the letter, so it is
rejected. The routes that resend dead letters also mark them as resent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from contextlib import aclosing

import msgspec
import pyarrow as pa
from aiohttp import web

from rayqueue.client.conversion.decoding import with_declared_types
from rayqueue.client.conversion.record_layout import HEADERS, RESCUED_ERROR, RESCUED_VALUE, TOMBSTONE
from rayqueue.common.config.names import dead_letter_queue_name
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA, TIMESTAMP_TYPE
from rayqueue.common.metadata.responses import describe_topic
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.kafka.json_records import InvalidJsonRecord, JsonCodec
from rayqueue.common.protocol.replica import LATEST_TIMESTAMP
from rayqueue.common.protocol.share import DEAD_LETTER_GROUP, DEAD_LETTER_TOPIC
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Action
from rayqueue.common.util.clock import wall_ms
from rayqueue.console.context import CONTEXT
from rayqueue.console.http import json_response, read_body
from rayqueue.console.messages import create_producer
from rayqueue.console.reader import NonNegative, TopicReader
from rayqueue.console.reader_threads import READERS
from rayqueue.console.records import StorageLayout
from rayqueue.console.sampler import SAMPLER
from rayqueue.console.views.dead_letters import resend_actions
from rayqueue.console.visitor import VISITOR, on_topic, requires
from rayqueue.errors import ConfigError, OffsetOutOfRange, SchemaMismatch
from rayqueue.pipelines.datasets.topic_range import TopicRange

routes = web.RouteTableDef()


class _Target(msgspec.Struct, forbid_unknown_fields=True):
    """The destination. By default, a record keeps its partition in its own topic, and otherwise follows its key."""

    topic: str
    partition: NonNegative | None = None


class _DeadLetter(msgspec.Struct):
    """The origin of a record that is a dead letter.

    Attributes:
        group: The group that has given up the record.
        kind: "queue", "share" or "stage".
        source: The topic from which the record came, or None.
        is_sink: Whether the group is a stage without a target.
        may_resend: Whether the visitor can resend the letter. A source of files reads its files again instead.
    """

    group: str
    kind: str
    source: str | None
    is_sink: bool
    may_resend: bool


_RECORD_PATH = r"/api/topics/{topic}/messages/{partition:[0-9]{1,9}}/{offset:[0-9]{1,18}}"


@routes.get(f"{_RECORD_PATH}/dead-letter")
@requires(on_topic(Operation.READ))
async def describe_dead_letter(request: web.Request) -> web.Response:
    """Returns the origin of a record if it is a dead letter, and otherwise null."""
    record, layout = await _requested_record(request)
    return json_response(await _as_dead_letter(request, record, layout))


async def _as_dead_letter(request: web.Request, record: pa.Table, layout: StorageLayout) -> _DeadLetter | None:
    """Any producer can set the headers, so they count only if the group that they name has its dead letters here."""
    topic = request.match_info["topic"]
    state = request.app[CONTEXT].state
    visitor = VISITOR.get()
    headers = dict(record.column(HEADERS if layout.typed else "headers")[0].as_py() or ())
    named_group, source = (
        (headers.get(name) or b"").decode(errors="replace") for name in (DEAD_LETTER_GROUP, DEAD_LETTER_TOPIC)
    )
    # A queue also owns the items that clients have put among its dead letters.
    queue = topic.removeprefix(dead_letter_queue_name(""))
    group = named_group or (queue if state.dead_letter_queue(queue) == topic else "")
    if not group:
        return None
    if state.group_config(group).errors_deadletterqueue_topic_name == topic:
        may_resend = all(visitor.may(*action) for action in resend_actions(state, group))
        if state.is_queue(group):
            return _DeadLetter(group, "queue", group, False, may_resend)
        return _DeadLetter(group, "share", source or None, False, may_resend)
    for stage in (await request.app[SAMPLER].sample(max_age_s=0)).stages:
        if stage.group_id == group and stage.dead_letter_topic == topic:
            may_resend = stage.kind != "files" and visitor.may(Operation.READ, ResourceType.GROUP, group)
            return _DeadLetter(group, "stage", source or None, may_resend and stage.is_sink, may_resend)
    return None


async def _target_needs(request: web.Request) -> list[Action]:
    topic = (await read_body(request, _Target)).topic
    return [Action(operation, ResourceType.TOPIC, topic) for operation in (Operation.WRITE, Operation.DESCRIBE)]


@routes.post(f"{_RECORD_PATH}/resend")
@requires(on_topic(Operation.READ), _target_needs)
async def resend(request: web.Request) -> web.Response:
    """Appends a record with a new timestamp, and returns its new position."""
    context = request.app[CONTEXT]
    topic = request.match_info["topic"]
    target = await read_body(request, _Target)
    partition = int(request.match_info["partition"])
    record, layout = await _requested_record(request)
    letter = await _as_dead_letter(request, record, layout)
    if letter is not None and target.topic in (topic, letter.source):
        raise ConfigError(
            f"The record is a dead letter of {letter.group!r}, so a copy in {target.topic!r} would be processed in "
            "addition to it. Resend it as a dead letter, or choose another topic."
        )
    await context.wait_for_topic(target.topic)
    target_info = describe_topic(context.state, context.state.topics[target.topic])
    if layout.typed:
        table = await asyncio.to_thread(_convert_row, record, layout, target_info)
    else:
        table = await asyncio.to_thread(_convert_bytes, record, target_info)
    # The original producer may have had another partitioner, and all records with one key belong in one partition.
    chosen = partition if target.partition is None and target.topic == topic else target.partition
    async with create_producer() as producer:
        ((new_partition, new_offset, _),) = await (await producer.produce_batch(target.topic, table, partition=chosen))
    return json_response({"partition": new_partition, "offset": new_offset})


async def _requested_record(request: web.Request) -> tuple[pa.Table, StorageLayout]:
    topic = request.match_info["topic"]
    await request.app[CONTEXT].wait_for_topic(topic)

    def read(reader: TopicReader) -> Generator[tuple[pa.Table, StorageLayout]]:
        record = _read_record(reader, topic, int(request.match_info["partition"]), int(request.match_info["offset"]))
        yield record, reader.layout_of(record)

    async with aclosing(request.app[READERS].run(VISITOR.get(), read)) as records:
        return await anext(records)


def _read_record(reader: TopicReader, topic: str, partition: int, offset: int) -> pa.Table:
    """Returns a record as it is stored, whichever way the Messages page shows it."""
    (end,) = reader.offsets_at(topic, [partition], LATEST_TIMESTAMP)
    if offset < end and (tables := list(reader.read(TopicRange(topic, {partition: [(offset, offset + 1)]})))):
        return tables[0]
    raise OffsetOutOfRange(f"{topic}-{partition} has no record at offset {offset}. It may have been deleted.")


def _convert_bytes(record: pa.Table, target: TopicInfo) -> pa.Table:
    """Prepares a record of an untyped topic. A typed topic receives it as if a Kafka client had produced it."""
    table = record.select(["key", "value", "headers"])
    if not target.typed:
        return table
    schema = LogSchema(target.schema)
    now = pa.array([wall_ms()], TIMESTAMP_TYPE)
    (batch,) = pa.table([*table.columns, now], schema=DEFAULT_SCHEMA).to_batches()
    try:
        converted = JsonCodec(schema).to_batch(batch, TopicConfig.parse_known(target.configs))
    except InvalidJsonRecord as error:
        raise SchemaMismatch(f"The record does not fit topic {target.name!r}. {error}") from None
    return with_declared_types(pa.Table.from_batches([converted]), schema.declared)


def _convert_row(record: pa.Table, source: StorageLayout, target: TopicInfo) -> pa.Table:
    """Prepares a record of a typed topic. The names of its system columns depend on the target's own columns."""
    schema = LogSchema(target.schema)
    # The producer would take a column such as `offset` or `key` for metadata if the target lacks it.
    if missing := [name for name in source.declared if not (schema.typed and name in schema.declared)]:
        raise SchemaMismatch(
            f"Topic {target.name!r} has no typed column {missing[0]!r}. Choose a topic that has the columns of "
            f"{source.topic!r}."
        )
    table = with_declared_types(record.select(source.value_columns), source.declared)
    names = schema.names
    system_columns = {
        names.key: source.schema.record_keys(record.to_batches()[0]),
        names.headers: record.column(HEADERS),
        names.tombstone: record.column(TOMBSTONE),
        names.rescued_value: record.column(RESCUED_VALUE),
        names.rescued_error: record.column(RESCUED_ERROR),
    }
    for name, column in system_columns.items():
        if column[0].as_py() not in (None, False):
            table = table.append_column(name, column)
    return table
