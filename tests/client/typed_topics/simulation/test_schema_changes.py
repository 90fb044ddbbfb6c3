"""Changes the schema under idle and busy producers and a stage, and checks the meaning of every stored value."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple
from unittest.mock import Mock, patch

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from rayqueue.client.conversion import name_changes
from rayqueue.client.producer import topic as producer_topic
from rayqueue.client.producer.idempotence import SequenceState
from rayqueue.common.format.log.projection import layout_converter
from rayqueue.common.format.schema.former_names import FormerNames
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schema_changes import ROOT_ID
from rayqueue.errors import DeliveryTimeout, SchemaMismatch
from rayqueue.pipelines.stages.calls import Result
from rayqueue.pipelines.stages.checkpoint import Checkpoint, CommitOutcome
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.waiting import ClusterWait
from rayqueue.pipelines.stages.worker import output
from rayqueue.server.controller import topics
from rayqueue.server.quorum.arrow_schemas import ArrowSchemas
from tests.client.typed_topics.simulation.cluster import TOPIC, Cluster, SimulatedOutput, SimulatedProducer
from tests.client.typed_topics.simulation.model import PLACE_ID
from tests.simulation.framework import slow_but
from tests.simulation.pinned_seeds import FindSeed
from tests.support.seeds import seeded_random

ACTIONS = 120
SEEDS_PER_MUTANT = 100


class Write(NamedTuple):
    """One row, with the version that had returned when its write began. A stage's row has no future."""

    row: dict[str, Any]
    first_version: int
    future: Any = None


class Simulation:
    """One run. Each row has a unique id, and each of its values is a random number.

    With an odd seed, the busy producer has `acks=1`, and therefore no sequence numbers that would keep its order.
    """

    def __init__(self, seed: int) -> None:
        self._random = random = seeded_random(seed)
        self._cluster = cluster = Cluster(random, has_failovers=seed % 2 == 0)
        self._busy = SimulatedProducer(
            cluster,
            acks=1 if seed % 2 else "all",
            linger_ms=random.choice([0, 0, 20]),
            max_in_flight=random.choice([1, 5]),
            compression_type=random.choice(["none", "none", "lz4"]),
        )
        self._idle = SimulatedProducer(cluster)
        self._stage = SimulatedOutput(cluster, StageSpec(None, "input", (TOPIC,), "stage"))
        self._checkpoint = Checkpoint()
        self._uncommitted: dict[int, Write] = {}
        self._writes: dict[int, Write] = {}
        self._busy_ids: set[int] = set()
        self._last_id = 0

    def run(self) -> Counter[str]:
        """Returns the counts of the events, or raises `AssertionError` with the anomaly."""
        cluster = self._cluster
        actions: dict[Callable[[], None], int] = {
            lambda: self._write(self._busy): 40,
            lambda: self._write(self._idle): 3,
            self._call_stage: 8,
            self._commit_stage: 3,
            cluster.change_schema: 8,
        }
        self._stage.init_transactions()
        for action in self._random.choices(list(actions), list(actions.values()), k=ACTIONS):
            action()
            for _ in range(self._random.choice([0, 0, 1, 3, 20])):
                cluster.step()
        cluster.has_faults = False
        while self._uncommitted:
            self._commit_stage()
        assert self._busy.flush() == self._idle.flush() == 0
        self._check()
        return cluster.counts

    def _new_rows(self, count: int, has_fractions: bool) -> list[dict[str, Any]]:
        """Returns rows with the same names, which the application knows from a version that has returned."""
        model = self._cluster.model
        version = max(1, self._cluster.returned_version - self._random.choice([0, 0, 0, 1, 3]))
        values = model.random_values(ROOT_ID, version, has_fractions)
        place = model.random_values(PLACE_ID, version, has_fractions)
        self._last_id += count
        ids = range(self._last_id - count, self._last_id)
        return [{"id": number, **values, **({"place": place} if place else {})} for number in ids]

    def _write(self, producer: SimulatedProducer) -> None:
        random = self._random
        first_version = self._cluster.returned_version
        (form,) = random.choices(["records", "dicts", "table", "frame"], [10, 4, 4, 1])
        rows = self._new_rows(random.randint(1, 3), has_fractions=random.random() < 0.3)
        if form != "records" and random.random() < 0.2:
            rows = [{**row, "city" if form == "frame" else "offset": 7} for row in rows]
        if producer is self._busy:
            self._busy_ids.update(row["id"] for row in rows)
        try:
            if form == "records":
                for row in rows:
                    self._writes[row["id"]] = Write(row, first_version, producer.produce(TOPIC, row))
                return
            data = rows if form == "dicts" else pa.Table.from_pylist(rows) if form == "table" else pd.DataFrame(rows)
            if form == "frame" and "city" in data:
                data = data.set_index("city")
            future = producer.produce_batch(TOPIC, data)
        except SchemaMismatch:
            self._cluster.counts["rejected writes"] += 1
        else:
            self._writes |= {row["id"]: Write(row, first_version, future) for row in rows}

    def _call_stage(self, rows: list[dict[str, Any]] | None = None) -> None:
        """Adds the results of one call to the checkpoint. They stay in memory until the next commit."""
        rows = rows or self._new_rows(2, has_fractions=False)
        first_version = self._cluster.returned_version
        try:
            converted = self._stage.convert_result(self._stage.find_target(TOPIC), rows, None)
        except SchemaMismatch:  # Two of the names mean one field, so the stage would fail with that reason.
            return
        self._checkpoint.results.append(Result(TOPIC, converted, np.arange(len(rows))))
        self._uncommitted |= {row["id"]: Write(row, first_version) for row in rows}

    def _commit_stage(self) -> None:
        wait = ClusterWait("stage", Mock(threading.Event, wait=lambda _: False))
        outcome = output.commit(self._checkpoint, self._stage, Mock(), wait)
        self._cluster.counts[f"stage {outcome.name.lower()}"] += 1
        if outcome is CommitOutcome.ABORTED:
            assert self._cluster.counts["stage aborted"] < 50, "stuck stage: It repeats a commit that cannot succeed."
            return
        writes, self._uncommitted = self._uncommitted, {}
        self._checkpoint = Checkpoint()
        if outcome is CommitOutcome.COMMITTED:
            self._writes |= writes
            return
        assert outcome is CommitOutcome.REJECTED
        for write in writes.values():
            self._call_stage([write.row])

    def _check(self) -> None:
        cluster = self._cluster
        rows = cluster.committed_rows()
        stored = {row.id: row for row in rows}
        assert len(stored) == len(rows), "duplicate: A row is stored twice."
        assert stored.keys() <= self._writes.keys(), "aborted read: A rejected row is stored."
        for partition in cluster.partitions:
            ids = [row.id for row in partition.rows if row.id in self._busy_ids]
            assert ids == sorted(ids), f"non-monotonic send: A partition has the rows {ids}."
        for number, write in self._writes.items():
            error = None if write.future is None else write.future.exception(0)
            cluster.counts["acknowledged" if error is None else type(error).__name__] += 1
            assert error is None or isinstance(error, SchemaMismatch | DeliveryTimeout), error
            if number not in stored:
                assert error is not None, f"lost write: {write.row} is missing."
                continue
            assert not isinstance(error, SchemaMismatch), f"aborted read: {write.row} has failed, but is stored."
            row = stored[number]
            last_version = max(write.first_version, row.leader_version)
            visible = cluster.model.versions[last_version].names
            meanings = [
                _only(cluster.model.versions[version].store(write.row), visible)
                for version in range(write.first_version, last_version + 1)
            ]
            assert _only(row.values, visible) in meanings, f"stale conversion: {write} is stored as {row}."


