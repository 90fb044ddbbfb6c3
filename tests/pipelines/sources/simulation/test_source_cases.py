"""Single situations of a source, on the models of the simulation."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from random import Random
from unittest.mock import Mock

import msgspec
import pytest

from rayqueue.common.protocol.backlog import NO_ROOM, UNLIMITED_ROOM
from rayqueue.common.protocol.ledger import FileEntry, RetryRequest, decode_file_entry
from rayqueue.pipelines.sources import ledger_input
from rayqueue.pipelines.sources.files import read, source as file_source
from rayqueue.pipelines.sources.files.source import FileOptions, FileSource
from rayqueue.pipelines.sources.files.stores import DirectoryFiles
from rayqueue.pipelines.sources.source import Step
from rayqueue.pipelines.stages.inputs.interface import InputFailed
from tests.pipelines.sources.simulation.checker import Checker
from tests.pipelines.sources.simulation.cluster import Cluster, Consumer
from tests.pipelines.sources.simulation.files import Files
from tests.pipelines.sources.simulation.kafka import Kafka
from tests.pipelines.sources.simulation.simulation import random_spec
from tests.pipelines.sources.simulation.worker import Worker
from tests.pipelines.sources.simulation.world import Target, World


@pytest.fixture
def world(monkeypatch) -> Iterator[World]:
    monkeypatch.setattr("rayqueue.pipelines.sources.files.stores.SETTLE_S", 0.0)
    world = World(Random(0), replace(random_spec(Random(0)), dead_letter_topic="letters"), trace=False)
    world.shards = 1
    with world.virtual_time(file_source):
        yield world


def test_input_waits_for_open_offsets_after_a_rewind_and_for_the_worker_in_a_rebalance(world, monkeypatch):
    cluster = Cluster(world, Checker())
    consumer = Consumer(world, cluster)
    monkeypatch.setattr(ledger_input, "InternalConsumer", consumer.configure)
    monkeypatch.setattr(ledger_input, "connect", lambda _: nullcontext((cluster, None)))
    listener = Mock()
    ledger = ledger_input.LedgerInput(world.spec, Mock(), 1.0)
    ledger.start(listener)
    assert ledger.read(0, (), 0.0).shard_count == 1
    cluster.pending.append(Mock(offsets=cluster.offsets))
    ledger.rewind()
    assert ledger.read(0, (), 0.0).shard_count == 0
    cluster.targets.clear()
    consumer.run_callback()
    listener.on_revoked.assert_called_once_with([0])


@pytest.mark.parametrize("create_origin", [Files, Kafka])
def test_paused_source_writes_no_rows_and_updates_its_lag(world, monkeypatch, create_origin):
    checker = Checker()
    cluster = Cluster(world, checker)
    origin = create_origin(world, cluster, checker)
    monkeypatch.setattr(ledger_input, "connect", lambda _: nullcontext((cluster, None)))
    monkeypatch.setattr(ledger_input, "time", Mock(monotonic=lambda: world.now_s))
    monkeypatch.setattr(ledger_input, "random", world.random)
    monkeypatch.setattr(world.grants, "draw", Mock(return_value=(NO_ROOM, 1_000)))

    def lag_after_more_input(room):
        world.grants.draw.return_value = (room, 1_000)
        for _ in range(3):
            origin.produce()
        world.scheduler.sleep(5_000_000)
        return checker.total("lag")

    with ExitStack() as stack:
        for change in origin.patches():
            stack.enter_context(change)
        Worker("worker", world, cluster, origin.open_source(), Mock())
        first_lag = lag_after_more_input(NO_ROOM)
        assert 0 < first_lag < lag_after_more_input(NO_ROOM)
        assert checker.row_count == 0
        assert lag_after_more_input(UNLIMITED_ROOM) == 0
        assert checker.row_count and not origin.unfinished()


def read_step(world, directory, entry=None, expectation=None):
    """Lets a new worker fill one step. Returns the entry of the file "a", and the numbers of rows and letters."""
    options = FileOptions(str(directory), "text", "**", {}, False, False, 0.0, 1)
    source = FileSource(world.spec, options, DirectoryFiles(options.origin), Target(world, "record"))
    source.state.acquire(0, {} if entry is None else {b"file/a": msgspec.json.encode(entry)})
    step = Step()
    with expectation or nullcontext():
        for poll in (1, 2):  # The second listing searches for a file that another one has replaced.
            source.begin_poll(poll)
            world.scheduler.sleep(1_000_000)
            source.read(step, 0.0)
    work = step.to_checkpoint("target", 0)
    return decode_file_entry(work.ledger_entries[0, b"file/a"]), step.counts[0].records_out, len(work.letters)


def test_rows_before_a_failure_of_the_source_have_their_entry(world, tmp_path):
    world.spec = replace(world.spec, dead_letter_topic=None)
    world.unfit.add(b"bad")
    (tmp_path / "a").write_text("good\nbad\n")
    entry, rows, _ = read_step(world, tmp_path, expectation=pytest.raises(InputFailed))
    assert (entry.state, entry.rows, rows) == ("waiting", 1, 1)


@pytest.mark.parametrize(("content", "state"), [(None, "missing"), ("", "changed"), ("other\nrows\n", "changed")])
def test_file_that_has_lost_its_committed_rows_is_reported(world, tmp_path, content, state):
    if content is not None:
        (tmp_path / "a").write_text(content)
    entry, rows, letters = read_step(world, tmp_path, FileEntry("waiting", "old", rows=1, checksum=1))
    assert (entry.state, entry.rows, rows, letters) == (state, 1, 0, state == "missing")


def test_repaired_rows_beyond_the_limit_wait_for_the_next_retry(world, tmp_path, monkeypatch):
    monkeypatch.setattr(read, "MAX_REPAIRED_BYTES", 1)
    (tmp_path / "a").write_text("0\n1\n")
    entry, rows, _ = read_step(world, tmp_path, FileEntry("waiting", rows=2, failed_rows=(0, 1)))
    assert (entry.failed_rows, rows) == ((1,), 1)
    entry, rows, _ = read_step(world, tmp_path, entry.after(RetryRequest(1, "missing")))
    assert (entry.reported_state, rows) == ("done", 1)


def test_failed_row_has_its_letter_in_the_step_of_its_entry(world, tmp_path):
    world.unfit.add(b"bad")
    (tmp_path / "a").write_text("first\nbad\nlast\n")
    entry, rows, letters = read_step(world, tmp_path)
    assert (entry.failed_rows, rows, letters) == ((1,), 2, 1)
