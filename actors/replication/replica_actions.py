"""The actions of a replica actor: what answers which question, and whether it has to run on the actor's loop."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from rayqueue.actors.legacy import Action, typed
from rayqueue.actors.replication.partition_queries import delete_records, describe_log, list_offsets, measure
from rayqueue.actors.replication.partition_table import PartitionTable
from rayqueue.actors.replication.producer_queries import describe_producers, find_written
from rayqueue.actors.replication.read_repair import read_batch
from rayqueue.protocol.api import Empty
from rayqueue.protocol.replica import (
    DeleteRecordsRequest,
    DescribeLogsResponse,
    DescribeProducersRequest,
    FindWrittenRequest,
    ListOffsetsRequest,
    MeasureRequest,
    ReadBatchRequest,
    RepairRequest,
)


def replica_actions(table: PartitionTable, call: Callable[[Callable[[], Any]], Any]) -> dict[str, Action]:
    """The actions.

    Args:
        table: what the actor hosts.
        call: runs a function on the actor's loop and returns what it returns: for what only the loop may touch.
    """
    find = table.find

    def repair(request: RepairRequest) -> Empty:
        find(request.topic_id, request.partition).repair().at(request.offset)
        return Empty()

    return {
        "list_offsets": typed(ListOffsetsRequest, lambda request: list_offsets(find, request)),
        "measure": typed(MeasureRequest, lambda request: measure(find, request)),
        "delete_records": typed(DeleteRecordsRequest, lambda request: delete_records(find, request, call)),
        "describe_logs": typed(Empty, lambda _: call(lambda: DescribeLogsResponse([*map(describe_log, table)]))),
        "describe_producers": typed(
            DescribeProducersRequest, lambda request: call(lambda: describe_producers(find, request))
        ),
        "find_written": typed(FindWrittenRequest, lambda request: find_written(find, request)),
        "repair": typed(RepairRequest, repair),
        "check_log": typed(RepairRequest, lambda one: find(one.topic_id, one.partition).repair().check(one.offset)),
        "read_batch": typed(ReadBatchRequest, lambda one: read_batch(find(one.topic_id, one.partition), one)),
    }
