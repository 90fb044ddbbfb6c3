"""Turns the dead letters that a user has resent into records for the stage's function.

The entry of the stage stores the requested range of each partition of the dead-letter topic. The worker that owns
partition 0 of the source takes a part of a range, and commits its position with the results, in the metadata of that
partition's offset. The group therefore fences it like any other progress. The worker copies the position into the
entry after the commit and before it takes further letters, so one position is enough.

A record is rebuilt from its letter, because retention may have deleted it from the source.
"""

# Decision: The stage does not read the source again. The letter of a stage also has the record's timestamp.
# Reason: A letter can outlive the retention of the source, and one path is better tested than two.
# Cost: A letter that lacks its content cannot be resent. Any writer of the dead-letter topic can pass a record to the
#   function if an operator resends it.

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import closing
from itertools import groupby, islice
from typing import NamedTuple

import numpy as np

from rayqueue.admin.dead_letters import as_records, read_letters
from rayqueue.client.admin import stages
from rayqueue.client.admin.core import AdminCore
from rayqueue.client.admin.queues import DeadLetter, find_retirement
from rayqueue.client.consumer.options import ConsumerOptions
from rayqueue.client.conversion.tables import PartitionRows, TableBuilder
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.log.projection import projection
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.kafka.json_records import JsonCodec
from rayqueue.common.protocol.stages import LetterRange, RetiredLetters, StageEntry, UpdateStageRequest
from rayqueue.consumer import Consumer, InternalConsumer
from rayqueue.errors import InvalidRecord, RecordTooLarge, SchemaMismatch, UndecodableValue
from rayqueue.pipelines.datasets.reader import RangeReader
from rayqueue.pipelines.stages.calls import CallFailed, Cause
from rayqueue.pipelines.stages.inputs.interface import ReadRecords
from rayqueue.pipelines.stages.inputs.topic_columns import TopicColumns, decoding_settings
from rayqueue.pipelines.stages.records import RESENT_LANE, Records
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.types import TIMESTAMP_CREATE_TIME, TopicPartition

log = logging.getLogger("rayqueue.stage")

# The id of a dead-letter topic in hexadecimal digits, a partition and an offset.
ResendPosition = tuple[str, int, int]
RESEND_CHECK_INTERVAL_S = 1.0
_ORIGIN = "the dead-letter topic"


class ResentLetters(NamedTuple):
    """Consecutive letters of one partition of the dead-letter topic.

    Attributes:
        requested: The range that contains them.
        letters: The letters by their offsets.
        end: The offset after them.
    """

    requested: LetterRange
    letters: dict[int, DeadLetter]
    end: int

    def position_at(self, offset: int) -> ResendPosition:
        return self.requested.topic_id.hex(), self.requested.partition, offset


class Resender:
    """Finds the resent letters of a stage.

    Args:
        spec: The stage.
        member: A consumer, whose connections the requests use.
    """

    def __init__(self, spec: StageSpec, member: InternalConsumer) -> None:
        self._spec = spec
        self._member = member
        self._admin = AdminCore(member.core.metadata)
        self._stored_position: ResendPosition | None = None
        self._retired: list[RetiredLetters] = []

    def store(self, committed: ResendPosition | None) -> StageEntry | None:
        """Copies the committed position into the stage's entry, and returns the entry unless it has been deleted."""
        finished = []
        if committed is not None and committed != self._stored_position:
            topic_id, partition, offset = committed
            finished.append(LetterRange(bytes.fromhex(topic_id), partition, offset, offset))
        request = UpdateStageRequest(self._spec.group_id, letters=finished)
        response = self._member.driver.run(stages.update_stage(self._admin, request))
        self._stored_position = committed
        self._retired = response.control.account.retired
        return response.entry

    def take(self, committed: ResendPosition | None) -> ResentLetters | None:
        """Returns the next letters after the committed position, or None if no request is waiting."""
        entry = self.store(committed)
        waiting = [letters for letters in (entry.letters if entry else ()) if letters.start < letters.end]
        if not waiting:
            return None
        requested = waiting[0]
        letters: list[DeadLetter] = []
        # An earlier deployment can have had another dead-letter topic.
        topic = self._member.driver.run(self._admin.topics_by_id([requested.topic_id])).get(requested.topic_id)
        if topic is None:
            log.warning("The stage %r skips resent letters whose topic has been deleted.", self._spec.label)
            end = requested.end
        else:
            letters, end = self._read(topic.name, requested)
        return ResentLetters(requested, {letter.offset: letter for letter in letters}, end)

    def _read(self, topic: str, requested: LetterRange) -> tuple[list[DeadLetter], int]:
        """Returns the first letters of the stage in a range, and the offset after them."""
        spec = self._spec
        limit = spec.batch_size * spec.max_batches_in_flight
        with Consumer(spec.connection, auto_offset_reset="earliest") as consumer:
            start = TopicPartition(topic, requested.partition, requested.start)
            found = read_letters(consumer, start, requested.end, lambda: None)
            # Several groups can share the topic. A letter whose content was omitted cannot become a record again.
            own = (letter for letter in found if letter.group == spec.group_id and letter.omitted is None)
            waiting = (letter for letter in own if not find_retirement(self._retired, requested.topic_id, letter))
            letters = list(islice(waiting, limit))
        return letters, letters[-1].offset + 1 if len(letters) == limit else requested.end


