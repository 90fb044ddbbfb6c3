"""The names of the directories in which a broker keeps its logs."""

from __future__ import annotations

import os
import re

from rayqueue.common.format.log.segment import DATA_SUFFIX
from rayqueue.common.format.log.segment_file import segment_offsets
from rayqueue.common.util.files import FileSystem, storage_errors
from rayqueue.server.replication.controller_channel import PartitionKey
from rayqueue.server.storage.log import marker_path

# A file name has at most 255 bytes, and a topic name can have 249.
MAX_TOPIC_NAME_IN_PATH = 150
# The name of a log's directory, of its marker or of one of its quarantines.
LOG_NAME = re.compile(
    r"(?P<log>.+-(?P<topic_id>[0-9a-f]{32})-(?P<partition>\d+))(\.deleted|\.unwritten|(\.[a-z0-9.-]+)?\.quarantine)?"
)


def partition_directory(broker_directory: str, topic: str, topic_id: bytes, partition: int) -> str:
    """Returns the directory of a replica. The topic id separates a recreated topic from the deleted one."""
    name = f"{topic[:MAX_TOPIC_NAME_IN_PATH]}-{topic_id.hex()}-{partition}"
    return os.path.join(broker_directory, "partitions", name)


def stored_logs(files: FileSystem, broker_directory: str) -> tuple[list[PartitionKey], list[PartitionKey]]:
    """Returns the partitions whose logs have a marker, and those that have segments but no marker.

    Recovery notices if any other file of a log with a marker is missing.

    Raises:
        StorageError: The logs cannot be listed.
    """
    parent = os.path.join(broker_directory, "partitions")
    with storage_errors(f"Failed to list the logs in {broker_directory}"):
        markers = list_markers(files, broker_directory)
        unmarked = []
        for name in sorted(set(files.list_directory(parent) or []).difference(markers)):
            match = LOG_NAME.fullmatch(name)
            if match is None or match["log"] != name:  # A quarantine or a deleted log has a suffix.
                continue
            if segment_offsets(files.list_directory(os.path.join(parent, name)) or [], DATA_SUFFIX):
                unmarked.append(partition_key(match))
    return [partition_key(match) for match in map(LOG_NAME.fullmatch, sorted(markers)) if match], unmarked


def list_markers(files: FileSystem, broker_directory: str) -> list[str]:
    """Returns the name of each log that has a marker."""
    any_marker = marker_path(os.path.join(broker_directory, "partitions", "log"))
    return files.list_directory(os.path.dirname(any_marker)) or []


def partition_key(name: re.Match[str]) -> PartitionKey:
    """Returns the topic id and the partition number in a match of `LOG_NAME`."""
    return bytes.fromhex(name["topic_id"]), int(name["partition"])
