"""Scripted faults of a journal and of its logs, on one broker with one replica actor and no other copy.

The checker verifies after each start that a log has all records that its replica had counted as synced.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from random import Random

import pytest

from rayqueue.server.storage.journal_file import HEADER_BYTES
from tests.server.replication.simulation.broker import JOURNALS, log_directory
from tests.server.replication.simulation.file_system import File
from tests.server.replication.simulation.world import World

BOTH = (0, 1)


class OneBroker(World):
    """A world with two partitions, and methods that run until their step is complete."""

    def __init__(self) -> None:
        super().__init__(Random(0), {"min.insync.replicas": 1}, 2, 1, replication_factor=1, pool_size=2)
        self.broker = self.brokers[1]
        self.broker.pool_size = 1  # The partitions were placed in different slots.
        for index in BOTH:
            self.new_producer(index, index)

    def produce(self, index: int) -> None:
        """Sends a batch until it is acknowledged."""
        producer = self.producers[index]
        batch = producer.build([producer.random_record()])
        for _ in range(50):
            if isinstance(self.complete(producer.send([batch]))[0], int):
                return
            self.run_for(0.1)
        raise AssertionError(f"Partition {index} has not acknowledged the batch.")

    def produce_until(self, indexes: tuple[int, ...], condition: Callable[[], object]) -> None:
        for _ in range(100):
            if condition():
                return
            for index in indexes:
                self.produce(index)
            self.run_for(0.1)
        raise AssertionError(f"The condition was not met. The journals are {self.broker.journals}.")

    def needs_journal(self, index: int) -> bool:
        """Returns whether a log has acknowledged records that only the journal has made durable."""
        partition = self.broker.replicas[index].partition
        return partition is not None and partition.log.flushed_offset < partition.high_watermark

    def restart(self, loses_power: bool) -> list[bool]:
        """Restarts the broker, and returns whether each log is suspect."""
        if loses_power:
            self.broker.lose_power(may_lose_acknowledged=False)
        self.broker.kill()
        self.broker.start()
        assert self.run_until(lambda: self.broker.partitions and not any(self._are_opening()))
        return [bool(replica.partition.health.suspect) for replica in self.broker.replicas]

    def _are_opening(self) -> list[bool]:
        return [partition.unified_log.busy for partition in self.broker.partitions]


@pytest.fixture
def world() -> Iterator[OneBroker]:
    """A broker whose journal has the only durable copy of some records of both logs."""
    with OneBroker() as world:
        world.converge()
        world.produce_until(BOTH, lambda: all(map(world.needs_journal, BOTH)))
        yield world


def test_failing_journal_is_replaced_and_harms_no_log(world: OneBroker) -> None:
    broker, (old,) = world.broker, world.broker.journals
    broker.files.has_io_error = lambda path: path.startswith(JOURNALS)
    world.produce_until(BOTH, lambda: broker.files.errors >= 2)  # The creation of a new journal has failed too.
    assert [broker.journal_of(index) for index in BOTH] == [None, None]
    broker.files.has_io_error = None
    world.produce_until(BOTH, lambda: all(map(world.needs_journal, BOTH)) and old not in broker.journals)
    assert world.restart(loses_power=True) == [False, False]
    world.converge()


@pytest.mark.parametrize("fault", ["error", "hang"])
def test_log_that_cannot_be_flushed_keeps_its_journal_and_does_not_stop_the_other_log(
    world: OneBroker, fault: str
) -> None:
    broker, (old,) = world.broker, world.broker.journals
    if fault == "error":
        broker.files.has_io_error = lambda path: path.startswith(log_directory(0))
    else:
        broker.hanging_directory = log_directory(0)
    world.produce_until((1,), lambda: broker.journal_of(1) not in (None, old) and world.needs_journal(1))
    world.run_for(2.0)
    assert broker.journal_of(0) == old and old in broker.journals

    broker.files.has_io_error, broker.hanging_directory = None, ""
    world.restart(loses_power=True)
    assert all(replica.partition.log.end_offset == replica.synced_offset for replica in broker.replicas)
    assert world.run_until(lambda: not broker.journals)


def test_journal_stays_until_a_slow_replay_in_another_replica_actor_has_finished(world: OneBroker) -> None:
    broker, (old,) = world.broker, world.broker.journals
    broker.lose_power(may_lose_acknowledged=False)
    broker.pool_size, broker.hanging_directory = 2, log_directory(1)
    broker.start()
    world.run_for(2.0)
    assert [broker.journal_of(index) for index in BOTH] == [None, old] and broker.journals == [old]
    broker.hanging_directory = ""
    world.converge()
    assert world.run_until(lambda: not broker.journals)


def test_replay_on_a_full_disk_is_repeated_when_there_is_room(world: OneBroker) -> None:
    world.broker.files.full = True
    assert world.restart(loses_power=True) == [False, False]
    world.run_for(1.0)
    world.broker.files.full = False
    world.converge()


def remove(world: OneBroker, path: str, file: File) -> None:
    world.broker.files.unlink_durably(path)


def shorten(world: OneBroker, path: str, file: File) -> None:
    del file.data[HEADER_BYTES + 10 :]


def damage_first_frame(world: OneBroker, path: str, file: File) -> None:
    file.data[HEADER_BYTES + 20] ^= 1


@pytest.mark.parametrize("loses_power", [True, False])
@pytest.mark.parametrize("damage", [remove, shorten, damage_first_frame])
def test_damaged_journal_makes_its_logs_suspect_only_after_a_power_failure(
    world: OneBroker, damage: Callable[[OneBroker, str, File], None], loses_power: bool
) -> None:
    _, (path, file) = world.broker.files.walk(JOURNALS)
    damage(world, path, file)
    file.write_back()
    assert world.restart(loses_power) == [loses_power, loses_power]


def test_clean_shutdown_leaves_no_journal(world: OneBroker) -> None:
    world.broker.stop()
    assert world.run_until(lambda: world.broker.has_stopped_cleanly)
    assert not world.broker.journals
    assert world.restart(loses_power=True) == [False, False]
