"""Simulated sources write each row once under faults and always finish, and planted bugs are detected."""

from __future__ import annotations

from typing import Any

import pytest

from tests.pipelines.sources.simulation.documents import Documents
from tests.pipelines.sources.simulation.files import Files, OverwrittenFiles
from tests.pipelines.sources.simulation.kafka import Kafka
from tests.pipelines.sources.simulation.moved_files import MovedFiles, MovedObjects
from tests.pipelines.sources.simulation.mutants import (
    DOCUMENT_MUTANTS,
    FILE_MUTANTS,
    KAFKA_MUTANTS,
    MOVE_MUTANTS,
    OBJECT_MUTANTS,
    OVERWRITE_MUTANTS,
)
from tests.pipelines.sources.simulation.simulation import Simulation
from tests.simulation.framework import planted, slow_but
from tests.simulation.pinned_seeds import FindSeed

SEEDS_PER_TEST = 6
SEEDS_PER_MUTANT = 200
HANDOVERS = ["rebalance", "zombie", "slow commits"]
MOVES = ["crash", "rebalance", "slow commits", "slow polls", "unfit rows", "moved file", "moves during reads"]

# The source, the anomaly that each bug causes, and the faults that expose it.
EXPECTED = {
    "the ledger is read uncommitted": (Kafka, "lost row", ["zombie"]),
    "loading ends at the last stable offset": (Kafka, "duplicate", ["crash", *HANDOVERS]),
    "loading ends at the group's offset": (Files, "duplicate", ["rebalance", "stop"]),
    "a released shard is not loaded again": (Kafka, "lost row", ["zombie"]),
    "an entry is written without an offset": (Files, "unfenced entry", ["appended file", "needless retry"]),
    "work is kept after a lost session": (Files, "duplicate", HANDOVERS),
    "an unknown commit is repeated": (Files, "duplicate", ["unknown commits"]),
    "the checksum is ignored": (Files, "mixed versions", ["replaced file", "appended file", "retry"]),
    "an old listing applies to a returned shard": (
        Files,
        "stale listing",
        ["rebalance", "slow polls", "appended file"],
    ),
    "a poll does not wait for its files": (Files, "early catch-up", ["failed polls", "failed reads"]),
    "a deletion needs no lookup": (Documents, "wrong deletion", ["partial listings", "missing mount"]),
    "a witness can be on another mount": (Documents, "wrong deletion", ["missing mount"]),
    "a parent is a witness without the table": (Documents, "wrong deletion", ["missing mount"]),
    "an interrupted version is read as a new one": (
        OverwrittenFiles,
        "duplicate",
        ["crash", "replacements during reads"],
    ),
    "a new file does not wait for the other shards": (MovedFiles, "duplicate", MOVES),
    "an answer belongs to any inquiry": (MovedFiles, "duplicate", MOVES),
    "an inode needs no comparison": (MovedFiles, "not followed", ["rewritten file", "deleted file", "rotated log"]),
    "two files can continue one position": (MovedFiles, "lost row", ["hard link", *MOVES]),
    "a rotated copy is compared with no log": (MovedFiles, "duplicate", ["copied and truncated log"]),
    "the old path does not learn of a move": (MovedFiles, "stall", MOVES),
    "a read continues after its file has left": (MovedFiles, "duplicate", MOVES),
    "a copy does not wait for the deletion": (MovedObjects, "duplicate", MOVES),
    "a listing keeps the position of an overwritten object": (MovedObjects, "duplicate", MOVES),
    "the topic id is ignored": (Kafka, "foreign row", ["other topic"]),
    "a fetch outlives its shard": (Kafka, "duplicate", ["rebalance", "slow polls"]),
    "letters are resent before the last ones are committed": (Kafka, "duplicate", ["unfit rows", "repair", "stop"]),
    "a poll does not wait for its records": (Kafka, "early catch-up", ["failed polls", "failed reads"]),
}
MUTANTS = {**FILE_MUTANTS, **OVERWRITE_MUTANTS, **MOVE_MUTANTS, **OBJECT_MUTANTS, **DOCUMENT_MUTANTS, **KAFKA_MUTANTS}


@pytest.mark.parametrize("origin", [Files, OverwrittenFiles, Documents, Kafka])
@pytest.mark.parametrize("first", slow_but([0], range(0, 60, SEEDS_PER_TEST)))
def test_rows_are_exact_and_the_source_finishes(origin: Any, first: int) -> None:
    for seed in range(first, first + SEEDS_PER_TEST):
        result = Simulation(origin, seed).run()
        assert not result.problem, result.describe()
        assert result.counts["rows"]


@pytest.mark.parametrize("origin", [MovedFiles, MovedObjects])
@pytest.mark.parametrize("seeds", slow_but([range(2)], [range(2), range(2, 60)]), ids=lambda seeds: f"from {seeds[0]}")
def test_rows_of_moved_files_are_exact_or_reported(origin: Any, seeds: range) -> None:
    for seed in seeds:
        result = Simulation(origin, seed).run()
        assert not result.problem, result.describe()


@pytest.mark.slow
@pytest.mark.parametrize("origin", [Files, MovedFiles, Documents, Kafka])
def test_run_is_deterministic_with_and_without_trace(origin: Any) -> None:
    first = Simulation(origin, 7, trace=True).run()
    untraced = Simulation(origin, 7).run()
    assert first == Simulation(origin, 7, trace=True).run() and first.faults
    assert (untraced.events, untraced.faults) == (first.events, first.faults)


@pytest.mark.parametrize("name", MUTANTS)
def test_planted_bug_is_detected(name: str, find_seed: FindSeed) -> None:
    """The run that exposes a bug must pass without it, so the test also fails if the product gets that bug."""
    origin, anomaly, kinds = EXPECTED[name]

    def problem(seed: int) -> str:
        return Simulation(origin, seed, kinds=kinds).run().problem

    with planted(MUTANTS, name):
        failing = find_seed(lambda seed: anomaly in problem(seed), range(SEEDS_PER_MUTANT))
    assert not problem(failing)
