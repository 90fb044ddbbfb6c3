"""The snapshots that lead an Iceberg table through any history of uploads, merges and deletions."""

from __future__ import annotations

from random import Random

from msgspec.structs import replace

from rayqueue.common.format.tiered.manifests import DataFile, Manifest, RetiredFile, data_file_name
from rayqueue.server.tiering.iceberg_changes import TableFile, current_files, earlier_files, plan_changes
from tests.support.seeds import seeded_random


class Partition:
    """The manifest of a partition, and the offsets of the records in each file that it has ever had."""

    def __init__(self) -> None:
        self.manifest = Manifest()
        self.uploaded: list[int] = []
        self.offsets: dict[str, list[int]] = {}
        self.stored: dict[str, TableFile] = {}

    def describe(self, partition: int, name: str) -> TableFile | None:
        return self.stored.get(name)

    def upload(self, offsets: list[int], end: int) -> None:
        self.uploaded += offsets
        self._commit([], self.manifest.end_offset, end, offsets)

    def merge(self, first: int, count: int) -> None:
        if old := self.manifest.files[first : first + count]:
            offsets = [offset for file in old for offset in self.offsets[file.name]]
            self._commit(old, old[0].start_offset, old[-1].end_offset, offsets)

    def delete_below(self, start: int) -> None:
        self._commit([file for file in self.manifest.files if file.end_offset <= start], start, start, [])
        for cut in self.manifest.files[:1]:
            if cut.start_offset < start:
                self._commit([cut], start, cut.end_offset, [one for one in self.offsets[cut.name] if one >= start])

    def _commit(self, old, start: int, end: int, offsets: list[int]) -> None:
        manifest, sequence = self.manifest, self.manifest.sequence + 1
        files = [file for file in manifest.files if file not in old]
        if start < end:
            name = data_file_name(start, sequence, 0)
            files.append(DataFile(**UNUSED, name=name, start_offset=start, end_offset=end, records=len(offsets)))
            self.offsets[name], self.stored[name] = offsets, TableFile.of(0, files[-1])
        self.manifest = replace(
            manifest,
            sequence=sequence,
            end_offset=max(end, manifest.end_offset),
            files=tuple(sorted(files, key=lambda file: file.start_offset)),
            retired=(*manifest.retired, *(RetiredFile(name=one.name, retired_ms=0, sequence=sequence) for one in old)),
        )

    def change(self, random: Random) -> None:
        end, choice = self.manifest.end_offset, random.random()
        if choice < 0.6:
            candidates = range(end, end + random.randint(1, 4))  # Some offsets are markers or aborted records.
            self.upload([offset for offset in candidates if random.random() < 0.6], candidates.stop)
        elif choice < 0.85:
            self.merge(random.randrange(3), random.randint(2, 4))
        else:
            self.delete_below(random.randint(max(0, end - 15), end + 2))

    def records(self, files) -> list[int]:
        return sorted(offset for file in files for offset in self.offsets[file.name])


UNUSED = dict.fromkeys(set(DataFile.__struct_fields__) - {"name", "start_offset", "end_offset", "records"}, 0)


def test_each_record_is_appended_once_and_each_snapshot_has_one_meaning():
    for seed in range(100):
        random, partition, shown, number, appended = seeded_random(seed), Partition(), set(), 0, []
        for _ in range(10):
            for _ in range(random.choice([0, 1, 2, 15])):
                partition.change(random)
            manifests = [partition.manifest]
            assert set(earlier_files(manifests, [number], partition.describe)) == shown, seed
            changes = plan_changes(shown, [number], manifests, partition.describe)
            for operation, added, removed in changes:
                assert shown >= set(removed) and shown.isdisjoint(added), seed
                before, shown = partition.records(shown), shown - set(removed) | set(added)
                after = partition.records(shown)
                if operation == "append":
                    assert not removed, seed
                    appended += partition.records(added)
                elif operation == "replace":
                    assert after == before, seed
                else:
                    assert operation == "delete" and after == before[len(before) - len(after) :], seed
            assert changes[-1].operation == "append", seed
            assert (shown, appended) == (set(current_files(manifests)), partition.uploaded), seed
            number = partition.manifest.sequence


def test_records_of_a_lost_file_arrive_in_an_overwrite():
    partition = Partition()
    partition.upload([0], 1)
    shown = current_files([partition.manifest])
    partition.upload([1], 2)
    del partition.stored[partition.manifest.files[-1].name]
    partition.merge(0, 2)
    changes = plan_changes(shown, [1], [partition.manifest], partition.describe)
    assert changes[0] == ("overwrite", current_files([partition.manifest]), shown)
