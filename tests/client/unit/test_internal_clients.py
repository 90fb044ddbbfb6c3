"""The subclasses of the blocking clients use only what `InternalConsumer` and `InternalProducer` declare.

Ruff's rule for private members does not apply to `self`, so it cannot check this.
"""

from __future__ import annotations

import ast
import inspect

import pytest

from rayqueue.console.reader import TopicReader
from rayqueue.consumer import Consumer, InternalConsumer
from rayqueue.pipelines.datasets import record_consumer, stream, transaction, writer  # noqa: F401  They define subclasses.
from rayqueue.pipelines.stages.worker.output import OutputProducer
from rayqueue.producer import InternalProducer, Producer

pytestmark = pytest.mark.slow


def subclasses(base: type) -> list[type]:
    found = []
    for subclass in base.__subclasses__():
        if subclass.__module__.startswith("rayqueue."):
            found += [subclass, *subclasses(subclass)]
    return found


def private_members(cls: type) -> set[str]:
    """Returns the private names that the body of a class defines, or accesses through `self` or `super()`."""
    names = set(vars(cls)) - {"_abc_impl"}
    for node in ast.walk(ast.parse(inspect.getsource(cls))):
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) in ("self", "super()"):
            names.add(node.attr)
    return {name for name in names if name.startswith("_") and not name.endswith("__")}


@pytest.mark.parametrize(
    ("public", "internal", "example"),
    [(Consumer, InternalConsumer, TopicReader), (Producer, InternalProducer, OutputProducer)],
)
def test_subclass_uses_no_private_member_of_its_bases(public: type, internal: type, example: type):
    assert example in subclasses(public)
    for subclass in set(subclasses(public)) - {internal}:
        assert issubclass(subclass, internal)
        for base in subclass.__mro__[1:]:
            if base.__module__.startswith("rayqueue."):
                assert private_members(subclass) & private_members(base) == set(), (subclass, base)
