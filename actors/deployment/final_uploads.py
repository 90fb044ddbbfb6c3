"""Waits for the uploads before a shutdown, shows their progress, and reports what the store still lacks.

A cluster on Ray and an `InProcessCluster` share this code. `server.tiering.shutdown` describes what the brokers do.
"""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field

from rayqueue.common.protocol.tiering import MissingUpload
from rayqueue.errors import RayQueueError, RemoteStorageError

log = logging.getLogger("rayqueue.cluster")


ROUND_INTERVAL_S = 0.05
PROGRESS_INTERVAL_S = 2.0
# The last round starts at the timeout. It gets this time to mark the topics that are complete.
LAST_ROUND_S = 10.0
# The part of the timeout that the tiered topics leave for the last backup.
BACKUP_SHARE = 0.5

# Calls `Broker.upload_remaining`.
Round = Callable[[bool, float], list[MissingUpload]]


@dataclass(frozen=True)
class Outcome:
    """What the stores lack after the last uploads.

    Attributes:
        missing: What the directories of the tiered topics lack. A complete backup has those records.
        problem: A description of what only the disks have, or "".
    """

    missing: list[MissingUpload] = field(default_factory=list)
    problem: str = ""

    def check(self) -> None:
        """Raises `RemoteStorageError` if the stopped cluster needs its disks."""
        if self.problem:
            raise RemoteStorageError(
                f"The cluster has stopped. {self.problem} Keep the disks. Start the cluster, remove the cause, and "
                "shut it down again."
            )


def finish(
    run_round: Round,
    tiered_topics: Callable[[], list[str]],
    finish_backup: Callable[[float], bool] | None,
    timeout_s: float,
    last_round_s: float = LAST_ROUND_S,
) -> Outcome:
    """Uploads the rest of the tiered topics, takes the last backup, and logs what is missing. It stops their writes.

    Args:
        run_round: Runs one round on any broker.
        tiered_topics: Returns the names of the topics that upload, for the report if a round fails.
        finish_backup: Calls `Coordinator.finish_backup` on the active coordinator. It is None without a backup.
        timeout_s: The time for both steps, in seconds.
        last_round_s: The time that a round gets at least. The call can exceed the timeout by twice this time.
    """
    deadline = time.monotonic() + timeout_s
    reserved_s = 0.0 if finish_backup is None else timeout_s * BACKUP_SHARE
    missing = _upload_remaining(run_round, tiered_topics, timeout_s - reserved_s, last_round_s)
    for upload in missing:
        if upload.is_only_table:  # The store has the records, so the disks are not needed.
            log.warning("Topic %s: %s The next start updates the table.", upload.topic, upload.reason)
    missing = [upload for upload in missing if not upload.is_only_table]
    problem = ""
    if missing:
        topics = ", ".join(sorted({upload.topic for upload in missing}))
        problem = f"The uploads of these topics are incomplete: {topics}. {missing[0].reason}"
    try:
        if finish_backup and wait_for_store(finish_backup, max(reserved_s, deadline - time.monotonic()), log.info):
            if missing:
                log.warning("%s The backup has the remaining records, and the next start uploads them.", problem)
            return Outcome(missing)
    except RayQueueError as error:
        problem = f"The backup may lack the last writes, which are still on the disks. {error}"
        log.warning("%s", problem)
    _report(missing)
    return Outcome(missing, problem)


def _upload_remaining(
    run_round: Round, tiered_topics: Callable[[], list[str]], timeout_s: float, last_round_s: float
) -> list[MissingUpload]:
    """Runs rounds until the store has everything, waiting no longer helps, or the timeout has passed."""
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
            return missing
        if time.monotonic() >= next_progress and _describe_progress(waiting) != progress:
            next_progress = time.monotonic() + PROGRESS_INTERVAL_S
            progress = _describe_progress(waiting)
            log.info("%s", progress)
        time.sleep(ROUND_INTERVAL_S)


def wait_for_store[T](wait: Callable[[float], T], timeout_s: float, report: Callable[[str], None]) -> T:
    """Repeats a call with short timeouts, and reports each new cause of the delay. It raises the last error."""
    deadline = time.monotonic() + timeout_s
    progress = ""
    while True:
        try:
            return wait(max(0.0, min(deadline - time.monotonic(), PROGRESS_INTERVAL_S)))
        except RayQueueError as error:
            if not error.retriable or time.monotonic() >= deadline:
                raise
            if str(error) != progress:
                progress = str(error)
                report(progress)
        time.sleep(ROUND_INTERVAL_S)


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
