"""Waits for the uploads before a shutdown, shows their progress, and reports what the store still lacks.

A cluster on Ray and an `InProcessCluster` share this code. `server.tiering.shutdown` describes what the brokers do.
"""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Callable

from rayqueue.errors import RayQueueError, RemoteStorageError
from rayqueue.protocol.tiering import MissingUpload

log = logging.getLogger("rayqueue.cluster")

ROUND_INTERVAL_S = 0.05
PROGRESS_INTERVAL_S = 2.0
# The last round starts at the timeout. It gets this time to mark the topics that are complete.
LAST_ROUND_S = 10.0

# Calls `Broker.upload_remaining`.
Round = Callable[[bool, float], list[MissingUpload]]


def upload_remaining(
    run_round: Round, tiered_topics: Callable[[], list[str]], timeout_s: float, last_round_s: float = LAST_ROUND_S
) -> list[MissingUpload]:
    """Runs rounds until the store has everything, waiting no longer helps, or the timeout has passed.

    Args:
        run_round: Runs one round on any broker.
        tiered_topics: Returns the names of the topics that upload, for the report if a round fails.
        timeout_s: The time after which the last round starts, in seconds.
        last_round_s: The time that a round gets at least. The call can exceed the timeout by twice this time.

    Returns:
        What the store lacks. It has been logged as warnings.
    """
    deadline = time.monotonic() + timeout_s
    next_progress = time.monotonic() + PROGRESS_INTERVAL_S / 2
    progress = ""
    while True:
        remaining_s = deadline - time.monotonic()
        try:
            missing = run_round(remaining_s <= 0, max(remaining_s, last_round_s))
        except RayQueueError as error:
            reason = f"Failed to finish the uploads: {error}"
            missing = [MissingUpload(topic, None, None, reason, not error.retriable) for topic in tiered_topics()]
        waiting = [upload for upload in missing if not upload.is_permanent]
        if not waiting or remaining_s <= 0:
            break
        if time.monotonic() >= next_progress and _describe_progress(waiting) != progress:
            next_progress = time.monotonic() + PROGRESS_INTERVAL_S
            progress = _describe_progress(waiting)
            log.info("%s", progress)
        time.sleep(ROUND_INTERVAL_S)
    _report(missing)
    return missing


def finish_backup(finish: Callable[[float], object], timeout_s: float) -> str:
    """Waits for the last backup. It must follow the uploads of the tiered topics, because it stops all writes.

    Args:
        finish: Calls `Coordinator.finish_backup` on the active coordinator.
        timeout_s: The time after which the cluster stops without the backup, in seconds.

    Returns:
        The reason why the backup is incomplete, or "". It has been logged as a warning.
    """
    deadline = time.monotonic() + timeout_s
    progress = ""
    while True:
        try:
            finish(max(0.0, min(deadline - time.monotonic(), PROGRESS_INTERVAL_S)))
            return ""
        except RayQueueError as error:
            if not error.retriable or time.monotonic() >= deadline:
                log.warning("The backup may lack the last writes, which are still on the disks. %s", error)
                return str(error)
            if str(error) != progress:
                progress = str(error)
                log.info("%s", progress)
        time.sleep(ROUND_INTERVAL_S)


def check_complete(missing: list[MissingUpload]) -> None:
    """Raises `RemoteStorageError` if a cluster has stopped with incomplete uploads."""
    if missing:
        topics = ", ".join(sorted({upload.topic for upload in missing}))
        raise RemoteStorageError(
            f"The cluster has stopped, but the uploads of these topics are incomplete: {topics}. {missing[0].reason} "
            "Keep the disks. Start the cluster, remove the cause, and shut it down again."
        )


def _describe_progress(waiting: list[MissingUpload]) -> str:
    offsets = sum(upload.offsets or 0 for upload in waiting)
    first = waiting[0]
    return f"Uploading the last records. Remaining offsets: {offsets:,}. Topic {first.topic}: {first.reason}"


def _report(missing: list[MissingUpload]) -> None:
    by_cause: defaultdict[tuple[str, str], list[MissingUpload]] = defaultdict(list)
    for upload in missing:
        by_cause[upload.topic, upload.reason].append(upload)
    for (topic, reason), uploads in by_cause.items():
        partitions = [str(upload.partition) for upload in uploads if upload.partition is not None]
        offsets = sum(upload.offsets or 0 for upload in uploads)
        where = f" in partition{'s' * (len(partitions) > 1)} {', '.join(partitions)}" if partitions else ""
        if offsets:
            log.warning("The object store lacks %s offsets of topic %s%s. %s", f"{offsets:,}", topic, where, reason)
        else:
            log.warning("The object store may not have everything of topic %s%s. %s", topic, where, reason)
    if missing:
        log.warning(
            "The data is still on the disks, and the uploads continue when the cluster starts again. Until it has shut "
            "down with complete uploads, a restore of these topics needs force."
        )
