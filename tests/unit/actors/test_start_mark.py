"""When a start is unclean: the machine went down, or nobody knows, and the logs were not flushed in order before."""

from __future__ import annotations

import errno
import os
import threading
from pathlib import Path

import pytest

import rayqueue
from rayqueue.actors import data_files
from rayqueue.actors.data_files import read_json, write_json
from rayqueue.actors.replication import start_mark
from rayqueue.actors.replication.start_mark import BOOT_ID, PROCESSES_MAX, Mark, StartMark
from rayqueue.errors import RayQueueError, StorageError
from rayqueue.storage.files import AppendFile, OsFiles
from rayqueue.storage.log import Log
from rayqueue.testing.inprocess import InProcessCluster
from tests.seen_by import seen_by

WAIT_S = 20.0
FIRST = Path("starts", "0-1", "replica-0")


class Machine:
    """A machine with a broker's directory that holds a partition."""

    def __init__(self, directory: Path) -> None:
        self.root = directory / "0"
        (self.root / "partitions" / "t").mkdir(parents=True)
        self.boot_id = directory / "boot_id"
        self.boot("first")

    def boot(self, boot_id: str) -> None:
        self.boot_id.write_text(boot_id + "\n")

    def process(self, slot: int = 0, pool_size: int = 1) -> StartMark:
        return StartMark(self.root, slot, pool_size, self.boot_id)

    @property
    def mark(self) -> Mark | None:
        return read_json(self.root / FIRST, Mark)


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    made = Machine(tmp_path)
    process = made.process()
    process.begin("i")
    process.told()
    return made


def test_the_first_start_in_an_empty_directory_is_clean(tmp_path: Path) -> None:
    first = StartMark(tmp_path, 0)
    assert first.begin("i") is False
    assert first.before == [], "a broker that had records here has lost them"


def test_a_directory_with_logs_and_no_mark_is_not_known_to_be_clean(tmp_path: Path) -> None:
    first = Machine(tmp_path).process()
    assert first.begin("i") is True
    assert first.before == [], "nor to be as new as what the coordinator knows"


def test_a_process_that_died_left_what_it_wrote_in_the_page_cache(machine: Machine) -> None:
    assert machine.process().begin("i") is False


def test_after_the_machine_went_down_a_start_is_unclean_once_the_coordinator_knows_no_more(machine: Machine) -> None:
    machine.boot("second")
    assert machine.process().begin("i") is True
    assert machine.process().begin("i") is True, "the one before died before it could say so"
    process = machine.process()
    assert process.begin("i") is True
    process.told()
    assert machine.process().begin("i") is False


def test_logs_may_be_cut_short_until_a_process_has_recovered_all_of_them(machine: Machine) -> None:
    """Those that began after the machine had gone down and ended before that do not count."""
    for boot_id in ("second", "third"):
        machine.boot(boot_id)
        for _ in range(2):
            process = machine.process()
            process.begin("i")
            process.told()
            assert not process.recovered
        process.note_recovered()
        for _ in range(2):  # the first of them dies early, and has lost nothing
            following = machine.process()
            assert following.begin("i") is False and following.recovered


def test_it_knows_the_last_processes_that_began_here(machine: Machine) -> None:
    for number in range(PROCESSES_MAX):
        process = machine.process()
        process.begin(str(number))
        process.end()
    last = machine.process()
    last.begin("last")
    assert last.before == [str(number) for number in range(PROCESSES_MAX)]


def test_a_start_that_is_tried_again_and_again_is_one_process(machine: Machine) -> None:
    process = machine.process()
    for _ in range(PROCESSES_MAX + 1):
        process.begin("again")
    assert process.before == ["i"]
    assert machine.mark is not None and machine.mark.processes == ["i", "again"]


def test_a_start_that_is_tried_again_does_not_take_its_own_mark_for_the_one_before(machine: Machine) -> None:
    (machine.root / FIRST).write_text("damaged")
    process = machine.process()
    for _ in range(2):
        assert process.begin("x") is True
        assert process.before is None


