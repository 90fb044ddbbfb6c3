"""Runs the fuzzer's targets without a sanitizer, so that a change of the code cannot break them unnoticed."""

from __future__ import annotations

import pytest

from rayqueue.common.format import codec
from tests.common.codec.twins import compiled, converter_of
from tests.fuzz import targets
from tests.support.seeds import seeded_random


@pytest.fixture(scope="module", autouse=True)
def stop_twin_servers():
    yield
    if targets.twin_servers.cache_info().currsize:
        targets.twin_servers().close()
        targets.twin_servers.cache_clear()


@pytest.mark.slow
def test_seeds_and_mutated_seeds_have_no_finding(soak):
    rng = seeded_random(0)
    for seed in targets.seeds():
        targets.run_input(seed)
        for _ in range(soak):
            at = rng.randrange(1, len(seed))
            targets.run_input(seed[:at] + rng.randbytes(1) + seed[at + 1 :])


@pytest.mark.skipif(compiled is None, reason="The extension is not built.")
def test_extension_converts_every_topic():
    assert all(converter_of(topic.first, topic.history.current) for topic in targets.TOPICS)


@pytest.mark.slow
def test_leader_accepts_the_seeds_of_native_producers():
    *produced, sparse = targets.TARGETS[targets.fuzz_produced_message]()
    assert all(map(targets.fuzz_produced_message, produced))
    assert not targets.fuzz_produced_message(sparse)


@pytest.mark.slow
def test_seeds_reach_rewritten_batches_and_corrupt_tables():
    *produced, _ = targets.TARGETS[targets.fuzz_rewritten_batch]()
    assert all(map(targets.fuzz_rewritten_batch, produced[-8:]))
    assert set(map(targets.fuzz_hostile_table, produced)) == {False, True}


@pytest.mark.slow
@pytest.mark.skipif(codec.NAME != "compiled", reason="The fast path needs the extension.")
def test_fast_path_handles_the_seeds_of_kafka_producers():
    seeds = targets.TARGETS[targets.fuzz_produce_requests]()
    assert {targets.fuzz_produce_requests(seed) for seed in seeds} == {2}
