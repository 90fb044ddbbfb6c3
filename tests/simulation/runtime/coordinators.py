"""The coordinators of some internal topics, the messages to them, and the faults of both."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any

from rayqueue.errors import RayQueueError, RequestTimeout
from rayqueue.server.coordinator_runtime.records import EncodedRecord
from tests.server.replication.simulation.event_loop import EventLoop
from tests.simulation.framework import Clock, Injected, increase
from tests.simulation.runtime.leaders import InternalPartition, Leaders
from tests.simulation.runtime.process import CoordinatorProcess

CALL_TIMEOUT_S = 0.5
MAX_LATE_US = 1_500_000


class Coordinators:
    """One coordinator process for each broker. Each internal topic has one shard.

    Args:
        leaders: The model of the topics' leaders.
        topics: The names of the internal topics.
        clocks: The clock of each broker.
        on_start: Adds the runtimes to a new process.
        on_append: Receives the records of each batch that is added to one of the logs.

    Attributes:
        logs: The only partition of each topic.
        processes: The latest process of each broker.
        fault_rate: The probability that a message to or from a coordinator is lost, late or repeated.
        faulty_messages: The number of messages that this rate has affected.
    """

    def __init__(
        self,
        leaders: Leaders,
        topics: Sequence[str],
        clocks: Mapping[int, Clock],
        on_start: Callable[[CoordinatorProcess], None],
        on_append: Callable[[list[EncodedRecord]], None] = lambda _: None,
    ) -> None:
        self.logs = {topic: InternalPartition(min(clocks), on_append) for topic in topics}
        self.processes: dict[int, CoordinatorProcess] = {}
        self.fault_rate = 0.0
        self.faulty_messages = 0
        self._leaders, self._scheduler, self._random = leaders, leaders.scheduler, leaders.random
        self._clocks = clocks
        self._on_start = on_start
        self._uninformed: set[CoordinatorProcess] = set()  # A deposed coordinator among these keeps serving.
        self._loops: list[EventLoop] = []
        for topic, log in self.logs.items():
            leaders.create_topic(topic, [log])
        for broker_id in clocks:
            self.start(broker_id)

    def start(self, broker_id: int) -> None:
        """Starts a new process on a broker."""
        process = self.processes[broker_id] = CoordinatorProcess(broker_id, self._clocks[broker_id], self._leaders)
        self._loops.append(process.loop)
        self._on_start(process)
        self._publish_metadata()

    def close(self) -> None:
        """Ends all processes, and releases their tasks."""
        for loop in self._loops:
            loop.close()

    def owner(self, topic: str) -> CoordinatorProcess:
        """Returns the process on the broker that leads a topic."""
        return self.processes[self.logs[topic].leader]

    def _publish_metadata(self) -> None:
        state = self._leaders.metadata()
        for process in self.processes.values():
            if process not in self._uninformed:
                process.post(process.on_metadata, state)

    # Messages

    async def call[T](
        self,
        loop: EventLoop,
        topic: str,
        handle: Callable[[CoordinatorProcess], Awaitable[T]],
        may_be_late: bool = True,
        may_repeat: bool = True,
    ) -> T:
        """Makes one attempt to send a request to the current coordinator of a topic, or to a deposed one.

        Args:
            loop: The loop of the sender.
            topic: The internal topic.
            handle: Handles the request in a coordinator's process.
            may_be_late: Whether the request can arrive after the attempt has failed.
            may_repeat: Whether it can arrive a second time.
        """
        response, random = loop.create_future(), self._random
        targets = [one for one in self.processes.values() if one is self.owner(topic) or one in self._uninformed]
        target = random.choice(targets)

        def complete(outcome: Any) -> None:
            if not response.done():
                response.set_result(outcome)

        async def serve() -> None:
            try:
                outcome: Any = await handle(target)
            except RayQueueError as error:
                outcome = error
            self._transmit(True, loop.call_soon, complete, outcome)

        def receive() -> None:
            target.spawn(serve())

        self._transmit(may_be_late, target.post, receive)
        if may_repeat and random.random() < self.fault_rate:
            self._scheduler.after(random.randrange(MAX_LATE_US), target.post, receive)
        timer = loop.call_later(CALL_TIMEOUT_S, complete, RequestTimeout("The coordinator did not respond."))
        try:
            outcome = await response
        finally:
            timer.cancel()
        if isinstance(outcome, RayQueueError):
            raise outcome
        return outcome

    def _transmit(self, may_be_late: bool, *action: Any) -> None:
        delay_us = self._random.randint(100, 2_000)
        if self._random.random() < self.fault_rate:
            self.faulty_messages += 1
            if not may_be_late or self._random.random() < 0.3:
                return
            delay_us = int(self._random.random() ** 2 * MAX_LATE_US)
        self._scheduler.after(delay_us, *action)

    # Faults

    def faults(self) -> dict[str, Callable[[], Injected | None]]:
        """Returns the function that injects each kind of fault."""
        return {
            "kill coordinator": self._kill,
            "pause coordinator": self._pause,
            "deposed coordinator": self._depose,
            "failing appends": self._fail_appends,
            "state compaction": self._compact,
            "faulty coordinator messages": self._disturb_messages,
        }

    def lose_power(self) -> Callable[[], None]:
        """Cuts the power of all coordinators and of all replicas of their logs. Returns the function that restarts."""
        victims = [process for process in self.processes.values() if process.alive]
        for process in victims:
            process.loop.kill()
        for log in self.logs.values():
            log.lose_power(self._random)
            log.elect(self._random.choice(list(self.processes)))

        def restart() -> None:
            for process in victims:
                self.start(process.broker_id)

        return restart

    def _some_owner(self) -> CoordinatorProcess:
        return self.owner(self._random.choice(list(self.logs)))

    def _replace(self, process: CoordinatorProcess) -> None:
        others = [broker_id for broker_id in self.processes if broker_id != process.broker_id]
        for log in self.logs.values():
            if log.leader == process.broker_id:
                log.elect(self._random.choice(others))
        self._publish_metadata()

    def _kill(self) -> Injected | None:
        process = self._some_owner()
        if not process.alive:
            return None
        process.loop.kill()
        if self._random.random() < 0.8:
            self._replace(process)
        return Injected(f"killed coordinator {process.broker_id}", partial(self.start, process.broker_id))

    def _pause(self) -> Injected | None:
        process = self._some_owner()
        if process.paused or not process.alive:
            return None
        process.pause()
        if self._random.random() < 0.5:
            self._replace(process)
        return Injected(f"paused coordinator {process.broker_id}", process.resume)

    def _depose(self) -> Injected:
        def heal() -> None:
            self._uninformed.discard(process)
            self._publish_metadata()

        process = self._some_owner()
        self._uninformed.add(process)
        self._replace(process)
        return Injected(f"deposed coordinator {process.broker_id} without its knowledge", heal)

    def _fail_appends(self) -> Injected:
        leaders, rate = self._leaders, self._random.choice(("reject_rate", "loss_rate", "delay_rate"))
        setattr(leaders, rate, 0.1)
        proof = increase(lambda: leaders.faulty_appends, "appends")
        return Injected(f"raised the {rate} of appends", partial(setattr, leaders, rate, 0.0), proof)

    def _compact(self) -> Injected:
        removed = sum(log.compact(self._random) for log in self.logs.values())
        return Injected("compacted the coordinators' state", proof=lambda: f"{removed} records" if removed else "")

    def _disturb_messages(self) -> Injected:
        self.fault_rate = 0.3
        proof = increase(lambda: self.faulty_messages, "messages")
        return Injected("disturbed the coordinators' messages", partial(setattr, self, "fault_rate", 0.0), proof)