def test_a_process_that_stopped_in_order_has_lost_nothing(machine: Machine) -> None:
    process = machine.process()
    process.begin("i")
    process.end()
    machine.boot("second")
    following = machine.process()
    assert following.begin("i") is False
    machine.boot("third")
    assert machine.process().begin("i") is True, "that one did not stop in order"


def test_an_unclean_start_that_nobody_was_told_of_outlives_a_stop_in_order(machine: Machine) -> None:
    machine.boot("second")
    process = machine.process()
    assert process.begin("i") is True
    process.end()
    assert machine.process().begin("i") is True


def test_another_device_is_another_page_cache(machine: Machine) -> None:
    mark = machine.mark
    assert mark is not None and mark.device == os.stat(machine.root).st_dev
    write_json(machine.root / FIRST, Mark(mark.boot_id, mark.device + 1))
    assert machine.process().begin("i") is True


def test_where_the_system_has_no_boot_id_only_a_stop_in_order_is_clean(machine: Machine) -> None:
    machine.boot_id.unlink()
    process = machine.process()
    assert process.begin("i") is True
    process.told()
    assert machine.process().begin("i") is True
    process.end()
    assert machine.process().begin("i") is False


def test_after_a_log_has_failed_the_next_start_is_unclean_once_the_coordinator_knows_no_more(machine: Machine) -> None:
    """The kernel may have dropped what it could not write."""
    process = machine.process()
    process.begin("i")
    process.told()
    process.failed()
    following = machine.process()
    assert following.begin("i") is True
    following.told()
    assert machine.process().begin("i") is False


def run(machine: Machine, pool_size: int, *, failing: int = -1) -> list[bool]:
    """A broker's replica actors start and stop in order, but for one with a log that fails; whose start was unclean."""
    unclean = []
    for slot in range(pool_size):
        process = machine.process(slot, pool_size)
        unclean.append(process.begin("i"))
        process.told()
        process.failed() if slot == failing else process.end()
    return unclean


@pytest.mark.parametrize(
    ("sizes", "failing", "unclean"),
    [
        ((4, 2), 3, [False, True]),
        ((2, 4), 1, [False, True, False, True]),
        # A partition of slot 3 was that of actor 0 of three, and is that of actor 1 of two.
        ((4, 3, 2), 0, [True, True]),
        ((4, 2, 3), 1, [True, True, True]),
        ((4, 2, 4), 0, [True, False, True, False]),
    ],
)
def test_who_has_the_partitions_of_another_one_starts_as_that_one_would(
    machine: Machine, sizes: tuple[int, ...], failing: int, unclean: list[bool]
) -> None:
    """The broker is started with another number of replica actors."""
    *before, last, now = sizes
    for pool_size in before:
        run(machine, pool_size)
    run(machine, last, failing=failing)
    assert run(machine, now) == unclean
    assert run(machine, now) == [False] * now, "it has been said"
    assert len(list((machine.root / "starts").iterdir())) == 1, "what is older says nothing any more"


def test_who_never_began_goes_by_what_was_before_that(machine: Machine) -> None:
    """Of two replica actors one died before it could begin; then there are as many as before."""
    run(machine, 4, failing=3)
    machine.process(0, 2).begin("i")
    assert run(machine, 4) == [False, True, False, True]


