"""Writes the records that a share group has given up to its dead-letter topic (KIP-1191).

`protocol.dead_letters` defines their format, and `server.share.sources` decides which topics can be their source.
"""

from __future__ import annotations

import logging
from functools import partial

from rayqueue.common.config.group import SOURCES_SETTING
from rayqueue.common.format.batch_header import NO_PRODUCER, entry_at
from rayqueue.common.format.codec import write_message
from rayqueue.common.format.log.runs import read_all
from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.protocol import replica as rpc
from rayqueue.common.protocol.dead_letters import Failure, RecordContent, build_dead_letter, original_headers
from rayqueue.common.protocol.kafka.json_records import JsonCodec
from rayqueue.common.protocol.share import StateBatch
from rayqueue.errors import InvalidGroup, NotLeaderOrFollower, RecordTooLarge, check_code
from rayqueue.server.cluster.peers import PeerConnections
from rayqueue.server.cluster.process import ServerProcess
from rayqueue.server.controller.queues import check_dead_letter_topic
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.partition import FetchIsolation, Partition
from rayqueue.server.share.reader import ShareReader
from rayqueue.server.share.share_partition import last_error
from rayqueue.server.share.sources import check_dead_letter_user, is_source

log = logging.getLogger(__name__)

TIMEOUT_S = 10.0
# Building the dead letters holds the GIL, so one write has a limited number of them.
MAX_RECORDS_PER_WRITE = 200
MAX_BYTES_PER_WRITE = 1 << 20


class DeadLetterWriter:
    """Copies records from the partitions of this process to the leaders of dead-letter topics."""

    def __init__(
        self, process: ServerProcess, context: ReplicaContext, peers: PeerConnections, reader: ShareReader
    ) -> None:
        self._metadata = process.metadata
        self._context = context
        self._peers = peers
        self._reader = reader

    async def write(self, group_id: str, partition: Partition, batch: StateBatch) -> int:
        """Commits the dead letters for the first records of a batch, and returns the offset after those records.

        A record that the dead-letter topic cannot hold is written without its content. It remains in its own topic.
        Nothing is written if the group has no dead-letter topic.

        Raises:
            RayQueueError: The write failed. It may still be committed, so a retry can repeat the dead letters.
        """
        end = min(batch.end_offset, batch.first_offset + MAX_RECORDS_PER_WRITE)
        while True:
            try:
                return await self._write(group_id, partition, batch, end, omission="")
            except RecordTooLarge as error:
                if end > batch.first_offset + 1:
                    end = batch.first_offset + (end - batch.first_offset) // 2
                elif partition.config.queue_enable:
                    raise  # A queue deletes its finished records, so the dead letter would be the only copy.
                else:
                    return await self._write(group_id, partition, batch, end, omission=str(error))

    async def _write(self, group_id: str, partition: Partition, batch: StateBatch, end: int, omission: str) -> int:
        config = self._metadata.state.group_config(group_id)
        context = self._context
        target = config.errors_deadletterqueue_topic_name
        if not target:
            return batch.first_offset  # The caller decides what becomes of the records.
        if not is_source(self._metadata.state, group_id, partition.topic.name):
            if not self._metadata.state.is_queue(group_id):
                raise InvalidGroup(f"The group's {SOURCES_SETTING} no longer contains {partition.topic.name!r}.")
            log.warning("Skipping failed records of %s, because group %r now belongs to a queue", partition, group_id)
            return batch.end_offset
        check_dead_letter_user(self._metadata.state, group_id, partition.topic.name, target)
        if not config.errors_deadletterqueue_copy_record_enable:
            omission = "errors.deadletterqueue.copy.record.enable is false."
        isolation = FetchIsolation.HIGH_WATERMARK  # The group has received these records, whatever its own isolation.
        piece = await self._reader.read(partition, batch.first_offset, end, MAX_BYTES_PER_WRITE, isolation)
        if piece.batches is None:
            return min(piece.end_offset, batch.end_offset)
        wall_ms = context.wall_ms()
        keeps_source = target == partition.topic.name
        build = partial(_build, piece.batches, partition, group_id, batch, omission, keeps_source, wall_ms)
        count, message, crc = await context.loop.run_in_executor(context.conversion_pool, build)
        await self._produce(target, partition.index, count, wall_ms, message, crc)
        return batch.first_offset + count

    async def _produce(self, name: str, source_index: int, count: int, wall_ms: int, message: bytes, crc: int) -> None:
        state = self._metadata.state
        check_dead_letter_topic(state, name)
        topic = state.topics[name]
        target = topic.partitions[source_index % len(topic.partitions)]
        leader = state.leader_actor(target)
        if leader is None:
            raise NotLeaderOrFollower(f"Partition {name}-{target.partition} has no leader. Run `rayqueue status`.")
        batch = rpc.ProduceBatch(
            topic.topic_id, target.partition, target.leader_epoch, NO_PRODUCER, -1, -1, count, wall_ms, wall_ms, 0, crc
        )
        request = rpc.ProduceRequest(-1, int(TIMEOUT_S * 1000), [batch])
        (result,) = (await self._peers.call(leader, rpc.PRODUCE, request, TIMEOUT_S, [message])).results
        check_code(result.error, result.message)


def _build(
    stored: LogSlice,
    partition: Partition,
    group_id: str,
    batch: StateBatch,
    omission: str,
    keeps_source: bool,
    wall_ms: int,
) -> tuple[int, bytes, int]:
    """Returns the number of dead letters for the first stored records, their message and its CRC.

    Args:
        stored: Records without gaps between their offsets.
        partition: Their partition.
        group_id: The group that has given them up.
        batch: Their state.
        omission: The reason why the dead letters lack the content of the records, or "".
        keeps_source: Whether the records are dead letters that move to the end of their topic with their headers.
        wall_ms: The timestamp of the dead letters.
    """
    contents: list[RecordContent | str] = []
    if omission:
        contents += [omission] * (stored.next_offset - stored.base_offset)
    else:
        contents += _read_records(stored, partition.topic.schemas)
    letters: list[RecordContent] = []
    topic = partition.topic.name
    report = last_error(batch)
    for offset, content in enumerate(contents, stored.base_offset):
        if keeps_source and not isinstance(content, str) and content.headers != original_headers(content.headers):
            letters.append(content)
        else:
            failure = Failure(group_id, topic, partition.index, offset, batch.delivery_count, report)
            letters.append(build_dead_letter(failure, content))
    keys = [letter.key for letter in letters]
    values = [letter.value for letter in letters]
    headers = [letter.headers for letter in letters]
    message, crc = write_message(keys, values, headers, [wall_ms] * len(letters))
    return len(letters), message, crc


def _read_records(stored: LogSlice, schemas: SchemaHistory) -> list[RecordContent]:
    """Returns at least one of the stored records, from the first one on.

    Raises:
        RecordTooLarge: The first record is too large to convert to JSON.
    """
    schema = schemas.version(entry_at(stored.entries, 0).schema_version)
    rows, _ = read_all(stored.data, stored.entries, schema)
    if schema.typed:
        rows = schemas.current.conversion(JsonCodec).to_records(rows, schema, MAX_BYTES_PER_WRITE)
    columns = (rows.column(name).to_pylist() for name in ("key", "value", "headers"))
    return [RecordContent(key, value, headers or []) for key, value, headers in zip(*columns, strict=True)]
