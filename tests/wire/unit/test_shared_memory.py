"""Shared memory passes batches intact, and neither side can make the other access anything else."""

from __future__ import annotations

import gc
import mmap
import os
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest

from rayqueue.errors import ProtocolError
from rayqueue.net import shared_memory
from rayqueue.net.shared_memory import ClientMemory, ServerMemory
from rayqueue.protocol.replica import ProduceBatch, SharedMemory

SIZE = 1 << 20

pytestmark = pytest.mark.skipif(not hasattr(os, "memfd_create"), reason="only Linux has sealed memory")


@pytest.fixture
def server() -> Iterator[ServerMemory]:
    made = ServerMemory(SIZE)
    yield made
    made.close()


@pytest.fixture
def client(server: ServerMemory) -> ClientMemory:
    return ClientMemory(server.offer)


def header(position: int = 0, size: int = 0) -> ProduceBatch:
    return ProduceBatch(b"t" * 16, 0, 0, -1, -1, -1, 1, 0, 0, 0, 0, 0, position, size)


def table(rows: int, fill: bytes = b"x") -> pa.RecordBatch:
    return pa.record_batch({"value": pa.array([fill * 100] * rows, pa.binary())})


def test_server_reads_what_the_client_wrote(server: ServerMemory, client: ClientMemory) -> None:
    batches = [table(100, fill) for fill in (b"a", b"b", b"c")]
    written = [client.write(batch) for batch in batches]
    for batch, message in zip(batches, written, strict=True):
        description = header()
        assert message is not None
        assert client.refer(description, message)
        (row,) = server.copy_batches([description], [])
        assert row == batch.serialize().to_pybytes()


def test_sliced_batches_are_written_as_arrow_would(client: ClientMemory) -> None:
    batch = table(100).slice(3, 50)
    message = client.write(batch)
    assert message is not None
    assert message.equals(batch.serialize())


def test_space_is_reused_after_the_last_reference_is_dropped(client: ClientMemory) -> None:
    batch = table(2000)
    held = []
    while (message := client.write(batch)) is not None:
        held.append(message)
    assert len(held) == SIZE // (batch.serialize().size + batch.schema.serialize().size)
    addresses = [message.address for message in held]
    part = held[1].slice(8, 16)
    del held[1], message
    assert client.write(batch) is None  # A slice still refers to the space.
    del part
    again = client.write(batch)
    assert again is not None
    assert again.address == addresses[1]
    assert all(message.equals(batch.serialize()) for message in held)


@pytest.mark.slow
def test_a_buffer_outlives_both_ends(server: ServerMemory) -> None:
    client = ClientMemory(server.offer)
    batch = table(100)
    message = client.write(batch)
    (row,) = server.copy_batches([header(message.address - client._address, message.size)], [])  # type: ignore[union-attr]
    del client
    gc.collect()
    assert message is not None
    assert message.equals(batch.serialize())
    assert row == message.to_pybytes()


def test_close_releases_the_memory_without_garbage_collection() -> None:
    memory = ServerMemory(SIZE)
    assert memory.offer.name in Path("/proc/self/maps").read_text()
    memory.close()
    assert memory.offer.name not in Path("/proc/self/maps").read_text()


def test_buffer_outside_the_memory_is_not_referenced(client: ClientMemory) -> None:
    description = header()
    assert not client.refer(description, pa.py_buffer(b"elsewhere"))
    assert (description.position, description.size) == (0, 0)


@pytest.mark.parametrize(
    ("position", "size"),
    [(-8, 8), (SIZE, 8), (SIZE - 8, 16), (1 << 62, 8), (0, SIZE + 8), (0, -1), (0, 1 << 62)],
)
def test_range_outside_the_memory_is_rejected(server: ServerMemory, position: int, size: int) -> None:
    with pytest.raises(ProtocolError):
        server.copy_batches([header(position, size)], [])


def test_ranges_cannot_exceed_the_memory_in_total(server: ServerMemory) -> None:
    with pytest.raises(ProtocolError):
        server.copy_batches([header(0, SIZE // 2)] * 3, [])


@pytest.mark.parametrize("sent", [0, 2])
def test_each_batch_needs_exactly_one_buffer(server: ServerMemory, sent: int) -> None:
    with pytest.raises(ProtocolError):
        server.copy_batches([header(), header(0, 8)], [pa.py_buffer(b"row")] * sent)


def test_the_memory_cannot_be_shortened_under_the_server(server: ServerMemory) -> None:
    fd = os.open(f"/proc/{server.offer.pid}/fd/{server.offer.fd}", os.O_RDWR)
    try:
        for size in (0, SIZE - 4096, SIZE + 4096):
            with pytest.raises(PermissionError):
                os.ftruncate(fd, size)
        mapped = mmap.mmap(fd, SIZE)
        mapped[SIZE - 8 :] = b"end here"
    finally:
        os.close(fd)
    (row,) = server.copy_batches([header(SIZE - 8, 8)], [])
    assert row == b"end here"


def test_another_file_with_that_number_is_not_touched(server: ServerMemory, tmp_path: Path) -> None:
    path = tmp_path / "precious"
    path.write_bytes(b"do not map")
    with path.open("r+b") as file:
        for name in (server.offer.name, f"memfd:{server.offer.name}", str(path)):
            with pytest.raises(ValueError):
                ClientMemory(SharedMemory(os.getpid(), file.fileno(), SIZE, name))


def test_closed_memory_and_wrong_size_are_rejected(server: ServerMemory) -> None:
    offer = server.offer
    with pytest.raises(ValueError, match="size"):
        ClientMemory(SharedMemory(offer.pid, offer.fd, SIZE * 2, offer.name))
    gone = ServerMemory(SIZE)
    gone.close()
    with pytest.raises((OSError, ValueError)):
        ClientMemory(gone.offer)


def test_a_system_without_sealed_memory_shares_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(shared_memory.os, "memfd_create")
    with pytest.raises(OSError):
        ServerMemory()
