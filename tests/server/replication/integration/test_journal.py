"""The journal of a running cluster: the fsyncs that it saves, and what it keeps in a power failure."""

from __future__ import annotations

import errno
import fcntl
import shutil
import threading
import time
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from rayqueue import errors
from rayqueue.actors.runtime.actor import Actor
from rayqueue.cli.log import log_commands
from rayqueue.common.health import disks
from rayqueue.server.replication import context, journal
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.env import TIMEOUT, Env
from tests.support.observed_disk import Disk, is_journal

# With the smallest reserve, a lap of the journal has at most 128 KiB.
SMALL_LAPS = {"log.disk.reserved.bytes": 1 << 20, "log.retention.check.interval.ms": 50}


@pytest.fixture
def disk(monkeypatch) -> Disk:
    monkeypatch.setattr(journal, "RETRY_S", 0.01)
    return Disk(monkeypatch)


def journals(directory: Path) -> set[Path]:
    return set(directory.glob("*/journals/*"))


class Writer:
    """Writes rounds with one numbered record for each partition of a new topic."""

    def __init__(self, env: Env, disk: Disk, partitions: int = 1) -> None:
        self.topic, self.count = env.topic(partitions), 0
        self._disk, self._partitions = disk, partitions
        self._producer = env.producer(linger_ms=60_000)

    def write_round(self, size: int = 0) -> None:
        numbers = range(self.count, self.count + self._partitions)
        values = [(b"%d" % number).ljust(size, b".") for number in numbers]
        futures = [self._producer.produce(self.topic, value, partition=index) for index, value in enumerate(values)]
        self._producer.flush(TIMEOUT)
        assert all(future.result(TIMEOUT) for future in futures)
        self.count = numbers.stop

    def write_until_journaled(self) -> Writer:
        wait_until(lambda: all(map(is_journal, self._disk.syncs_during(self.write_round))))
        return self

    def check(self, env: Env) -> None:
        assert sorted(env.read_numbers(self.topic)) == list(range(self.count))


def test_one_fsync_serves_many_partitions_and_a_large_append_syncs_its_segment(start_cluster, disk, monkeypatch):
    monkeypatch.setattr(context, "WRITE_SLICE_S", TIMEOUT)  # A busy machine would divide the round by its time.
    env = start_cluster()
    writer = Writer(env, disk, partitions=50).write_until_journaled()
    assert [is_journal(path) for path in disk.syncs_during(writer.write_round)] == [True]

    large = Writer(env, disk).write_until_journaled()
    assert [path.suffix for path in disk.syncs_during(lambda: large.write_round(size=100_000))] == [".arrow"]
    assert [is_journal(path) for path in disk.syncs_during(large.write_round)] == [True]


@pytest.mark.parametrize("actors_before, actors_after", [(1, 3), pytest.param(3, 2, marks=pytest.mark.slow)])
def test_records_that_only_a_journal_has_survive_a_power_failure(
    start_cluster, disk, tmp_path, actors_before, actors_after
):
    env = start_cluster(replicas=actors_before)
    writer = Writer(env, disk, partitions=6).write_until_journaled()
    writer.write_round()
    copy = disk.copy_after_power_failure(env.cluster, tmp_path / "copy")
    env.cluster.stop()
    assert not journals(env.cluster.data_dir) and len(journals(copy)) == actors_before

    with (
        InProcessCluster(copy, replicas=actors_after, config=SMALL_LAPS) as cluster,
        closing(Env(cluster)) as restarted,
    ):
        writer.check(restarted)
        wait_until(lambda: not journals(copy))


@pytest.mark.slow
def test_missing_journal_stops_only_the_logs_that_had_joined_it(start_cluster, disk, tmp_path):
    env = start_cluster()
    unflushed = env.topic(config={"flush.messages": 1000})
    writer = Writer(env, disk).write_until_journaled()
    copy = disk.copy_after_power_failure(env.cluster, tmp_path / "copy")
    env.cluster.stop()
    shutil.rmtree(copy / "0" / "journals")

    with InProcessCluster(copy) as cluster, closing(Env(cluster)) as restarted:
        restarted.fill(unflushed, 1)
        problems = wait_until(lambda: [one for one in restarted.admin.describe_health().problems if "journal" in one])
        assert all(writer.topic in problem and "log salvage" in problem for problem in problems)


