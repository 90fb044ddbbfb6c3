"""The source of `ingest_files`, with its workers on threads of this process."""

from __future__ import annotations

import gzip
import os
import shutil
import threading
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.common.health.stages import stage_notes
from rayqueue.pipelines.sources.deployment import find_target
from rayqueue.pipelines.sources.files import read as file_read, stores
from rayqueue.pipelines.sources.files.selection import compile_pattern
from rayqueue.pipelines.sources.files.stores import DirectoryFiles, FileChanged, StoreError
from rayqueue.pipelines.stages.worker.output import OutputProducer
from tests.pipelines.sources.integration.support import file_source, numbers_source, padded_csv, parquet, write
from tests.pipelines.stages.integration.support import NUMBERS
from tests.support.cli_support import Cli, advised
from tests.support.env import TIMEOUT, Env

# A file with this many padded rows needs several reads, and several steps.
LARGE = 12_000
PADDED = pa.schema({"n": pa.int64(), "pad": pa.string()})


@pytest.fixture(autouse=True)
def files_settle_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stores, "SETTLE_S", 0.0)


def csv(numbers: Iterable[Any]) -> str:
    return "n\n" + "".join(f"{number}\n" for number in numbers)


def before_read(monkeypatch: pytest.MonkeyPatch, path: Path, offset: int, action: Callable[[], object]) -> None:
    """Runs an action once, before the first read of a file that starts at or after an offset."""
    pread = os.pread
    actions = [action]
    inode = path.stat().st_ino

    def read(descriptor: int, size: int, start: int) -> bytes:
        if actions and start >= offset and os.fstat(descriptor).st_ino == inode:
            actions.pop()()
        return pread(descriptor, size, start)

    monkeypatch.setattr(os, "pread", read)


def test_files_of_all_formats_become_rows_of_a_new_topic(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "day=2026-01-02/a.csv", "n,code\n1,007\n")
    write(tmp_path / "day=2026-01-02/b.jsonl.gz", gzip.compress(b'{"n": 2, "code": "x"}\n'))
    write(tmp_path / "day=2026-01-03/c.parquet", parquet(n=[3], code=["y"]))
    write(tmp_path / "day=2026-01-03/empty.csv", "")
    for ignored in (".hidden.csv", "_SUCCESS", "_temporary/0/d.csv", "e.csv.tmp", "f.csv.part"):
        write(tmp_path / ignored, "other\n1\n")
    source = file_source(env, tmp_path, include_paths=True)
    stage = source.run_once()
    rows = source.rows()
    assert [(row["n"], row["code"], row["day"].day) for row in rows] == [(1, "007", 2), (2, "x", 2), (3, "y", 3)]
    assert rows[0]["path"] == f"{tmp_path}/day=2026-01-02/a.csv"
    assert (stage.kind, stage.source, stage.ledger) == ("files", str(tmp_path), f"{source.name}.ledger")
    assert (stage.lag, stage.records_in, stage.records_out, stage.failed_files) == (0, 3, 3, 0)
    assert stage.ignored_files == 1 and "stage logs" in stage_notes(stage, source.name)[-1]
    assert len(env.admin.list_files(source.name, "done")) == 4


@pytest.mark.slow
def test_worker_creates_the_target_when_the_first_file_arrives(env: Env, tmp_path: Path) -> None:
    source = file_source(env, tmp_path)
    with source.running():
        write(tmp_path / "a.csv", "n\n")
        write(tmp_path / "b.parquet", "junk")
        source.catch_up()
        assert source.target not in env.admin.list_topics()
        write(tmp_path / "c.csv", csv([1]))
        source.catch_up()
    assert source.column() == [1]
    assert source.states() == {"b.parquet": "failed"}


def test_restart_reads_only_new_files_whatever_their_names_and_times(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "2026.csv", csv([1]))
    source = numbers_source(env, tmp_path)
    source.run_once()
    write(tmp_path / "1999.csv", csv([2]))
    os.utime(tmp_path / "1999.csv", (0, 0))
    write(tmp_path / os.fsdecode(b"not-utf-8-\xff.csv"), csv([3]))
    assert source.run_once().records_out == 3
    assert source.run_once().records_out == 3
    assert source.column() == [1, 2, 3]


