"""Decides which snapshots lead an Iceberg table from the files that it shows to those of newer manifests.

An incremental reader reads the files that `append` snapshots add, and skips all other snapshots. So every uploaded file
is appended exactly once, and no other file is. That includes a file which has been merged or has expired since the last
commit. The manifest still lists it as retired, because an uploader deletes no file that the table has not passed.

This module does no I/O, and it does not need pyiceberg.
"""

# Decision: A commit first appends every file that was uploaded since the previous commit, even one that the uploader
#   has merged or retired in the meantime. Further snapshots of the same commit then delete and replace files. The last
#   one is an `append`, which can be empty.
# Reason: An incremental reader sees only appended files. Merges could wait until the table has shown their inputs, but
#   retention and `delete_records` would still need this rule. It needs no new stored state, because a retired file
#   already stays until the table has passed it. Spark keeps the position of a stream at the last `append`, so that
#   snapshot must be the one that never expires.
# Cost: The committer reads a retired file completely, because no manifest has the position of its footer. The `delete`
#   snapshot for a cut file also adds a file. Iceberg's own writers call that an `overwrite`, at which Spark's streaming
#   read would stop.

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Literal, NamedTuple

from msgspec.structs import replace

from rayqueue.common.format.tiered.manifests import DataFile, Manifest, parse_data_file_name
from rayqueue.common.metadata.records import Rewind


class TableFile(NamedTuple):
    """A data file of a table. The fields have the same meaning as in `DataFile`."""

    partition: int
    start_offset: int
    end_offset: int
    records: int
    size: int
    name: str

    @classmethod
    def of(cls, partition: int, file: DataFile) -> TableFile:
        """Returns the description of a file that a manifest lists."""
        return cls(partition, file.start_offset, file.end_offset, file.records, file.size, file.name)


class Change(NamedTuple):
    """The content of one snapshot.

    Attributes:
        operation: An `append` adds new records. A `replace` keeps the records and changes their files. A `delete`
            removes records, and adds the rest of a file that it cuts. An `overwrite` repairs the table.
    """

    operation: Literal["append", "replace", "delete", "overwrite"]
    added: Sequence[TableFile] = ()
    removed: Sequence[TableFile] = ()


# Returns a retired file by its partition and its name, or None if the file is lost.
DescribeRetired = Callable[[int, str], TableFile | None]


def current_files(manifests: Sequence[Manifest]) -> list[TableFile]:
    """Returns the files with records that the manifests of all partitions list."""
    files = []
    for partition, manifest in enumerate(manifests):
        files += [TableFile.of(partition, file) for file in manifest.files if file.records]
    return files


def earlier_files(manifests: Sequence[Manifest], numbers: Sequence[int], describe: DescribeRetired) -> list[TableFile]:
    """Returns the files with records that the earlier manifests with the given numbers have listed."""
    files = []
    for partition, (manifest, number) in enumerate(zip(manifests, numbers, strict=True)):
        for current in manifest.files:
            if parse_data_file_name(current.name).sequence <= number:
                files.append(TableFile.of(partition, current))
        for retired in manifest.retired:
            if retired.was_in(number) and (file := describe(partition, retired.name)):
                files.append(file)
    return [file for file in files if file.records]


def rewound_numbers(shown: Sequence[int], rewinds: Sequence[Rewind]) -> list[int]:
    """Returns the numbers of the manifests from which a table continues. They differ if restores have undone some."""
    numbers = list(shown)
    for rewind in rewinds:
        if rewind.is_after(numbers):
            del numbers[len(rewind.cut) :]
            for partition, number in enumerate(numbers):
                if rewind.has_undone(partition, number):
                    numbers[partition] = rewind.published[partition]
    return numbers


def without_undone_files(manifests: Sequence[Manifest], rewinds: Sequence[Rewind]) -> list[Manifest]:
    """Returns the manifests without the retired files that restores have undone, which a table must not append."""
    remaining = []
    for partition, manifest in enumerate(manifests):
        retired = []
        for file in manifest.retired:
            if not any(one.has_undone(partition, parse_data_file_name(file.name).sequence) for one in rewinds):
                retired.append(file)
        remaining.append(replace(manifest, retired=tuple(retired)))
    return remaining


def plan_changes(
    shown: Collection[TableFile], numbers: Sequence[int], manifests: Sequence[Manifest], describe: DescribeRetired
) -> list[Change]:
    """Returns the snapshots after which a table has the files of `manifests`.

    The last one is always an `append`, which can be empty. Spark stores the position of a stream only at such a
    snapshot. The position in an idle topic would otherwise be a replaced snapshot, which expires.

    Args:
        shown: The files of the table.
        numbers: For each partition, the number of the manifest that the table shows, or 0.
        manifests: The newer manifest of each partition.
        describe: Reads the description of a retired file.
    """
    shown_by_partition = _by_partition(shown, len(manifests))
    uploads: list[TableFile] = []
    for partition, manifest in enumerate(manifests):
        end_offset = max((file.end_offset for file in shown_by_partition[partition]), default=0)
        uploads += _find_uploads(partition, manifest, numbers[partition], end_offset, describe)

    available = {*shown, *uploads}
    wanted = set(current_files(manifests))
    removed = _by_partition(available - wanted, len(manifests))
    merged: list[TableFile] = []
    merge_inputs: list[TableFile] = []
    remainders: list[TableFile] = []
    has_unseen_records = False
    for file in sorted(wanted - available):
        sources = [old for old in removed[file.partition] if _overlap(old, file)]
        source_records = sum(old.records for old in sources)
        if source_records == file.records and all(_contains(file, old) for old in sources):
            merged.append(file)
            merge_inputs += sources
        else:
            remainders.append(file)
            has_unseen_records |= source_records < file.records
    deleted = sorted(available - wanted - set(merge_inputs))

    changes = []
    if not wanted.issuperset(uploads):  # The next snapshots remove some of the uploads.
        changes.append(Change("append", uploads))
        uploads = []
    if deleted or remainders:
        changes.append(Change("overwrite" if has_unseen_records else "delete", remainders, deleted))
    if merged:
        changes.append(Change("replace", merged, merge_inputs))
    return [*changes, Change("append", uploads)]


def _find_uploads(
    partition: int, manifest: Manifest, number: int, end_offset: int, describe: DescribeRetired
) -> list[TableFile]:
    """Returns the files with records that were uploaded after the manifest `number`, which ended at `end_offset`."""
    current = {file.name: file for file in manifest.files}
    retired = [file.name for file in manifest.retired if file.sequence > number]
    names = {name: parse_data_file_name(name) for name in [*current, *retired]}
    uploads = []
    # The sort is stable, so a current file precedes a file of a failed attempt that a rebuilt manifest has retired.
    for name in sorted(names, key=lambda name: names[name].sequence):
        # A file that starts below the end of an earlier one is a copy of its records.
        if names[name].start_offset >= end_offset:
            file = TableFile.of(partition, current[name]) if name in current else describe(partition, name)
            if file is not None:
                uploads.append(file)
                end_offset = file.end_offset
    return [file for file in uploads if file.records]


def _by_partition(files: Iterable[TableFile], partitions: int) -> list[list[TableFile]]:
    groups: list[list[TableFile]] = [[] for _ in range(partitions)]
    for file in sorted(files):
        groups[file.partition].append(file)
    return groups


def _overlap(first: TableFile, second: TableFile) -> bool:
    return first.start_offset < second.end_offset and second.start_offset < first.end_offset


def _contains(outer: TableFile, inner: TableFile) -> bool:
    return outer.start_offset <= inner.start_offset and inner.end_offset <= outer.end_offset
