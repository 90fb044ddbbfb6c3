"""Finds the files of a partition whose newest manifests are lost. The methods block, and they change nothing.

A data file has its offsets in its footer, and its name has the number of the manifest that was meant to add it. An
older manifest and the files with later numbers are therefore enough to find every record that the store still has.
"""

# Decision: The uploader reports a lost manifest and stops. `rebuild_manifests` writes a new one.
# Reason: A missing object can also mean that the wrong store is mounted, or that a backup is being put back. The
#   operator knows which it is.

from __future__ import annotations

import logging

from msgspec.structs import replace

from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.format.tiered.manifests import DataFile, Manifest, RemoteTopic, RetiredFile, start_offset_of
from rayqueue.common.format.tiered.parquet_files import describe_file
from rayqueue.common.protocol.controller import RemotePointer
from rayqueue.errors import CorruptRemoteObject

log = logging.getLogger(__name__)


class FileRecovery:
    """Builds one manifest for a partition.

    Args:
        topic: The topic's directory.
        partition: The number of the partition.
        schemas: The versions of the topic's schema.
        now_ms: The wall clock, in milliseconds since the epoch.
    """

    def __init__(self, topic: RemoteTopic, partition: int, schemas: SchemaHistory, now_ms: int) -> None:
        self._topic = topic
        self._partition = partition
        self._schemas = schemas
        self._now_ms = now_ms
        self._candidates: list[DataFile] = []

    def continue_newest(self, newest: Manifest) -> Manifest:
        """Returns the newest manifest of a store, with the records that were uploaded after it, for a restore.

        The result ends earlier than `newest` if one of its files is missing, and no other file has those records.

        Raises:
            CorruptRemoteObject: The file of a lost manifest is missing or corrupt too, and later files exist.
        """
        stored = self._topic.stored_files(self._partition)
        self._find_candidates(newest, stored)
        start = newest.start_offset
        if not newest.sequence:
            start = min((file.start_offset for file in self._candidates), default=start)
        manifest = self._with_longest_chain(newest, start, stored, newest.sequence + 1)
        # A file for the next manifest can be left from a failed upload. A file for a later one proves a loss.
        for name, sequence in sorted(stored.items()):
            if sequence > newest.sequence + 1 and start_offset_of(name) >= manifest.end_offset:
                raise CorruptRemoteObject(
                    f"The newest manifests of partition {self._partition} in {self._topic.uri} are missing, and so "
                    f"is a readable file for offset {manifest.end_offset}. Restore them from a backup of the store. To "
                    f"restore only the earlier records, move {name} and the later files out of the store."
                )
        return manifest

    def replace_committed(self, pointer: RemotePointer, sequence: int) -> Manifest:
        """Returns the records of a committed manifest that the store still has, for the manifest `sequence`."""
        older = self._newest_readable(pointer.sequence)
        stored = self._topic.stored_files(self._partition)
        committed = {name: number for name, number in stored.items() if number <= pointer.sequence}
        self._find_candidates(older, committed)
        return self._with_longest_chain(older, pointer.start_offset, committed, sequence)

    def next_start_after(self, offset: int, default: int) -> int:
        """Returns the first offset of the next file after a gap at `offset`."""
        return min((file.start_offset for file in self._candidates if file.start_offset > offset), default=default)

    def _newest_readable(self, last: int) -> Manifest:
        journal = self._topic.manifests(self._partition)
        for sequence in sorted(journal.sequences(), reverse=True):
            if sequence <= last:
                try:
                    return journal.read(sequence)
                except CorruptRemoteObject as error:
                    log.warning("Skipping a manifest: %s", error)
        return Manifest()

    def _find_candidates(self, older: Manifest, stored: dict[str, int]) -> None:
        """Lists the usable files. Of two files that reach equally far, the chain takes the later one in this list."""
        for name in sorted(stored, key=stored.__getitem__):
            if stored[name] > older.sequence:
                key = self._topic.data_key(self._partition, name)
                try:
                    self._candidates.append(describe_file(self._topic.store, key, self._schemas, self._now_ms))
                except CorruptRemoteObject as error:
                    log.warning("Skipping a file that no manifest lists: %s", error)
        self._candidates += [file for file in older.files if file.name in stored]

    def _with_longest_chain(self, older: Manifest, start: int, stored: dict[str, int], sequence: int) -> Manifest:
        """Lists the files that reach furthest from `start` without a gap, and retires the other ones."""
        file_ending_at: dict[int, DataFile] = {}
        for file in sorted(self._candidates, key=lambda candidate: candidate.end_offset):
            if file.start_offset <= start < file.end_offset or file.start_offset in file_ending_at:
                file_ending_at[file.end_offset] = file
        end = offset = max(file_ending_at, default=start)
        files: list[DataFile] = []
        while offset > start:
            files.append(file_ending_at[offset])
            offset = files[-1].start_offset
        # A snapshot of the Iceberg table can still need any file that a lost manifest has listed.
        listed = {file.name for file in files} | {file.name for file in older.retired}
        unused = sorted(stored.keys() - listed)
        retired = [RetiredFile(name=name, retired_ms=self._now_ms, sequence=sequence) for name in unused]
        return replace(
            older, start_offset=start, end_offset=end, files=tuple(reversed(files)), retired=(*older.retired, *retired)
        )
