"""The API that summarizes the rescued records of a lenient topic, and proposes the fields that they need."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Generator, Iterator
from contextlib import aclosing, closing, suppress
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa
from aiohttp import web

from rayqueue.client.admin.schema_changes import SchemaEdit, plan_changes
from rayqueue.client.conversion.schema_inference import propose_fields
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.common.metadata.responses import describe_topic
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.security.acls import Operation
from rayqueue.console.context import CONTEXT
from rayqueue.console.http import json_response
from rayqueue.console.reader import RecordSelection, TopicReader
from rayqueue.console.reader_threads import READERS
from rayqueue.console.records import PREVIEW_BYTES, StorageLayout, describe_bytes, small_slices
from rayqueue.console.visitor import VISITOR, on_topic, requires
from rayqueue.errors import IncompatibleSchema, SchemaMismatch
from rayqueue.pipelines.datasets.topic_range import Slice, TopicRange

# A scan reads the newest records of the partitions in turns, until it reaches one of these limits.
MAX_SCANNED_RECORDS = 1_000_000
MAX_SCAN_S = 5.0
STEP_RECORDS = 10_000
MAX_REASONS = 100
EXAMPLES = 3
# Fields are proposed from this much of the rescued values.
MAX_SAMPLES = 10_000
MAX_SAMPLE_BYTES = 4 << 20
MAX_PROPOSED_FIELDS = 50

routes = web.RouteTableDef()


@routes.get("/api/topics/{topic}/rescued")
@requires(on_topic(Operation.READ))
async def describe_rescued(request: web.Request) -> web.Response:
    """Returns the reasons of the newest rescued records with counts and examples, and the fields that they need."""
    context = request.app[CONTEXT]
    name = request.match_info["topic"]
    await context.wait_for_topic(name)
    topic = describe_topic(context.state, context.state.topics[name])
    if not topic.typed:
        raise SchemaMismatch(f"Topic {name!r} is untyped, so it has no rescued records.")

    def scan(reader: TopicReader) -> Generator[web.Response]:
        layout, offsets, *_ = reader.select(name, RecordSelection(value_format="bytes"))
        summary = RescuedSummary()
        for batch in _scan(reader, layout, offsets):
            summary.add(batch)
        yield json_response({**summary.describe(), "total": offsets.offsets, "fields": summary.propose(topic, layout)})

    async with aclosing(request.app[READERS].run(VISITOR.get(), scan)) as responses:
        return await anext(responses)


def _scan(reader: TopicReader, layout: StorageLayout, offsets: TopicRange) -> Iterator[pa.RecordBatch]:
    """Yields the partition, the offset, the rescued value and the reason of the newest records."""
    names = layout.metadata_columns
    columns = [names.partition, names.offset, names.rescued_value, names.rescued_error]
    remaining = deque(offsets)
    budget = MAX_SCANNED_RECORDS
    deadline_s = time.monotonic() + MAX_SCAN_S
    while remaining and budget:
        partition, start, end = remaining.popleft()
        first = max(start, end - min(budget, STEP_RECORDS))
        with closing(reader.batches(offsets.part([Slice(partition, first, end)]), columns)) as batches:
            for batch in batches:
                yield batch
                if time.monotonic() > deadline_s:
                    return
        budget -= end - first
        if start < first:
            remaining.append(Slice(partition, start, first))


@dataclass
class _Reason:
    reason: str
    count: int = 0
    examples: list[dict[str, Any]] = field(default_factory=list)


class RescuedSummary:
    """Counts rescued records by their reason, and keeps a bounded number of their values."""

    def __init__(self) -> None:
        self._scanned = self._rescued = self._sample_bytes = 0
        self._reasons: dict[str, _Reason] = {}
        self._samples: list[bytes] = []

    def add(self, batch: pa.RecordBatch) -> None:
        """Adds records with the columns of `_scan`, the last one first."""
        self._scanned += batch.num_rows
        rescued = batch.filter(batch.column(3).is_valid())
        self._rescued += rescued.num_rows
        for part in reversed(list(small_slices(rescued))):
            for record in reversed(list(zip(*(column.to_pylist() for column in part.columns), strict=True))):
                self._add_record(*record)

    def _add_record(self, partition: int, offset: int, value: bytes | None, error: str) -> None:
        error = error[:PREVIEW_BYTES]
        if error not in self._reasons and len(self._reasons) < MAX_REASONS:
            self._reasons[error] = _Reason(error)
        if (reason := self._reasons.get(error)) is not None:
            reason.count += 1
            if len(reason.examples) < EXAMPLES:
                reason.examples.append({"partition": partition, "offset": offset, "value": describe_bytes(value)})
        if value and len(self._samples) < MAX_SAMPLES and self._sample_bytes + len(value) <= MAX_SAMPLE_BYTES:
            self._samples.append(value)
            self._sample_bytes += len(value)

    def describe(self) -> dict[str, Any]:
        """Returns the counts. `unlisted` is the number of records whose reasons exceed `MAX_REASONS`."""
        reasons = sorted(self._reasons.values(), key=lambda reason: -reason.count)
        return {
            "scanned": self._scanned,
            "rescued": self._rescued,
            "sampled": len(self._samples),
            "reasons": reasons,
            "unlisted": self._rescued - sum(reason.count for reason in reasons),
        }

    def propose(self, topic: TopicInfo, layout: StorageLayout) -> list[dict[str, Any]]:
        """Returns the most frequent fields that the schema lacks and that can be added to it."""
        fields = []
        for proposed in propose_fields(layout.schema.root, self._samples)[:MAX_PROPOSED_FIELDS]:
            with suppress(IncompatibleSchema, SchemaMismatch):  # The schema cannot have such a field.
                text = str(ColumnType(pa.field("", proposed.type)))
                plan_changes(topic, SchemaEdit.of({proposed.path: text}, None, None, None, None, None))
                fields.append(
                    {"path": proposed.path, "type": text, "records": proposed.samples, "notes": proposed.notes}
                )
        return fields
