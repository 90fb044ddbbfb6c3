"""Bugs planted where the coordinator's machine meets the quorum: the simulation must catch them."""

from __future__ import annotations

from rayqueue.coordination import node
from rayqueue.coordination.node import CoordinatorNode
from rayqueue.coordination.topics import TopicCreator
from tests.simulation.planting import Mutants

MUTANTS: Mutants = {
    "reads without a majority": (CoordinatorNode, "_respond_after_read", CoordinatorNode._respond),
    "commands without room": (CoordinatorNode, "_is_backlogged", lambda _: False),
    "given up for ever": (node, "READMIT_AFTER_MS", 1 << 60),
    "a second try is not known": (TopicCreator, "add", TopicCreator.create),
}