@pytest.mark.slow
def test_log_commands_replay_a_stopped_broker_and_report_a_missing_journal(start_cluster, disk, tmp_path):
    env = start_cluster()
    writer = Writer(env, disk).write_until_journaled()
    copies = [disk.copy_after_power_failure(env.cluster, tmp_path / name) for name in ("dump", "salvage", "damaged")]
    assert CliRunner().invoke(log_commands, ["verify", str(env.cluster.data_dir)]).exit_code == 0
    env.cluster.stop()
    dumped, salvaged, damaged = (next(copy.glob(f"0/partitions/{writer.topic}-*")) for copy in copies)
    shutil.rmtree(copies[2] / "0" / "journals")

    def run(*arguments):
        return CliRunner().invoke(log_commands, list(map(str, arguments)))

    with open(copies[0] / "0" / "locks" / "replica-0", "r+") as lock:  # A replica actor waits for its controller.
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert isinstance(run("dump", dumped).exception, errors.StorageError)
    assert run("salvage", salvaged, "--yes").exit_code == 0
    for log in dumped, salvaged:
        assert run("dump", log, "-f", r"%v\n").stdout.split() == list(map(str, range(writer.count)))
    for command in "dump", "verify":
        result = run(command, damaged)
        assert result.exit_code == 1 and "journal" in result.stderr
    assert "journal" in run("salvage", damaged, "--yes").stdout
    with InProcessCluster(copies[2]) as cluster, closing(Env(cluster)) as restarted:
        restarted.fill(writer.topic, 1)
    with InProcessCluster(copies[1], config=SMALL_LAPS):
        wait_until(lambda: not journals(copies[1]))


@pytest.mark.slow
def test_space_of_the_journal_is_reused(start_cluster, disk):
    env = start_cluster(config=SMALL_LAPS)
    writer = Writer(env, disk, partitions=2).write_until_journaled()
    (path,) = journals(env.cluster.data_dir)
    while disk.synced.count(path) < 50:
        assert writer.count < 1000
        writer.write_round(size=5000)
    assert journals(env.cluster.data_dir) == {path} and path.stat().st_size < 270_000


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["fails", "hangs"])
def test_log_that_cannot_be_flushed_keeps_its_entries_and_does_not_stop_the_others(
    start_cluster, disk, tmp_path, fault
):
    env = start_cluster(config=SMALL_LAPS | {"log.io.timeout.ms": 300})
    stuck, healthy = Writer(env, disk).write_until_journaled(), Writer(env, disk).write_until_journaled()
    stuck.write_until_journaled()
    pinned, released = journals(env.cluster.data_dir), threading.Event()

    def break_segment(path: Path) -> None:
        if path.parent.name.startswith(stuck.topic):
            released.wait(None if fault == "hangs" else 0)
            raise OSError(errno.EIO, "Input/output error")

    disk.before_sync = break_segment
    try:
        wait_until(lambda: healthy.write_round(size=5000) or journals(env.cluster.data_dir) - pinned)
        healthy.write_until_journaled()
        copy = disk.copy_after_power_failure(env.cluster, tmp_path / "copy")
    finally:
        disk.before_sync = lambda path: None
        released.set()
    env.cluster.stop()
    with InProcessCluster(copy) as cluster, closing(Env(cluster)) as restarted:
        stuck.check(restarted)
        healthy.check(restarted)


@pytest.mark.slow
def test_failed_fsync_of_the_journal_is_not_retried_and_the_segment_is_synced_instead(start_cluster, disk):
    env = start_cluster(config=SMALL_LAPS)
    writer = Writer(env, disk).write_until_journaled()
    (failed,), attempts = journals(env.cluster.data_dir), []

    def break_journal(path: Path) -> None:
        if path == failed:
            attempts.append(path)
            raise OSError(errno.EIO, "Input/output error")

    disk.before_sync = break_journal
    assert [path.suffix for path in disk.syncs_during(writer.write_round)] == [".arrow"]
    writer.write_until_journaled()
    wait_until(lambda: not failed.exists())
    assert len(attempts) == 1
    writer.check(env)


@pytest.mark.slow
def test_write_waits_for_a_hanging_journal_and_the_status_reports_it(start_cluster, disk):
    env = start_cluster(config={"log.io.timeout.ms": 100})
    writer = Writer(env, disk).write_until_journaled()
    with env.cluster.hanging_disk(0, only_fsync=True):
        pending = env.producer().produce(writer.topic, b"%d" % writer.count)
        wait_until(lambda: "log.io.timeout.ms" in str(env.admin.describe_health().problems))
        with pytest.raises(errors.RequestTimeout):
            pending.result(0)
    assert pending.result(TIMEOUT).offset == writer.count


@pytest.mark.slow
def test_status_names_a_slow_disk_until_it_is_fast_again(start_cluster, disk, monkeypatch):
    env = start_cluster(brokers=2)
    slow_directory, writer = env.cluster.data_dir / "1", Writer(env, disk)

    def problems_after_write() -> list[str]:
        writer.write_round()
        return [one for one in env.admin.describe_health().problems if "fsync" in one]

    monkeypatch.setattr(disks, "SLOW_SYNC_S", 0.02)
    disk.before_sync = lambda path: path.is_relative_to(slow_directory) and time.sleep(disks.SLOW_SYNC_S)
    wait_until(lambda: any(str(slow_directory) in one for one in problems_after_write()))
    disk.before_sync = lambda path: None
    wait_until(lambda: not problems_after_write())


def test_no_journal_is_written_before_the_directory_keeps_older_releases_out(start_cluster, disk, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Actor, "store_feature_level", lambda *_: None)
        env = start_cluster()
        writer = Writer(env, disk)
        for _ in range(10):
            writer.write_round()
        assert not journals(env.cluster.data_dir)
    env.topic()  # The broker stores the level with the next metadata.
    writer.write_until_journaled()
