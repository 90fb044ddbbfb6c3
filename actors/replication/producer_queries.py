"""Questions to a replica actor about producers: how far one has come, and where the records of some of them are."""

from __future__ import annotations

import numpy as np

from rayqueue.actors.replication.hosted_partition import HostedPartition
from rayqueue.actors.replication.partition_queries import Find, answered, from_start, led
from rayqueue.errors import NotEnoughReplicas
from rayqueue.protocol.index_entries import Entries
from rayqueue.protocol.replica import (
    DescribeProducersRequest,
    DescribeProducersResponse,
    FindWrittenRequest,
    FindWrittenResponse,
    ProducerAnswer,
    ProducerQuery,
    WrittenAnswer,
    WrittenQuery,
)

# Bounds of one answer; who asks goes on where it ends.
_ENTRIES_MAX = 1 << 20
_INTERVALS_MAX = 10_000

Intervals = list[tuple[int, int]]


def describe_producers(find: Find, request: DescribeProducersRequest) -> DescribeProducersResponse:
    """How far producers have come (KIP-664 asks for all of a partition). Runs on the actor's loop."""

    def ask(query: ProducerQuery) -> ProducerAnswer:
        hosted = led(find, query)
        next_sequence, end = hosted.replica.producers.position(query.producer_id)
        if end > hosted.high_watermark:
            # The next leader may not have these records: a caller that did not send them again would lose them.
            raise NotEnoughReplicas(
                f"producer {query.producer_id} has records in {hosted!r} that are not committed yet"
            )
        return ProducerAnswer(next_sequence, deleted=0 < end <= hosted.log.log_start_offset)

    return DescribeProducersResponse(
        [answered(ask, query, lambda *error: ProducerAnswer(0, *error)) for query in request.queries]
    )


def find_written(find: Find, request: FindWrittenRequest) -> FindWrittenResponse:
    """Where the committed records of a range of producers are, from the index alone."""

    def ask(query: WrittenQuery) -> WrittenAnswer:
        hosted = led(find, query)
        hosted.repair().around(lambda: hosted.check_held(max(query.offset, hosted.first_offset)))
        return from_start(hosted.log, query.offset, lambda start: _search(hosted, query, start))

    return FindWrittenResponse(
        [answered(ask, query, lambda *error: WrittenAnswer([], -1, *error)) for query in request.queries]
    )


def _search(hosted: HostedPartition, query: WrittenQuery, start: int) -> WrittenAnswer:
    end, found, seen = hosted.high_watermark, list[tuple[int, int]](), 0
    for entries in hosted.log.entries_from(start):
        if seen >= _ENTRIES_MAX or len(found) >= _INTERVALS_MAX:
            return WrittenAnswer(found, int(entries["base_offset"][0]))
        entries = entries[entries["last_offset"] < end]
        seen += len(entries)
        for one in _intervals(entries, query, start):
            if found and found[-1][1] == one[0]:
                found[-1] = found[-1][0], one[1]
            else:
                found.append(one)
    return WrittenAnswer(found)


def _intervals(entries: Entries, query: WrittenQuery, start: int) -> Intervals:
    ids = entries["producer_id"]
    # What stands for batches that were compacted away has no records.
    mine = entries[(ids >= query.first) & (ids <= query.last) & (entries["record_count"] > 0)]
    if not len(mine):
        return []
    starts, ends = np.maximum(mine["base_offset"], start), mine["last_offset"] + 1
    apart = np.flatnonzero(starts[1:] != ends[:-1])
    first, last = np.concatenate([[0], apart + 1]), np.concatenate([apart, [len(mine) - 1]])
    return list(zip(starts[first].tolist(), ends[last].tolist(), strict=True))
