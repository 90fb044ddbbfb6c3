"""A follower on the leader's host reads batches from the leader's file, as far as their entries say."""

from __future__ import annotations

from pathlib import Path

import pytest

from rayqueue.actors.replication.leader_file import read_batches
from rayqueue.protocol.index_entries import pack_entry
from tests.unit.storage.harness import batch


def test_consecutive_batches_are_read_and_a_file_that_is_shorter_is_another_one(tmp_path: Path) -> None:
    file = tmp_path / "0.arrow"
    content = b"schema"
    entries = []
    for made in (batch(0, 3), batch(3, 2), batch(5, 1)):
        message = made.header + made.body.to_pybytes()
        entries.append(pack_entry(made.entry, len(content), len(message), len(made.header)))
        content += message
    file.write_bytes(content)
    assert read_batches(str(file), b"".join(entries)).to_pybytes() == content[6:]
    first_length = len(read_batches(str(file), entries[0]))
    assert read_batches(str(file), b"".join(entries[1:])).to_pybytes() == content[6 + first_length :]
    file.write_bytes(content[:-1])
    with pytest.raises(EOFError):
        read_batches(str(file), entries[2])