def test_a_start_that_cannot_be_noted_makes_all_unclean_that_would_go_by_older_ones(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(machine, 1)

    def full(file: int, data: bytes) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        seen_by(patch, data_files, "os", write=full)
        assert machine.process(0, 2).begin("i") is False
    assert run(machine, 2) == [True, True]


def test_a_log_and_its_mark_may_fail_together(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """The process goes on, for what can be read still; it tries that once."""
    process = machine.process()
    process.begin("i")

    def broken(*_: object) -> int:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch:
        seen_by(patch, data_files, "os", write=broken)
        process.failed()
    process.failed()
    process.end()
    assert machine.mark is not None and machine.mark.unclean
    assert machine.process().begin("i") is True


def test_a_damaged_mark_says_nothing(machine: Machine) -> None:
    (machine.root / FIRST).write_text("{")
    assert machine.process().begin("i") is True


def test_on_a_full_disk_the_process_starts_and_the_next_start_counts_as_unclean(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    process = machine.process()
    process.begin("i")
    process.end()

    def full(file: int, data: bytes) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        seen_by(patch, data_files, "os", write=full)
        assert machine.process().begin("on a full disk") is False, "what is known of the one before is known"
    following = machine.process()
    assert following.begin("i") is True
    assert following.before and following.before[-1] == "on a full disk", "else it would count as an older copy"
    assert following.taken == "", "that one may have been taken since"


@pytest.mark.skipif(not BOOT_ID.exists(), reason="Linux")
def test_linux_tells_its_boot(tmp_path: Path) -> None:
    process = StartMark(tmp_path, 0)
    process.begin("i")
    mark = read_json(tmp_path / FIRST, Mark)
    assert mark is not None and len(mark.boot_id) == 36


def test_a_last_flush_that_fails_makes_the_next_start_unclean(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As a log that fails while it is served does."""
    sync = OsFiles.sync

    def failing(self: OsFiles, file: AppendFile) -> None:
        if "partitions" in Path(file.path).parts:
            raise OSError(errno.EIO, os.strerror(errno.EIO), file.path)
        sync(self, file)

    with InProcessCluster(tmp_path) as cluster:
        rayqueue.AdminClient(bootstrap_servers=cluster.bootstrap_servers).create_topic("t")
        with rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer:
            producer.produce("t", b"x").result(WAIT_S)
        monkeypatch.setattr(OsFiles, "sync", failing)
        cluster.stop_replica(0)
        assert StartMark(tmp_path / "0", 0).begin("i") is True


def test_a_flush_that_finds_its_log_closed_does_not_make_the_next_start_unclean(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else a topic deleted under load would cost all others of the process their place in the ISR, once it dies."""
    asked, deleted = threading.Event(), threading.Event()
    flush = Log.flush

    def late(log: Log) -> int:
        asked.set()
        assert deleted.wait(WAIT_S)
        return flush(log)

    monkeypatch.setattr(Log, "flush", late)
    with InProcessCluster(tmp_path, config={"flush.messages": 1}) as cluster:
        admin = rayqueue.AdminClient(bootstrap_servers=cluster.bootstrap_servers)
        for topic in ("gone", "there"):
            admin.create_topic(topic)
        with rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer:
            lost = producer.produce("gone", b"x")
            assert asked.wait(WAIT_S)
            admin.delete_topic("gone")
            acked = producer.produce("there", b"x")
            deleted.set()
            acked.result(WAIT_S)  # its flush came behind the other one
            with pytest.raises(RayQueueError):
                lost.result(WAIT_S)
        path = Path(cluster._brokers[0].options.directory) / FIRST
        mark = read_json(path, Mark)
    assert mark is not None and not mark.unclean


def test_marks_that_may_not_stand_go_from_the_oldest_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A process that is killed meanwhile must not leave one that says all is well, without those that came after it."""
    machine = Machine(tmp_path)
    for slot in range(2):
        process = machine.process(slot, 2)
        process.begin("first")
        process.told()
        process.end()
    machine.process(0, 3).begin("second")  # the other two never begin, so the marks before still count
    machine.boot("after a power failure")
    remove, removed = OsFiles.remove_tree, list[str]()

    def killed(files: OsFiles, path: str) -> None:
        if removed:
            raise OSError(errno.EINTR, "killed")
        removed.append(path)
        remove(files, path)

    def full(path: Path, value: object) -> None:
        raise StorageError("no space left on device")

    with monkeypatch.context() as disk:
        disk.setattr(OsFiles, "remove_tree", killed)
        disk.setattr(start_mark, "write_json", full)
        with pytest.raises(StorageError):
            machine.process(0, 2).begin("third")
    assert machine.process(0, 2).begin("fourth") is True
