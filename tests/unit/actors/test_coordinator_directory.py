"""Where a coordinator looks for the others after a restart."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from rayqueue.actors.coordination.directory import CoordinatorDirectory
from rayqueue.actors.options import CoordinatorOptions
from rayqueue.config.broker import BrokerConfig
from rayqueue.coordination.metadata import CoordinatorRecord, MetadataImage
from rayqueue.errors import StorageError
from rayqueue.storage.files import OsFiles


@contextmanager
def started(path: Path) -> Iterator[CoordinatorDirectory]:
    directory = CoordinatorDirectory(OsFiles(), CoordinatorOptions("c", str(path), "", "", BrokerConfig.parse(None)))
    assert directory.acquire(threading.Event(), lambda _: None)
    try:
        yield directory
    finally:
        directory.release()


def image(*hosts: str) -> MetadataImage:
    """Coordinator 1 has registered on these hosts, one after the other."""
    made = MetadataImage()
    for host in hosts:
        made.replay(CoordinatorRecord(1, "directory", f"process on {host}", host, 1, "node"))
    return made


def test_a_log_that_is_replayed_does_not_bring_back_old_addresses(tmp_path: Path) -> None:
    with started(tmp_path) as directory:
        directory.note(image("first", "second"))
    with started(tmp_path) as directory:
        directory.meet({1: ("third", 1)})
        directory.note(image("first"))  # its snapshot
        assert directory.addresses == {1: ("third", 1)}
    with started(tmp_path) as directory:
        assert directory.addresses == {1: ("second", 1)}
        directory.meet({1: ("third", 1)})
        directory.note(image("first", "second"))
        assert directory.addresses == {1: ("third", 1)}
        directory.note(image("first", "second", "fourth"))
        assert directory.addresses == {1: ("fourth", 1)}


def test_the_file_of_earlier_versions_is_read_and_keeps_its_shape(tmp_path: Path) -> None:
    with started(tmp_path) as directory:
        file = directory.path / "peers.json"
    file.write_text('{"1": ["first", 1]}')
    with started(tmp_path) as directory:
        assert directory.addresses == {1: ("first", 1)}
        directory.note(image("first", "second"))
    assert json.loads(file.read_text()) == {"1": ["second", 1]}


@pytest.mark.parametrize("unwritten", ["peers.json", "peers-end.json"])
def test_a_crash_before_either_file_is_made_up_for_by_the_log(tmp_path: Path, unwritten: str) -> None:
    with started(tmp_path) as directory:
        directory.note(image("first"))
        obstacle = directory.path / f"{unwritten}.new"
        obstacle.mkdir()
        with pytest.raises(StorageError):
            directory.note(image("first", "first", "second"))
        obstacle.rmdir()
    with started(tmp_path) as directory:
        directory.meet({1: ("met", 1)})
        directory.note(image("first", "first"))  # its snapshot
        assert directory.addresses == {1: ("met", 1)}
        directory.note(image("first", "first", "second"))
        assert directory.addresses == {1: ("second", 1)}
