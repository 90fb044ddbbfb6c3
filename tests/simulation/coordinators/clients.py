"""Who asks the simulated coordinators, again and again until one answers, and what must hold of the answers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import count
from random import Random
from typing import Any

from rayqueue.coordination.controller import Call
from rayqueue.coordination.node import Respond
from rayqueue.errors import RayQueueError
from rayqueue.protocol.controller import (
    AllocateProducerIds,
    CreateTopicsRequest,
    MetadataRequest,
    MetadataResponse,
    NamedError,
    ProducerIdBlock,
    TopicSpec,
    TopicsResponse,
)
from rayqueue.testing.simulation.scheduler import Scheduler
from tests.simulation.coordinators.node import Coordinator

RETRY_US = 150_000
THINK_US = 400_000


class Clients:
    """Attributes:
    topics: whose creation was acknowledged. done: operations. busy: clients that have not ended. over: they are to.
    """

    def __init__(
        self, scheduler: Scheduler, random: Random, nodes: Mapping[int, Coordinator], committed: list[bytes]
    ) -> None:
        self._scheduler, self._random, self._nodes, self._committed = scheduler, random, nodes, committed
        self._numbers = count(1)
        self._open: dict[int, Callable[[Any], None]] = {}
        self._blocks: set[int] = set()
        self.topics: set[str] = set()
        self.done = self.busy = 0
        self.over = False
        # A command that cannot be committed holds back all reads behind it, which would hide those that are stale.
        self._spares_the_cut_off = random.random() < 0.5

    def ask(self, request: Any, then: Callable[[Any], None], wanted: Callable[[], bool] = lambda: True) -> None:
        """Asks any coordinator that takes itself for active, until a response has come, or none is `wanted`."""
        responses = []

        def hear(answer: Any) -> None:
            if isinstance(answer, RayQueueError):
                assert answer.retriable or not wanted(), f"{request} is refused: {answer}"
            elif not responses:
                responses.append(answer)
                then(answer)

        def attempt() -> None:
            if not responses and wanted():
                call = next(self._numbers)
                self._open[call] = hear
                self._target(request).process.post(Call(call, request))
                self._scheduler.after(RETRY_US, attempt)

        self._scheduler.after(1, attempt)

    def _target(self, request: Any) -> Coordinator:
        nodes = list(self._nodes.values())
        active = [node for node in nodes if node.active]
        if self._spares_the_cut_off and not isinstance(request, MetadataRequest):
            active = [node for node in active if not node.cut_off]
        return self._random.choice(active or [node for node in nodes if not node.active] or nodes)

    def answered(self, answer: Respond) -> None:
        """A coordinator answers."""
        assert answer.call in self._open, f"call {answer.call} is answered twice"
        assert getattr(answer.response, "index", 0) <= len(self._committed), "an answer tells of what is not committed"
        self._open.pop(answer.call)(answer.response)

    def start(self, clients: int) -> None:
        """So many begin, each with one operation after the other."""
        self.busy = clients
        for _ in range(clients):
            self._begin()

    def _begin(self) -> None:
        if self.over:
            self.busy -= 1
        else:
            self._random.choices((self._create, self._allocate, self._read), (1, 4, 8))[0]()

    def _next(self) -> None:
        self.done += 1
        self._scheduler.after(self._random.randrange(THINK_US), self._begin)

    def _create(self) -> None:
        name = f"topic-{next(self._numbers)}"

        def then(response: TopicsResponse) -> None:
            assert response.results == [NamedError(name)], f"a creation fails on its own success: {response.results}"
            self.topics.add(name)
            self._next()

        self.ask(CreateTopicsRequest([TopicSpec(name, 1, 1, {}, b"", "", self._random.randbytes(16))]), then)

    def _allocate(self) -> None:
        def then(block: ProducerIdBlock) -> None:
            assert block.first not in self._blocks, f"producer id {block.first} is given twice"
            self._blocks.add(block.first)
            self._next()

        self.ask(AllocateProducerIds(0), then)

    def _read(self) -> None:
        floor = len(self._committed)

        def then(response: MetadataResponse) -> None:
            assert response.index >= floor, f"a read saw {response.index} of {floor} committed records: stale"
            self._next()

        self.ask(MetadataRequest([]), then)