class LetterConverter:
    """Turns resent letters into the records for the function of `map_topic`.

    Args:
        spec: The stage.
        columns: Selects the columns for the function.
        member: The worker's consumer, whose connections the requests use.
    """

    def __init__(self, spec: StageSpec, columns: TopicColumns, member: InternalConsumer) -> None:
        self._spec = spec
        self._columns = columns
        self._member = member

    def convert(self, letters: list[DeadLetter]) -> list[ReadRecords]:
        if not letters:
            return []
        source = self._look_up(self._spec.source)
        options = ConsumerOptions(create_layout=self._columns.create_layout)
        parts: list[ReadRecords] = []
        with closing(RangeReader(decoding_settings(self._spec), options=options)) as reader:
            for _, run in groupby(letters, _partition_of):
                parts += self._convert_or_divide(reader, source, tuple(run))
        return parts

    def _look_up(self, topic: str) -> TopicInfo:
        metadata = self._member.core.metadata
        return self._member.driver.run(metadata.with_default_timeout(metadata.topic(topic, refresh=True)))

    def _convert_or_divide(
        self, reader: RangeReader, source: TopicInfo, letters: tuple[DeadLetter, ...]
    ) -> list[ReadRecords]:
        try:
            return list(self._to_records(reader, source, letters))
        except (InvalidRecord, RecordTooLarge, SchemaMismatch, UndecodableValue) as error:
            if len(letters) == 1:
                record = Records.unreadable(RESENT_LANE, _ORIGIN, letters[0].offset)
                return [ReadRecords(record, CallFailed.of(Cause.RECORD, error))]
        # One of the letters does not fit the source. A bisection finds it, so that the others are processed.
        middle = len(letters) // 2
        first = self._convert_or_divide(reader, source, letters[:middle])
        return first + self._convert_or_divide(reader, source, letters[middle:])

    def _to_records(
        self, reader: RangeReader, source: TopicInfo, letters: tuple[DeadLetter, ...]
    ) -> Iterator[ReadRecords]:
        """Converts letters as if a Kafka client had produced them to the source, and a worker had read them."""
        layout = self._columns.create_layout(source)
        records = as_records(letters, [timestamp_of(letter) for letter in letters])
        if source.typed:
            current = layout.schemas.current
            stored = JsonCodec(current).to_batch(records, TopicConfig.parse_known(source.configs), limits_values=False)
            to_deployed = projection(current, current.attributes_of(stored), layout.schema, layout.stored_columns)
            records = to_deployed.apply(stored)
        offsets = np.array([_offset_of(letter) for letter in letters], np.int64)
        rows = PartitionRows(layout, _partition_of(letters[0]), TIMESTAMP_CREATE_TIME, [records], offsets)
        start = 0
        for decoded in reader.decode(rows):
            table = TableBuilder().build([decoded], self._columns.selected)
            positions = np.array([letter.offset for letter in letters[start : start + table.num_rows]], np.int64)
            yield from self._columns.until_tombstone(self._columns.records(table, RESENT_LANE, _ORIGIN, positions))
            start += table.num_rows


# Any writer of the dead-letter topic can forge the headers, so their numbers may exceed the types of the columns.


def source_of(letter: DeadLetter) -> tuple[int, int]:
    """Returns the partition and the offset of a letter's record."""
    return _partition_of(letter), _offset_of(letter)


def _partition_of(letter: DeadLetter) -> int:
    return (letter.source_partition or 0) % 2**31


def _offset_of(letter: DeadLetter) -> int:
    return (letter.source_offset or 0) % 2**63


def timestamp_of(letter: DeadLetter) -> int:
    """Returns the time of the record. For a letter without that header, it is the time of the letter."""
    return letter.timestamp if letter.source_timestamp is None else letter.source_timestamp % 2**63
