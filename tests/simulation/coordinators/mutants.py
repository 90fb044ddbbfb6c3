"""Bugs planted where the coordinator's machine meets the quorum: the simulation must catch them."""

from __future__ import annotations

from rayqueue.coordination import quorum_tending
from rayqueue.coordination.commands.topics import _Creation
from rayqueue.coordination.node import CoordinatorNode
from tests.simulation.planting import Mutants

MUTANTS: Mutants = {
    "reads without a majority": (CoordinatorNode, "_answer_read", CoordinatorNode._answer),
    "commands without room": (CoordinatorNode, "_is_full", lambda _: False),
    "given up for ever": (quorum_tending, "GIVEN_UP_MS", 1 << 60),
    "a second try is not known": (_Creation, "add", _Creation.make),
}