def _only(values: dict[int, float], field_ids: Any) -> dict[int, float]:
    return {field_id: value for field_id, value in values.items() if field_id in field_ids}


@pytest.mark.parametrize("first_seed", slow_but((0,), range(3)))
def test_every_write_gets_the_meaning_of_a_version_that_was_current_during_it(first_seed: int, soak: int) -> None:
    counts: Counter[str] = Counter()
    for seed in range(first_seed, 6 * soak, 3):
        try:
            counts += Simulation(seed).run()
        except AssertionError as error:
            raise AssertionError(f"Seed {seed} failed.") from error
    assert counts["outdated batches"] and counts["stage rejected"] and counts["stage committed"]
    assert counts["rejected changes"] and counts["changes during a cut"]
    assert counts["acknowledged"] > 2 * counts["SchemaMismatch"]


def convert_by_id(rows: pa.RecordBatch, old: LogSchema, new: LogSchema, *_: Any) -> pa.RecordBatch:
    attributes = old.attributes_of(rows)
    return layout_converter(old, attributes, new, attributes).convert(rows)


def convert_without_lost_names(rows: pa.RecordBatch, old: LogSchema, new: LogSchema, topic: str, *_: Any) -> Any:
    return name_changes.convert_by_name(rows, old, new, topic, (), 1 << 20)


# Each bug has the attribute that it replaces, and the anomaly that it causes.
MUTANTS = {
    "the leader accepts outdated batches": (Cluster, "is_outdated", lambda *_: False, "stale conversion"),
    "the producer converts by field id": (producer_topic, "convert_by_name", convert_by_id, "stale conversion"),
    "discarded values are forgotten": (
        producer_topic,
        "convert_by_name",
        convert_without_lost_names,
        "stale conversion",
    ),
    "former names are forgotten": (FormerNames, "note_translation", lambda *_: None, "stale conversion"),
    "rounded values are converted": (name_changes, "_is_retyped", lambda *_: False, "stale conversion"),
    "a change ignores fenced leaders": (ArrowSchemas, "reassigns_names", lambda *_: False, "stale conversion"),
    "a leader may be fenced in the wait": (topics, "_leader_actors", lambda *_, **__: frozenset(), "stale conversion"),
    "new versions overtake old ones": (SequenceState, "_may_change_order", lambda *_: False, "non-monotonic send"),
    "a stage keeps outdated results": (output.OutputProducer, "accepts", lambda *_: True, "stuck stage"),
}


@pytest.mark.parametrize("name", slow_but(["the producer converts by field id"], MUTANTS))
def test_planted_bug_is_detected(name: str, find_seed: FindSeed) -> None:
    *attribute, anomaly = MUTANTS[name]

    def exposes_bug(seed: int) -> bool:
        try:
            Simulation(seed).run()
        except AssertionError as error:
            return str(error).startswith(anomaly)
        return False

    with patch.object(*attribute):
        seed = find_seed(exposes_bug, range(SEEDS_PER_MUTANT))
    Simulation(seed).run()
