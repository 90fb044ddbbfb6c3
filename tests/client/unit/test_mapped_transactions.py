"""What a consumer of compressed files knows about aborted transactions, in virtual time."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from rayqueue.client.consumer.fetch_buffer import FetchBuffer
from rayqueue.common.format.batch_header import TRANSACTIONAL
from rayqueue.common.format.log.transactions import AbortedTransaction
from rayqueue.common.protocol.replica import FetchPart, FetchPartition, FetchResponse
from rayqueue.errors import OffsetOutOfRange
from rayqueue.server.storage.compression import compress_segment
from tests.client.unit.fake_network import FakeTransport
from tests.client.unit.scripted_replicas import Cluster, Session, local_directory
from tests.server.storage.unit import harness

END = 20
ABORTED = AbortedTransaction(producer_id=1, first_offset=2, marker_offset=4)
COMMITTED = [0, 1, *range(4, END)]


class MappedCluster(Cluster):
    """Replicas on the consumer's host, whose log is a compressed segment with the transaction `ABORTED`.

    Like a real subscription, each one sends every transaction that ends at or after its first offset once.

    Attributes:
        aborted: The aborted transactions. A test can add some that follow the end of the files.
    """

    def __init__(self, root: Path) -> None:
        super().__init__(end=END)
        self.aborted = [ABORTED]
        self.directories = dict.fromkeys((10, 11), local_directory(root))
        self.log = log = harness.open_log(harness.log_directory(root))
        producers = [ABORTED.producer_id if offset not in COMMITTED else 2 for offset in range(END)]
        log.append([harness.batch(at, producer=one, attributes=TRANSACTIONAL) for at, one in enumerate(producers)], 0)
        log.roll()
        log.high_watermark = END
        assert compress_segment(log, log.segments[0])

    def _push(self, transport: FakeTransport, session: Session, wanted: FetchPartition) -> None:
        aborted = [one for one in self.aborted if one.marker_offset >= wanted.offset]
        wanted.offset = max(wanted.offset, self.aborted[-1].marker_offset + 1)
        part = FetchPart(wanted.subscription, self.end, 0, self.epoch, path=self.log.directory, aborted=aborted)
        transport.respond(session.stream, FetchResponse([part]))

    @property
    def buffer(self) -> FetchBuffer:
        return self.core.subscriptions.assignment["t", 0].buffer

    def abort_another_transaction(self) -> None:
        self.aborted.append(AbortedTransaction(3, END, END + 1))
        self.append(0)

    def read_again(self) -> list[int]:
        """Reads the partition from its start. After the first record, the consumer drops the decompressed bytes."""
        self.network.run(self.core.seek(None, 0))
        first = self.poll(1)
        self.buffer.drop_run()
        return first + self.poll()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MappedCluster]:
    cluster = MappedCluster(tmp_path)
    yield cluster.start()
    cluster.network.scheduler.cancel_all()


def test_seek_within_the_buffer_keeps_the_aborted_transactions_and_the_subscription(cluster: MappedCluster):
    assert cluster.poll(5) == COMMITTED[:5]
    cluster.abort_another_transaction()
    assert cluster.read_again() == COMMITTED
    assert [list(session.subscriptions) for session in cluster.sessions.values()] == [[1]]


def test_rows_that_wait_for_an_exact_batch_are_read_again_without_aborted_records(cluster: MappedCluster):
    assert cluster.collector.take_batch(END, None) is None
    cluster.abort_another_transaction()
    for paused in (True, False):
        cluster.network.run(cluster.core.set_paused(None, paused))
    assert cluster.poll(1) == [0]
    cluster.buffer.drop_run()
    assert cluster.poll() == COMMITTED[1:]


def test_seek_below_the_start_of_a_new_subscription_requests_the_aborted_transactions(cluster: MappedCluster):
    cluster.append(-10)
    assert cluster.collector.take_batch(len(COMMITTED), ("offset",)) is None
    cluster.network.open_transports(10)[0].disconnect()
    cluster.append(10)
    assert cluster.take_batch(len(COMMITTED)) == COMMITTED
    assert len(cluster.buffer.consumed) == 2  # The buffer has the batches from both subscriptions.
    assert cluster.read_again() == COMMITTED
    assert all(wanted.mapped for session in cluster.sessions.values() for wanted in session.subscriptions.values())


def test_buffer_forgets_the_transactions_of_deleted_records_and_never_reads_them(cluster: MappedCluster):
    buffer = cluster.buffer
    for offset in range(10, 1000, 2):  # The consumer does not poll, while retention deletes the records.
        buffer.add_aborted([(3, offset, offset + 1)], log_start=offset)
    assert len(buffer._aborted.ordered) <= 3
    with pytest.raises(OffsetOutOfRange):
        buffer.read_mapped(0, 1 << 20, log_start=0)
