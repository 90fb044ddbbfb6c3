"""A network between addresses that loses, delays, repeats and overtakes messages, and can be cut, also one way."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from random import Random
from typing import Any

from rayqueue.testing.simulation.scheduler import Scheduler

Address = Hashable
Link = tuple[Address, Address]  # from, to
Handler = Callable[[Any], None]


class Network:
    """Delivers messages to handlers.

    Messages are handed over as they are, not copied: they must be immutable. Each takes a delay of its own, so that
    one sent later may arrive earlier.

    Attributes:
        delay_us_min, delay_us_max: of a message. late_us_max: how late a repeated one may come.
        loss, duplication: chances that a message is lost, or comes twice.
        sent, delivered, lost, duplicated, cut_off: counters, the proof that faults took effect.
    """

    def __init__(self, scheduler: Scheduler, random: Random) -> None:
        self._scheduler = scheduler
        self._random = random.random
        self._handlers: dict[Address, Handler] = {}
        # Of the links that are, so that a message on a healthy network costs no look-up.
        self._cuts: Counter[Link] = Counter()
        self._slow: Counter[Link] = Counter()
        self.delay_us_min, self.delay_us_max = 100, 2_000
        self.late_us_max = 2_000_000
        self.loss = self.duplication = 0.0
        self.sent = self.delivered = self.lost = self.duplicated = self.cut_off = 0

    def attach(self, address: Address, handler: Handler) -> None:
        """From now on `handler` gets what is sent to this address, also what is on its way already."""
        self._handlers[address] = handler

    def send(self, source: Address, target: Address, message: Any) -> None:
        """Sends a message; it may get lost."""
        self.sent += 1
        link = (source, target)
        if self._cuts and link in self._cuts:
            self.cut_off += 1
            return
        if self.loss and self._random() < self.loss:
            self.lost += 1
            return
        self._carry(link, message, 0)
        if self.duplication and self._random() < self.duplication:
            self.duplicated += 1
            self._carry(link, message, int(self._random() ** 3 * self.late_us_max))

    def _carry(self, link: Link, message: Any, delay_us: int) -> None:
        delay_us += self.delay_us_min + int(self._random() * (self.delay_us_max - self.delay_us_min))
        if self._slow:
            delay_us += self._slow.get(link, 0)
        self._scheduler.after(delay_us, self._deliver, link, message)

    def _deliver(self, link: Link, message: Any) -> None:
        if self._cuts and link in self._cuts:
            self.cut_off += 1  # cut while it was on its way
            return
        self.delivered += 1
        self._handlers[link[1]](message)

    def cut(self, links: Iterable[Link]) -> Callable[[], None]:
        """Cuts links, each in one direction; the returned function heals them. Cuts may overlap."""
        return _add(self._cuts, list(links), 1)

    def slow(self, links: Iterable[Link], delay_us: int) -> Callable[[], None]:
        """Adds a delay to links; the returned function takes it away again."""
        return _add(self._slow, list(links), delay_us)


def _add(links: Counter[Link], some: list[Link], what: int) -> Callable[[], None]:
    """Adds to these links; the returned function takes it away again, and those of which nothing is left."""
    for link in some:
        links[link] += what

    def heal() -> None:
        for link in some:
            links[link] -= what
            if not links[link]:
                del links[link]

    return heal


def between(some: Iterable[Address], others: Iterable[Address]) -> list[Link]:
    """The links between two groups, in both directions."""
    others = list(others)
    return [link for a in some for b in others for link in ((a, b), (b, a))]