@pytest.mark.slow
def test_source_finds_files_without_a_request(env: Env, tmp_path: Path) -> None:
    source = numbers_source(env, tmp_path, poll_interval=0.05)
    with source.running():
        source.catch_up()
        write(tmp_path / "a.csv", csv([1]))
        source.wait_until(lambda: source.column() == [1], "the row")


@pytest.mark.slow
def test_small_files_share_batches(env: Env, tmp_path: Path) -> None:
    for number in range(200):
        write(tmp_path / f"{number:03}.csv", csv([number]))
    source = numbers_source(env, tmp_path)
    source.run_once()
    records = env.read(source.target)
    assert [record.value["n"] for record in records] == list(range(200))
    assert records[-1].offset < 300  # The marker of each transaction has an offset too.


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("**", ["a.csv", "a.txt", "d/a.csv", "d/e/b1.csv"]),
        ("*.csv", ["a.csv"]),
        ("**/*.csv", ["a.csv", "d/a.csv", "d/e/b1.csv"]),
        ("d/**/?[0-9].csv", ["d/e/b1.csv"]),
        ("d/[!b].csv", ["d/a.csv"]),
        ("[", []),
    ],
)
def test_pattern(pattern: str, expected: list[str]) -> None:
    assert list(filter(compile_pattern(pattern).fullmatch, ["a.csv", "a.txt", "d/a.csv", "d/e/b1.csv"])) == expected


def test_listing_follows_links_but_no_cycle(tmp_path: Path) -> None:
    write(tmp_path / "other/a.csv", "")
    (tmp_path / "root").mkdir()
    for name, destination in {"link": "other", "back": "root", "broken": "nothing", "loop": "root/loop"}.items():
        (tmp_path / "root" / name).symlink_to(tmp_path / destination)
    assert [file.path for file in DirectoryFiles(str(tmp_path / "root"), True).list_files(bool)] == ["link/a.csv"]


def test_read_is_bound_to_the_listed_version(tmp_path: Path) -> None:
    write(tmp_path / "a.csv", "1")
    store = DirectoryFiles(str(tmp_path))
    (listed,) = store.list_files(bool)
    write(tmp_path / "a.csv", "2")
    with pytest.raises(FileChanged):
        store.open(listed)


# Rows and files that fail


