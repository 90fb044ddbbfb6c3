"""Questions that take a round trip, asked in the background so that `poll` keeps to its timeout."""

from __future__ import annotations

import threading
from collections.abc import Callable

from rayqueue.client.cluster_client import ClusterClient
from rayqueue.client.consumer.core.effects import LookUp, Refresh, Repair
from rayqueue.client.consumer.inbox import Inbox, MetadataCame, OffsetsCame, RepairEnded
from rayqueue.errors import BrokerNotAvailable, RayQueueError
from rayqueue.protocol.api import MAX_SHORT_LIST
from rayqueue.protocol.controller import Endpoint
from rayqueue.protocol.replica import (
    LIST_OFFSETS,
    VERIFY_BATCH,
    ListOffsetsRequest,
    ListOffsetsResponse,
    VerifyBatchRequest,
)


def ask_metadata(client: ClusterClient, refresh: Refresh, inbox: Inbox) -> None:
    """Asks for metadata; `MetadataCame` follows."""

    def run() -> None:
        try:
            inbox.put(MetadataCame(refresh.topics, client.refresh(refresh.topics, refresh.min_index)))
        except RayQueueError as error:
            inbox.put(MetadataCame(refresh.topics, error))

    in_background(run, "metadata", lambda error: inbox.put(MetadataCame(refresh.topics, error)))


def ask_offsets(client: ClusterClient, lookup: LookUp, inbox: Inbox, timeout_s: float) -> None:
    """Asks a leader for offsets; `OffsetsCame` follows."""

    def run() -> None:
        try:
            channel = client.channel(lookup.endpoint.host, lookup.endpoint.port)
            response = ListOffsetsResponse([])
            for start in range(0, len(lookup.queries), MAX_SHORT_LIST):
                request = ListOffsetsRequest(lookup.queries[start : start + MAX_SHORT_LIST])
                response.results += channel.call(LIST_OFFSETS, request, timeout_s).results
            inbox.put(OffsetsCame(lookup.number, response))
        except RayQueueError as error:
            inbox.put(OffsetsCame(lookup.number, error))

    in_background(run, "offsets", lambda error: inbox.put(OffsetsCame(lookup.number, error)))


def ask_repair(client: ClusterClient, repair: Repair, inbox: Inbox) -> None:
    """Has a batch repaired; `RepairEnded` follows."""
    cursor = repair.cursor

    def leader(left_s: float) -> Endpoint | None:
        if cursor.repairing != repair.number:
            return None  # it has been moved, or given away
        for topic in client.refresh([cursor.topic], timeout_s=left_s).topics:
            if topic.topic_id == cursor.topic_id and (found := topic.partitions[cursor.partition].leader_endpoint):
                return found
        raise BrokerNotAvailable(f"{cursor.topic}-{cursor.partition} has no leader")

    def once(left_s: float) -> None:
        if replica := repair.follower or leader(left_s):
            channel = client.channel(replica.host, replica.port)
            channel.call(VERIFY_BATCH, VerifyBatchRequest(cursor.topic_id, cursor.partition, repair.offset), left_s)

    def run() -> None:
        try:
            client.retry(once)
            inbox.put(RepairEnded(repair, None))
        except RayQueueError as error:
            inbox.put(RepairEnded(repair, error))

    in_background(run, "repair", lambda error: inbox.put(RepairEnded(repair, error)))


def in_background(run: Callable[[], None], what: str, failed: Callable[[RayQueueError], None]) -> None:
    """Runs it on a thread of its own; `failed` is told where there can be none."""
    try:
        threading.Thread(target=run, name=f"rayqueue-{what}", daemon=True).start()
    except RuntimeError as error:  # too many threads: an answer like another, so that it is asked again
        failed(BrokerNotAvailable(f"no thread to ask for {what} can be started: {error}"))
