"""The base class of the features. It runs the workers, and checks what holds for every feature."""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, ClassVar, NamedTuple

import pyarrow as pa

from rayqueue import Acl, errors
from rayqueue.common.util.error_text import causes
from rayqueue.testing import InProcessCluster, wait_until
from tests.ordinary_events.world import GROUP, PARTITIONS, PASSWORD, SOURCE, TIMEOUT, World, expire

# The shortened periods of an impatient application.
_IMPATIENT_CLIENT = {"request_timeout_ms": 1000, "retry_backoff_max_ms": 100}
_IMPATIENT_MEMBER = {"session_timeout_ms": 1500, "heartbeat_interval_ms": 100}
_IMPATIENT_PRODUCER = {"delivery_timeout_ms": 1000, "max_block_ms": 1000, "transaction_timeout_ms": 1500}


class Reported(NamedTuple):
    """The work stops without damage, and the status names the cause.

    Attributes:
        text: A part of the finding.
        ends_workers: Whether the workers end with an error. Otherwise they continue once the cause is gone.
    """

    text: str
    ends_workers: bool = False


class Worker(threading.Thread):
    """Stands for one process of the application.

    Attributes:
        number: It is unique among the running workers. A worker that replaces another one has the same number.
        error: The exception that has ended the worker, or None.
        on_stop: Interrupts the work. The feature sets it if checking `is_stopping` is not enough.
    """

    def __init__(self, number: int, work: Callable[[Worker], None]) -> None:
        super().__init__(daemon=True)
        self.number = number
        self.is_stopping = False
        self.error: Exception | None = None
        self.on_stop: Callable[[], None] = lambda: None
        self._work = work

    def run(self) -> None:
        try:
            self._work(self)
        except Exception as error:
            self.error = error

    def ask_to_stop(self) -> None:
        self.is_stopping = True
        self.on_stop()


