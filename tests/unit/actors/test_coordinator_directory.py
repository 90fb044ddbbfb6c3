"""Where a coordinator looks for the others after a restart."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from rayqueue.actors.coordination.directory import CoordinatorDirectory
from rayqueue.actors.options import CoordinatorOptions
from rayqueue.config.broker import BrokerConfig
from rayqueue.coordination.image import MetadataImage
from rayqueue.coordination.records import CoordinatorRecord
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
