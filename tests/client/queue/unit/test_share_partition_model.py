"""Compares a `SharePartition`, and its stored state, with a model that has one entry for each offset."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

import pytest

from rayqueue.common.protocol.share import AcknowledgeType, RecordState
from tests.client.queue.unit.harness import LOCK_MS, Coordinator, Leader
from tests.support.seeds import seeded_random

ACCEPT, RELEASE, REJECT, RENEW, RETURN = AcknowledgeType
AVAILABLE, ACQUIRED, ARCHIVING = RecordState
MEMBERS = ("a", "b", "c")
RUNS = 10
STEPS = 200


@dataclass
class Entry:
    """An unfinished record. `until_ms` is the end of its lock or of its retry delay.

    Attributes:
        passed_ms: The time at which a busy member first passed the suspected record, or None.
    """

    state: RecordState = AVAILABLE
    count: int = 0
    member_id: str = ""
    until_ms: int = 0
    abandoned: bool = False
    provisional: bool = False
    passed_ms: int | None = None


class Model:
    """Performs each operation on the leader and on the entries."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.limit, self.backoff_ms = random.choice((1, 2, 5)), random.choice((0, 100))
        self.max_locks = random.choice((6, 100))
        self.leader = Leader(
            0,
            share_delivery_count_limit=self.limit,
            share_retry_backoff_ms=self.backoff_ms,
            share_partition_max_record_locks=self.max_locks,
        )
        self.entries: dict[int, Entry] = {}
        self.next_offset = self.dead_count = 0
        self.isolated_until_ms: dict[str, int] = {}

    @property
    def now_ms(self) -> int:
        return self.leader.now.monotonic_ms

    def held(self, member_id: str) -> list[int]:
        return sorted(offset for offset, entry in self.entries.items() if entry.member_id == member_id)

    def some_range(self, offsets: list[int]) -> range:
        first = self.random.choice(offsets or [self.next_offset])
        return range(first, first + self.random.choice((1, 1, 2, 4)))

    def is_isolated(self, entry: Entry) -> bool:
        return entry.count > 0 and entry.count + 1 >= min(3 if entry.abandoned else self.limit, self.limit)

    def is_suspected(self, entry: Entry) -> bool:
        has_waited = entry.passed_ms is not None and entry.passed_ms + LOCK_MS <= self.now_ms
        return entry.abandoned and self.is_isolated(entry) and not has_waited

    # Operations

    def produce(self) -> None:
        self.leader.high_watermark += self.random.randint(1, 8)

    def choose(self, member_id: str, max_records: int, provisional: bool) -> list[int]:
        """Returns the offsets that a fetch must acquire."""
        entries, now_ms = self.entries, self.now_ms
        available = sorted(o for o, entry in entries.items() if entry.state is AVAILABLE and entry.until_ms <= now_ms)
        new = list(range(self.next_offset, self.leader.high_watermark))
        room = self.max_locks - sum(entry.state is ACQUIRED and not entry.provisional for entry in entries.values())
        if room <= 0:
            return []
        if provisional:
            return [*available, *new][:max_records]
        suspected = [offset for offset in available if self.is_suspected(entries[offset])]
        if suspected and not self.held(member_id):
            passed_ms = entries[suspected[0]].passed_ms
            self.isolated_until_ms[member_id] = (now_ms if passed_ms is None else passed_ms) + LOCK_MS
            return suspected[:1]
        for offset in suspected:
            if entries[offset].passed_ms is None:
                entries[offset].passed_ms = now_ms
        if self.isolated_until_ms.get(member_id, 0) > now_ms:
            return []
        chosen = [offset for offset in (*available, *new) if offset not in suspected][: min(room, max_records)]
        isolated = [offset for offset in chosen if offset in entries and self.is_isolated(entries[offset])]
        if isolated:
            chosen = chosen[: max(1, chosen.index(isolated[0]))]
        return chosen

    def acquire(self) -> None:
        member_id, max_records = self.random.choice(MEMBERS), self.random.randint(1, 6)
        provisional, entries = member_id == "c", self.entries
        chosen = self.choose(member_id, max_records, provisional)
        for offset in chosen:
            entry = entries.setdefault(offset, Entry())
            entries[offset] = Entry(
                ACQUIRED, entry.count + 1, member_id, self.now_ms + LOCK_MS, entry.abandoned, provisional
            )
            self.next_offset = max(self.next_offset, offset + 1)
        acquired = self.leader.acquire(member_id, max_records, provisional=provisional)
        assert acquired == {offset: entries[offset].count for offset in chosen}

    def acknowledge(self) -> None:
        member_id, kind = self.random.choice(MEMBERS), self.random.choice([ACCEPT, *AcknowledgeType])
        offsets = self.some_range(self.held(member_id))
        error = self.leader.acknowledge(member_id, offsets.start, offsets.stop, kind)
        assert (error is None) == (set(offsets) <= set(self.held(member_id)))
        for offset in () if error else reversed(offsets):
            entry = self.entries[offset]
            if kind is RENEW:
                entry.until_ms = self.now_ms + LOCK_MS
            elif kind is RELEASE:
                self.fail(offset, abandoned=False)
            elif kind is REJECT:
                self.entries[offset] = Entry(ARCHIVING, entry.count)
            elif kind is RETURN:
                self.give_back(offset)
            else:
                del self.entries[offset]

    def give_back(self, offset: int) -> None:
        entry = self.entries.pop(offset)
        if entry.count > 1 or offset + 1 < self.next_offset:
            self.entries[offset] = Entry(AVAILABLE, entry.count - 1, abandoned=entry.abandoned)
        else:
            self.next_offset -= 1

    def fail(self, offset: int, abandoned: bool) -> None:
        entry = self.entries[offset]
        if entry.count >= self.limit:
            self.entries[offset] = Entry(ARCHIVING, entry.count)
        else:
            until_ms = self.now_ms + self.backoff_ms * 2 ** (entry.count - 1)
            self.entries[offset] = Entry(AVAILABLE, entry.count, "", until_ms, abandoned)

    def advance(self) -> None:
        self.leader.advance(self.random.choice((1, 100, LOCK_MS // 2)))
        for offset, entry in sorted(self.entries.items(), reverse=True):
            if entry.state is ACQUIRED and entry.until_ms <= self.now_ms:
                if entry.provisional and entry.count >= self.limit:
                    self.give_back(offset)
                else:
                    self.fail(offset, abandoned=True)

    def disconnect(self) -> None:
        member_id = self.random.choice(MEMBERS)
        self.leader.machine.abandon(member_id, self.leader.now)
        for offset in self.held(member_id):
            self.fail(offset, abandoned=True)

    def archive(self) -> None:
        offsets = self.some_range(self.leader.archiving())
        self.leader.machine.archived(offsets.start, offsets.stop)
        for offset in offsets:
            if offset in self.entries and self.entries[offset].state is ARCHIVING:
                del self.entries[offset]
                self.dead_count += 1

    def skip(self) -> None:
        offsets = self.some_range([*self.entries, self.next_offset])
        self.leader.machine.skip(offsets.start, offsets.stop)
        self.entries = {offset: entry for offset, entry in self.entries.items() if offset not in offsets}
        self.next_offset = max(self.next_offset, offsets.stop)
        self.leader.high_watermark = max(self.leader.high_watermark, offsets.stop)

    def fail_over(self) -> None:
        self.leader.fail_over()
        self.entries, self.isolated_until_ms = self.stored_entries(), {}
        for entry in self.entries.values():
            entry.passed_ms = None
            if entry.state is ACQUIRED:
                entry.until_ms = self.now_ms + LOCK_MS
                was_isolated = entry.abandoned and entry.count >= max(2, min(3, self.limit))
                if was_isolated and len(self.held(entry.member_id)) == 1:
                    self.isolated_until_ms[entry.member_id] = entry.until_ms

    def compare_stored_state(self) -> None:
        self.leader.store()
        state = Coordinator(self.leader.coordinator.log).load("reader", epoch=2**30)
        assert (state.next_offset, state.dead_count) == (self.next_offset, self.dead_count)
        stored = [
            (offset, batch.state, batch.delivery_count, batch.member_id, batch.abandoned)
            for batch in state.batches
            for offset in range(batch.first_offset, batch.end_offset)
        ]
        entries = sorted(self.stored_entries().items())
        assert stored == [(offset, one.state, one.count, one.member_id, one.abandoned) for offset, one in entries]

    def stored_entries(self) -> dict[int, Entry]:
        return {
            offset: Entry(AVAILABLE, entry.count - 1, abandoned=entry.abandoned) if entry.provisional else entry
            for offset, entry in self.entries.items()
        }

    def step(self) -> None:
        weights = {
            self.produce: 4,
            self.acquire: 10,
            self.acknowledge: 12,
            self.leader.store: 8,
            self.advance: 4,
            self.archive: 2,
            self.disconnect: 2,
            self.skip: 1,
            self.fail_over: 1,
            self.compare_stored_state: 1,
        }
        self.random.choices(list(weights), list(weights.values()))[0]()
        for member_id in MEMBERS:
            if not self.held(member_id):
                self.isolated_until_ms.pop(member_id, None)
        machine, end = self.leader.machine, self.leader.high_watermark
        machine.validate()
        in_flight = sum(entry.state is not AVAILABLE for entry in self.stored_entries().values())
        assert (machine.next_offset, machine.in_flight_count) == (self.next_offset, in_flight)
        assert machine.start_offset == min(self.entries, default=self.next_offset)
        assert machine.waiting_count(end) == len(self.entries) - in_flight + end - self.next_offset


@pytest.mark.parametrize("first", range(0, 3 * RUNS, RUNS))
def test_share_partition_agrees_with_the_model(first, soak):
    for seed in range(first * soak, (first + RUNS) * soak):
        model = Model(seeded_random(seed))
        for _ in range(STEPS):
            model.step()
        model.compare_stored_state()