@pytest.mark.slow
def test_retry_adds_only_the_repaired_rows_and_the_new_ones(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a.csv", csv([0, "one", 2, "3,3", 4]))
    source = numbers_source(env, tmp_path)
    with source.running():
        stage = source.catch_up()
        assert (stage.failed_files, stage.waiting_dead_letters, stage.records_in) == (1, 2, 5)
        (note,) = stage_notes(stage, source.name)
        assert "a.csv" in Cli(env.servers).follow(note, "list").stdout
        letters = [(one.source_topic, one.source_offset, one.value.strip()) for one in source.letters()]
        assert letters == [(f"{tmp_path}/a.csv", 2, b"one"), (f"{tmp_path}/a.csv", 4, b"3,3")]
        file = source.files()["a.csv"]
        assert (file.state, file.rows, file.failed_rows) == ("failed", 3, 2)
        with pytest.raises(errors.ConfigError):
            env.admin.resend_dead_letters(source.name)

        write(tmp_path / "a.csv", csv([0, 1, 2, "3,3", 4, 5]))
        assert Cli(env.servers).json(*advised(note)["retry"])["retried"] == ["a.csv"]
        assert source.catch_up().waiting_dead_letters == 1
        assert source.column() == [0, 2, 4, 1, 5]

    write(tmp_path / "a.csv", csv(range(6)))
    env.admin.retry_files(source.name, f"{tmp_path}/a.csv")
    assert source.states() == {"a.csv": "waiting"}
    stage = source.run_once()
    assert (stage.failed_files, stage.waiting_dead_letters) == (0, 0)
    source.run_once()
    assert source.column() == [0, 2, 4, 1, 5, 3]


@pytest.mark.slow
def test_retry_adds_rows_that_fit_after_a_change_of_the_topic(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a.parquet", parquet(n=[1, 1000, 3]))
    source = file_source(env, tmp_path, env.topic(schema={"n": pa.int8()}))
    with source.running():
        assert source.catch_up().dead_letters == 1
        env.admin.alter_topic_schema(source.target, widen={"n": pa.int64()})
        env.admin.retry_files(source.name)
        source.catch_up()
    assert source.column() == [1, 3, 1000]


@pytest.mark.slow
@pytest.mark.parametrize(("rows", "expected"), [("all", [1, 2, 7, 8, 9]), ("none", [1, 2])])
def test_user_chooses_if_the_committed_rows_have_changed(env: Env, tmp_path: Path, rows: Any, expected: Any) -> None:
    write(tmp_path / "a.csv", csv([1, 2]))
    source = numbers_source(env, tmp_path)
    with source.running() as worker:
        source.catch_up()
        write(tmp_path / "a.csv", csv([7, 8, 9]))
        assert source.catch_up().failed_files == 1
        assert source.states() == {"a.csv": "changed"}
        env.admin.retry_files(source.name)
        source.catch_up()
        assert source.states() == {"a.csv": "changed"}
        assert source.column() == [1, 2]
        assert not worker.report().problem  # The source keeps running, and can add workers.
        env.admin.retry_files(source.name, rows=rows)
        source.catch_up()
    assert source.run_once().failed_files == 0  # A restart does not apply the request again.
    assert source.column() == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a.csv", "a.parquet"])
def test_allow_overwrites_reads_only_a_replaced_file_again(env: Env, tmp_path: Path, name: str) -> None:
    def export(*numbers: int) -> None:
        content = csv(numbers) if name == "a.csv" else parquet(n=numbers)
        write(tmp_path / name, content if numbers else "")

    export(1, 2)
    source = numbers_source(env, tmp_path)
    with source.running():
        source.catch_up()
        export(3)
        assert source.catch_up().failed_files == 1
    source = source.with_options(allow_overwrites=True)
    with source.running() as worker:
        assert (source.catch_up().records_out, worker.report().problem) == (3, "")
        for numbers in [(3,), (), (3, 4), (3, 5, 6)]:
            export(*numbers)
            assert source.catch_up().failed_files == 0
    assert source.column() == [1, 2, 3, 4, 3, 5, 6]


def test_omission_covers_only_the_rows_that_have_failed(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a.parquet", "junk")
    write(tmp_path / "b.csv", csv([1, "x", 3]))
    source = numbers_source(env, tmp_path)
    with source.running():
        source.catch_up()
        (tmp_path / "a.parquet").unlink()
        env.admin.retry_files(source.name, rows="none")
        assert source.catch_up().failed_files == 0
        write(tmp_path / "a.parquet", parquet(n=[0]))
        write(tmp_path / "b.csv", csv([1, "x", 3, 4]))
        assert source.catch_up().failed_files == 0
        write(tmp_path / "b.csv", csv([1, "x", 3, 4, "y"]))
        assert source.catch_up().failed_files == 1
    assert sorted(source.column()) == [0, 1, 3, 4]


@pytest.mark.slow
def test_failed_file_that_the_pattern_excludes_is_no_longer_reported(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "README.md", "n\n1\n")
    source = numbers_source(env, tmp_path, has_letters=False)
    source.run_until_failure()
    assert source.with_options(pattern="*.csv").run_once().failed_files == 0
    assert source.with_options(format="csv").run_once().records_out == 1


@pytest.mark.slow
def test_new_target_accepts_a_large_image(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a.png", os.urandom(40 << 20))
    source = file_source(env, tmp_path)
    assert source.run_once().records_out == 1
    assert source.column("bytes") == [(tmp_path / "a.png").read_bytes()]


def test_retry_fails_if_the_header_has_changed(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a.csv", "a,b\n1,2\n")
    source = file_source(env, tmp_path)
    with source.running():
        source.catch_up()
        write(tmp_path / "a.csv", "b,a\n1,2\n")
        env.admin.retry_files(source.name, "a.csv")
        assert source.catch_up().failed_files == 1


def test_unexpected_error_in_a_read_loses_no_row(env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> None:
        raise errors.BrokerNotAvailable("The worker would retry this error elsewhere.")

    write(tmp_path / "a.csv", csv([1]))
    write(tmp_path / "b.csv", csv([2]))
    before_read(monkeypatch, tmp_path / "b.csv", 0, fail)
    source = numbers_source(env, tmp_path)
    assert "BrokerNotAvailable" in source.run_until_failure()
    source.run_once()
    assert source.column() == [1, 2]


def test_truncated_file_continues_after_its_repair(env: Env, tmp_path: Path) -> None:
    whole = gzip.compress(csv(range(50_000)).encode())
    write(tmp_path / "a.csv.gz", whole[: len(whole) // 2])
    write(tmp_path / "b.parquet", parquet(n=[-1])[:-9])
    source = numbers_source(env, tmp_path)
    with source.running():
        assert source.catch_up().dead_letters == 2
        assert source.states() == {"a.csv.gz": "failed", "b.parquet": "failed"}
        write(tmp_path / "a.csv.gz", whole)
        write(tmp_path / "b.parquet", parquet(n=[-1]))
        assert source.catch_up().failed_files == 0
    assert sorted(source.column()) == list(range(-1, 50_000))


def test_source_without_dead_letters_stops_at_the_row_and_continues_after_the_repair(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a.csv", csv([0, 1, "two", 3]))
    write(tmp_path / "b.xyz", "?")
    write(tmp_path / "c.csv", csv([4]))
    source = numbers_source(env, tmp_path, has_letters=False)
    assert f"{tmp_path}/a.csv" in source.run_until_failure()
    assert source.column() == [0, 1]
    assert "Row 3" in source.files()["a.csv"].error
    for _ in range(2):  # A new deployment reads the file again.
        assert (source.states()["a.csv"], source.describe().failed_files) == ("failed", 1)
        assert "Row 3" in source.run_until_failure()
    write(tmp_path / "a.csv", csv(range(4)))
    failure = source.run_until_failure()
    assert (source.states()["b.xyz"], source.describe().failed_files) == ("failed", 1)
    Cli(env.servers).follow(failure, "retry")
    assert source.run_once().failed_files == 0
    assert source.column() == list(range(5))


def test_file_with_too_many_failed_rows_fails_alone(env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_read, "MAX_FAILED_ROWS", 3)
    write(tmp_path / "a.csv", csv(["x"] * 10))
    write(tmp_path / "b.csv", csv([10]))
    source = numbers_source(env, tmp_path)
    with source.running():
        assert source.catch_up().dead_letters == 4
        write(tmp_path / "a.csv", csv(range(10)))
        assert source.catch_up().waiting_dead_letters == 0
    assert source.column() == [10, *range(10)]


def test_rows_that_the_leader_would_reject_are_dead_letters(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a.csv", f"n,pad\n1,a\n,b\n3,{'x' * (2 << 20)}\n4,d\n")
    target = env.topic(schema=PADDED, key_column="n", config={"cleanup.policy": "compact"})
    source = file_source(env, tmp_path, target)
    source.run_once()
    assert source.column() == [1, 4]
    assert [(letter.source_offset, letter.omitted is None) for letter in source.letters()] == [(2, True), (3, False)]


@pytest.mark.slow
def test_row_that_a_changed_target_rejects_is_a_dead_letter(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a.csv", "n,pad\n1,a\n")
    target = env.topic(schema=PADDED, key_column="n")
    source = file_source(env, tmp_path, target)
    with source.running():
        source.catch_up()
        env.admin.alter_topic_config(target, {"cleanup.policy": "compact"})
        write(tmp_path / "b.csv", "n,pad\n2,b\n,c\n4,d\n")
        source.catch_up()
    assert (source.column(), len(source.letters())) == ([1, 2, 4], 1)


def test_new_column_stops_a_source_without_letters_unless_it_may_add_it(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a.csv", csv([1]))
    write(tmp_path / "b.parquet", parquet(n=[2], offset=[5]))
    write(tmp_path / "c.jsonl", '{"n": 3, "user": {"id": 1}}\n')
    write(tmp_path / "d.jsonl", '{"n": 4, "user": {"id": 2, "name": "x"}}\n')
    source = numbers_source(env, tmp_path, has_letters=False)
    failure = source.run_until_failure()
    assert "'offset'" in failure and source.column() == [1]
    Cli(env.servers).follow(failure, "alter-schema", FIELD="offset", TYPE="int64")
    assert "'user'" in source.run_until_failure()
    assert source.describe().failed_files == 1
    assert source.with_options(add_columns=True).run_once().failed_files == 0
    assert source.column("offset") == [None, 5, None, None]
    assert source.column("user")[2:] == [{"id": 1, "name": None}, {"id": 2, "name": "x"}]


def test_file_without_a_required_column_fails_as_a_whole(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a.parquet", parquet(n=[1, 2]))
    source = file_source(env, tmp_path, env.topic(schema=PADDED, key_column="pad"))
    assert source.run_once().dead_letters == 1
    assert "pad" in source.files()["a.parquet"].error


# Files that change, and stores that fail


def test_file_is_read_after_it_has_stopped_changing(env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stores, "SETTLE_S", 3600.0)
    write(tmp_path / "a.csv", "n\n1")
    source = numbers_source(env, tmp_path, poll_interval=0.05)
    with source.running() as worker:
        source.wait_until(lambda: source.describe().lag == 1, "the listing")
        assert source.states() == {"a.csv": "waiting"}
        monkeypatch.setattr("rayqueue.pipelines.sources.files.source.HANG_S", 0.0)
        write(tmp_path / "a.csv", "n\n12")
        source.wait_until(lambda: "a.csv has kept changing" in worker.report().problem, "the problem")
        monkeypatch.setattr(stores, "SETTLE_S", 0.0)
        write(tmp_path / "a.csv", "n\n12\n")
        source.catch_up()
    assert source.column() == [12]


@pytest.mark.parametrize("keeps_rows", [True, False])
def test_file_that_is_overwritten_during_its_read_is_never_mixed(
    env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keeps_rows: bool
) -> None:
    write(tmp_path / "a.csv", padded_csv(range(LARGE)))
    replacement = range(LARGE + 1) if keeps_rows else range(-LARGE, 0)
    before_read(monkeypatch, tmp_path / "a.csv", 5 << 20, lambda: write(tmp_path / "a.csv", padded_csv(replacement)))
    source = file_source(env, tmp_path, env.topic(schema=PADDED))
    source.run_once()
    numbers = source.column()
    assert numbers == list(range(len(numbers)))
    if keeps_rows:
        assert (len(numbers), source.files()) == (LARGE + 1, {})
    else:
        file = source.files()["a.csv"]
        assert file.state == "changed"
        assert 0 < file.rows == len(numbers) < LARGE


def test_vanished_file_is_reported_and_read_when_it_returns(
    env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "landing"
    write(directory / "a.csv", csv([1]))
    write(directory / "b.csv", csv([2]))
    before_read(monkeypatch, directory / "a.csv", 0, lambda: (directory / "b.csv").rename(tmp_path / "b.csv"))
    source = numbers_source(env, directory, has_letters=False)
    with source.running():
        assert source.catch_up().failed_files == 1
        assert source.states() == {"b.csv": "missing"}
        (tmp_path / "b.csv").rename(directory / "b.csv")
        assert source.catch_up().failed_files == 0
    assert source.column() == [1, 2]


def test_failed_or_empty_listing_forgets_no_file(env: Env, tmp_path: Path) -> None:
    directory = tmp_path / "landing"
    write(directory / "a.csv", csv([1]))
    source = numbers_source(env, directory, poll_interval=0.05)
    with source.running() as worker:
        source.catch_up()
        directory.rename(tmp_path / "away")
        source.wait_until(lambda: str(directory) in worker.report().problem, "the problem")
        directory.mkdir()
        source.catch_up()
        assert worker.report().problem == ""
        shutil.copy2(tmp_path / "away/a.csv", tmp_path / "copy")
        (tmp_path / "copy").rename(directory / "a.csv")
        assert source.catch_up().failed_files == 0
    assert source.column() == [1]


@pytest.mark.slow
def test_file_that_the_store_denies_delays_no_other(env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    denied = {"a.csv", "a secret.csv"}
    open_file = DirectoryFiles.open

    def open_unless_denied(store: DirectoryFiles, file: Any, *arguments: Any) -> Any:
        if file.path in denied:
            raise StoreError(f"Failed to read {file.path}: Permission denied")
        return open_file(store, file, *arguments)

    monkeypatch.setattr(DirectoryFiles, "open", open_unless_denied)
    write(tmp_path / "a.csv", csv([1]))
    write(tmp_path / "b.csv", csv([2]))
    source = numbers_source(env, tmp_path, poll_interval=0.05)
    with source.running() as worker:
        source.wait_until(lambda: source.column() == [2], "the other file")
        assert "a.csv" in worker.report().problem
        denied.remove("a.csv")
        assert source.catch_up().dead_letters == 0
        assert worker.report().problem == ""

        write(tmp_path / "a secret.csv", csv([3]))
        source.wait_until(lambda: "a secret.csv" in worker.report().problem, "the problem")
        Cli(env.servers).follow(worker.report().problem, "retry")
        assert source.catch_up().failed_files == 0
        assert worker.report().problem == ""
    assert source.column() == [2, 1]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["list_files", "open"])
def test_store_that_hangs_is_reported(env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    write(tmp_path / "a.csv", csv([1]))
    source = numbers_source(env, tmp_path)
    may_return = threading.Event()
    original = getattr(DirectoryFiles, method)
    monkeypatch.setattr(DirectoryFiles, method, lambda *arguments: may_return.wait(TIMEOUT) and original(*arguments))
    monkeypatch.setattr("rayqueue.pipelines.sources.files.source.HANG_S", 0.1)
    with source.running() as worker:
        source.wait_until(lambda: str(tmp_path) in worker.report().problem, "the problem")
        may_return.set()
        assert source.catch_up().records_out == 1


# Several workers


@pytest.mark.slow
def test_workers_that_join_and_leave_write_each_row_once_and_in_order(env: Env, tmp_path: Path) -> None:
    for index in range(4):
        write(tmp_path / f"large{index}.csv", padded_csv(range(index * LARGE, (index + 1) * LARGE)))
    source = file_source(env, tmp_path, env.topic(3, schema=PADDED))
    env.admin.create_partitions(source.spec.source, 10, force=True)  # The files keep their shards.
    total = 4 * LARGE
    with source.running(0):
        for slot in (1, 2, 1):
            with source.running(slot) as worker:
                source.wait_until(lambda worker=worker: worker.report().partitions, "the rebalance")
                write(tmp_path / f"small{total}.csv", padded_csv([total]))
                total += 1
        assert source.catch_up().records_out == total
    records = env.read(source.target)
    assert sorted(record.value["n"] for record in records) == list(range(total))
    last: dict[tuple[int, int], int] = {}
    for record in records:
        number = record.value["n"]
        if number < 4 * LARGE:
            assert number > last.get((record.partition, number // LARGE), -1)
            last[record.partition, number // LARGE] = number
    assert len({record.partition for record in records}) == 3


@pytest.mark.slow
def test_former_owner_commits_nothing(env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first worker holds its rows, and sends no heartbeats until the second one has its shards."""
    is_holding = threading.Event()
    may_write = threading.Event()
    write_checkpoint = OutputProducer.write

    def write_late(producer: OutputProducer, checkpoint: Any) -> None:
        if checkpoint.results and not is_holding.is_set():
            (worker,) = source.workers
            with worker._input._consumer.driver.lock:  # type: ignore[attr-defined]
                is_holding.set()
                assert may_write.wait(TIMEOUT)
        write_checkpoint(producer, checkpoint)

    monkeypatch.setattr(OutputProducer, "write", write_late)
    for number in range(20):
        write(tmp_path / f"{number:02}.csv", csv([number]))
    source = numbers_source(env, tmp_path)
    source.spec.consumer_settings.update(session_timeout_ms=2000)  # type: ignore[attr-defined]
    with ExitStack() as stack:
        stack.enter_context(source.running(0))
        stack.callback(may_write.set)
        assert is_holding.wait(TIMEOUT)
        stack.enter_context(source.running(1))
        source.wait_until(lambda: len(source.column()) == 20, "the second worker")
        may_write.set()
        write(tmp_path / "last.csv", csv([20]))
        source.wait_until(lambda: all(worker.report().partitions for worker in source.workers), "the rebalance")
        source.catch_up()
    assert sorted(source.column()) == list(range(21))


# Deployments


def test_deployment_rejects_what_would_lose_or_repeat_rows(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a.csv", csv([1]))
    source = numbers_source(env, tmp_path)
    source.run_once()
    assert find_target(source.spec, str(tmp_path)) is not None
    with pytest.raises(errors.ConfigError, match="Choose another name"):
        find_target(source.spec, str(tmp_path / "other"))
    env.admin.delete_topic(source.target)
    with pytest.raises(errors.ConfigError, match=source.target):
        find_target(source.spec, str(tmp_path))
    env.admin.delete_topic(source.spec.source)
    with pytest.raises(errors.ConfigError, match=source.spec.source):
        find_target(source.spec, str(tmp_path))


@pytest.mark.slow
def test_deployments_do_not_all_begin_with_the_same_partition(env: Env, tmp_path: Path) -> None:
    source = file_source(env, tmp_path, env.topic(schema=NUMBERS, partitions=8))
    for number in range(12):  # The choice is random, so two deployments usually suffice.
        write(tmp_path / f"{number}.csv", csv([number]))
        source.run_once()
        partitions = {record.partition for record in env.read(source.target)}
        if len(partitions) > 1:
            break
    assert len(partitions) > 1


def test_reset_of_the_group_repeats_no_row(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a.csv", csv([1]))
    source = numbers_source(env, tmp_path)
    source.run_once()
    env.admin.retry_files(source.name, "a.csv", "all")
    source.run_once()
    env.admin.reset_group_offsets(source.name, to="earliest")
    assert source.run_once().records_out == 2
    assert source.column() == [1, 1]


@pytest.mark.slow
def test_number_beyond_all_ranges_fails_only_its_row(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a.jsonl", '{"n": 1.5}\n')
    source = file_source(env, tmp_path)
    write(tmp_path / "b.jsonl", '{"n": 1e-9999999999999999999999}\n{"n": 2.5}\n')
    assert (source.run_once().dead_letters, source.column()) == (1, [1.5, 2.5])


def test_failed_row_that_gets_an_open_quote_fails_the_rest_of_its_file(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a.csv", "n,pad\nx,a\n")
    source = file_source(env, tmp_path, env.topic(schema=PADDED))
    with source.running():
        source.catch_up()
        write(tmp_path / "a.csv", 'n,pad\n2,"a "b" c\n3,the rest of that value\n')
        assert source.catch_up().records_out == 0


def test_root_that_a_writer_creates_again_deletes_no_document(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "root/a", "a")
    source = file_source(env, tmp_path / "root", format="binary", track_changes=True, poll_interval=0.1)
    with source.running() as worker:
        source.catch_up()
        (tmp_path / "root").rename(tmp_path / "away")
        source.wait_until(lambda: worker.report().problem, "the failed listing")
        write(tmp_path / "root/b", "b")
        source.catch_up()
    assert (source.column("bytes"), source.states()) == ([b"a", b"b"], {"a": "missing"})


def test_null_row_that_is_inserted_between_written_rows_is_reported(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a.csv", csv([1, 2]))
    source = numbers_source(env, tmp_path)
    with source.running():
        source.catch_up()
        write(tmp_path / "a.csv", csv([1, "", 2, 3]))
        source.catch_up()
    assert (source.column(), source.states()) == ([1, 2], {"a.csv": "changed"})
