"""Other Unix users cannot read backups and tiered stores, even in a directory that is open to them."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from rayqueue.common.format.backup import BackupStore
from rayqueue.common.format.tiered.store import open_store
from rayqueue.testing import InProcessCluster
from tests.support.env import Env
from tests.support.iceberg_support import WITH_TABLE, wait_for_table
from tests.support.tiering_support import SETTINGS


@pytest.fixture(autouse=True)
def usual_umask() -> Iterator[None]:
    previous = os.umask(0o022)
    yield
    os.umask(previous)


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def permissions_in(directory: Path) -> set[int]:
    return {mode_of(path) & 0o777 for path in directory.rglob("*")}


def test_existing_directory_keeps_its_mode_and_gets_private_objects(tmp_path: Path):
    tmp_path.chmod(0o755)
    for key in ("marker", "topic/0/data"):
        open_store(str(tmp_path)).create(key, b"")
    assert (mode_of(tmp_path), permissions_in(tmp_path)) == (0o755, {0o700, 0o600})


def test_new_store_and_backup_are_private_in_a_shared_directory(tmp_path: Path):
    tmp_path.chmod(0o2775)
    open_store(f"{tmp_path}/parent/new").create("topic/data", b"")
    BackupStore.open(str(tmp_path)).create("one", b"")
    assert permissions_in(tmp_path) == {0o700, 0o600}


def test_store_is_shared_with_its_group_whatever_the_umask_is(tmp_path: Path):
    tmp_path.chmod(0o2750)
    os.umask(0o077)
    open_store(str(tmp_path)).create("topic/0/data", b"")
    assert permissions_in(tmp_path) == {0o750, 0o640}


def test_write_protects_readable_objects_and_leaves_other_directories_alone(tmp_path: Path):
    for name in ("objects", "holiday"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "old").touch()
    BackupStore.open(str(tmp_path)).create("new", b"")
    assert (mode_of(tmp_path / "objects"), mode_of(tmp_path / "holiday")) == (0o700, 0o755)


def test_file_system_with_fixed_permissions_gets_the_object_and_a_warning(tmp_path: Path, monkeypatch, caplog):
    def refuse(*_):
        raise OSError(errno.EPERM, "Operation not permitted")

    (tmp_path / "objects").mkdir()
    monkeypatch.setattr(os, "chmod", refuse)
    for name in ("one", "two"):
        BackupStore.open(str(tmp_path)).create(name, b"")
    assert sorted(os.listdir(tmp_path / "objects")) == ["one", "two"]
    assert len([record for record in caplog.records if str(tmp_path) in record.getMessage()]) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "expected"), [(0o755, {0o700, 0o600}), (0o2755, {0o750, 0o640})])
def test_only_the_setgid_bit_shares_a_tiered_store_and_its_tables(tmp_path: Path, mode: int, expected: set[int]):
    store = tmp_path / "store"
    store.mkdir()
    store.chmod(mode)
    config = SETTINGS | {"remote.storage.uri": store}
    with InProcessCluster(tmp_path / "data", config=config) as cluster, closing(Env(cluster)) as env:
        topic = env.topic(config=WITH_TABLE)
        env.fill(topic, 3)
        wait_for_table(env, topic, 3)
    assert (mode_of(store), permissions_in(store)) == (mode, expected)