class Feature(ABC):
    """An application that produces one result for each record of the source.

    Args:
        report: How the event stops the application, or None if the application must continue without help.

    Attributes:
        may_repeat: Whether a record may have several results. An event sets it if it excuses that.
        settings: The arguments that an event adds to the main client of the workers that start from now on.
        producer_overrides: The same for their producers.
        was_reported: Whether the status has contained the text of `report`.
    """

    source: ClassVar[str] = SOURCE
    stored_topic: ClassVar[str] = SOURCE  # The topic that has all records, and whose restore someone tests.
    has_group: ClassVar[bool] = True  # Whether the workers are the members of a consumer group.
    has_retention: ClassVar[bool] = True  # Whether the source's retention deletes records that are still waiting.
    is_exactly_once: ClassVar[bool] = True
    has_workers: ClassVar[bool] = True  # Otherwise the cluster does the work.
    runs_user_code: ClassVar[bool] = True  # Whether the work calls the world's dependency.
    isolates_failures: ClassVar[bool] = False  # Whether other records get results while one keeps failing.
    ends_at_rollback: ClassVar[bool] = False  # Whether the user's code has the clients that a rollback ends.
    needs_tiering: ClassVar[bool] = False
    # The permissions of the application's user, as the arguments of `Acl` without the user.
    permissions: ClassVar[tuple[str, ...]] = (f"read topic {SOURCE}", f"read group {GROUP}")

    def __init__(self, world: World, report: Reported | None) -> None:
        self.world = world
        self.report = report
        self.was_reported = False
        self.may_repeat = world.setup.is_impatient and not self.is_exactly_once
        self.settings: dict[str, Any] = {}
        self.producer_overrides: dict[str, Any] = {}
        self._workers: list[Worker] = []
        if world.setup.has_users:
            world.admin.create_user("application", PASSWORD)
            world.admin.create_acls([Acl("application", *permission.split()) for permission in self.permissions])

    # What a feature defines

    @abstractmethod
    def work(self, worker: Worker) -> None:
        """Runs one worker until it is asked to stop, in the way that the feature's guide shows."""

    @abstractmethod
    def results(self) -> list[int]:
        """Returns the id of each result."""

    def check(self) -> None:
        """Checks the invariants, once the application has caught up."""
        counts = Counter(self.results())
        assert self.world.expected <= counts.keys()
        assert None not in counts, "A tombstone has become a row of nulls."
        assert self.may_repeat or [number for number, count in counts.items() if count > 1] == []

    def feed(self, **columns: Any) -> set[int]:
        """Gives the application new input, and returns its ids. `columns` has further values."""
        return self.world.feed(**columns)

    def status_text(self) -> str:
        """Returns the part of `rayqueue status` in which the feature's problems must appear."""
        return " ".join(self.world.problems())

    def intrusions(self, guest: dict[str, Any]) -> list[Callable[[], object]]:
        """Returns further calls that must be denied to a user with these settings and no right to the application."""
        return []

    def rehearse(self, trial: InProcessCluster) -> None:  # noqa: B027
        """Runs a copy of the application on a read-only restore of the source, if the two could affect each other."""

    def dependency_down(self) -> AbstractContextManager[None]:
        """Makes the outside service that the feature needs fail for the duration of a block."""
        return self.world.dependency.being("down")

    def add_source_column(self) -> None:
        """Adds the column `note` to the input."""
        self.world.origin.admin.alter_topic_schema(SOURCE, add={"note": pa.string()})

    def add_source_partition(self) -> None:
        self.world.origin.admin.create_partitions(SOURCE, PARTITIONS + 1)

    def expire_source(self) -> None:
        """Lets retention delete all input. For a queue, that topic is a witness."""
        if self.source != SOURCE:
            self.world.expected -= self.world.feed()
        expire(self.world.admin, {SOURCE, self.source})

    def reset_connections(self) -> None:
        with self.world.cluster.cut_client_link(0):
            pass

    def start_after_restore(self) -> None:
        """Starts the application in a cluster that has restored the tiered topics, which have lost their groups."""
        self.may_repeat = self.has_workers
        if self.has_workers:
            self.world.admin.reset_group_offsets(GROUP, topics=[SOURCE])
        self.scale(1)

    def continue_after_rollback(self, lost_ids: set[int]) -> None:
        """Forgets the input that the backup lacks, and restarts the workers that the rollback ends."""
        self.world.expected -= lost_ids
        self.may_repeat = not self.is_exactly_once
        if self.ends_at_rollback:
            wait_until(lambda: all(worker.error for worker in self._workers), TIMEOUT, "the workers to end")
            for worker in self._workers:
                assert any(isinstance(cause, errors.ClusterRolledBack) for cause in causes(worker.error)), worker.error
            self._workers = [self._start_worker(worker.number) for worker in self._workers]

    def client_settings(self) -> dict[str, Any]:
        return _IMPATIENT_CLIENT if self.world.setup.is_impatient else {}

    def member_settings(self) -> dict[str, Any]:
        impatient = _IMPATIENT_CLIENT | _IMPATIENT_MEMBER if self.world.setup.is_impatient else {}
        return self.world.connection | impatient | self.settings

    def producer_settings(self) -> dict[str, Any]:
        impatient = _IMPATIENT_CLIENT | _IMPATIENT_PRODUCER if self.world.setup.is_impatient else {}
        return impatient | self.producer_overrides

    # What an event does

    def scale(self, count: int) -> None:
        """Starts workers, or stops them gracefully."""
        surplus, self._workers = self._workers[count:], self._workers[:count]
        for worker in surplus:
            worker.ask_to_stop()
        for worker in surplus:
            worker.join(TIMEOUT)
            assert not worker.is_alive()
        _raise_errors(surplus)
        while len(self._workers) < count:
            self._workers.append(self._start_worker(len(self._workers)))

    def redeploy(self) -> None:
        """Replaces the workers one after another."""
        for number, worker in enumerate(self._workers):
            worker.ask_to_stop()
            worker.join(TIMEOUT)
            assert not worker.is_alive()
            _raise_errors([worker])
            self._workers[number] = self._start_worker(number)

    def wait_for(self, condition: Callable[[], object], description: str) -> None:
        """Waits for a condition, and fails if a worker ends with an error in the meantime."""
        wait_until(lambda: _raise_errors(self._workers) or condition(), TIMEOUT, description)

    def wait_for_members(self) -> None:
        """Waits until all workers have joined the group, and have their share of the partitions."""

        def is_stable() -> bool:
            listed = [group for group in self.world.admin.list_groups() if group.group == GROUP]
            return [(group.state, group.members) for group in listed] == [("Stable", len(self._workers))]

        if self.has_workers:
            self.wait_for(is_stable, "all workers to join")

    def catch_up(self) -> None:
        """Waits until every record has a result."""
        self.wait_for(lambda: self.world.expected <= set(self.results()), "a result for every record")

    def keep_working(self, **columns: Any) -> None:
        """Writes new records, and waits for their results."""
        self.feed(**columns)
        self.catch_up()

    def expect_report(self) -> None:
        """Waits until the status names the cause, unless the application must continue without help."""
        if self.report is not None:
            text = self.report.text
            wait_until(lambda: text in self.status_text(), TIMEOUT, f"the status to contain {text!r}")
            self.was_reported = True
            if self.report.ends_workers:
                wait_until(lambda: all(worker.error for worker in self._workers), TIMEOUT, "the workers to end")

    def follow_advice(self) -> None:
        """Starts the workers again if the reported problem has ended them."""
        if self.report is not None and self.report.ends_workers:
            self._workers = [self._start_worker(worker.number) for worker in self._workers]

    def _start_worker(self, number: int) -> Worker:
        worker = Worker(number, self.work)
        worker.start()
        return worker


def _raise_errors(workers: list[Worker]) -> None:
    for worker in workers:
        if worker.error is not None:
            raise AssertionError(f"Worker {worker.number} has failed.") from worker.error
