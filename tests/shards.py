"""A pytest plugin that runs one shard of the selected tests, as in `-p tests.shards --shard=2/4`.

A hash of its path assigns each file to exactly one shard, so a new file needs no entry in a list. The tests of a file
stay together, because they often share a cluster.
"""

from __future__ import annotations

import argparse
import zlib
from dataclasses import dataclass

import pytest


@dataclass(frozen=True)
class Shard:
    """One of `count` shards, whose numbers start at 1."""

    number: int
    count: int

    def contains(self, node_id: str) -> bool:
        file = node_id.partition("::")[0]
        return zlib.crc32(file.encode()) % self.count + 1 == self.number


def parse_shard(text: str) -> Shard:
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise argparse.ArgumentTypeError(f"There is no shard {number}. Choose a number from 1 to {count}.")
    return Shard(number, count)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shard", type=parse_shard, default="1/1", metavar="K/N", help="Runs only shard K of N shards.")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    shard = config.getoption("shard")
    config.hook.pytest_deselected(items=[item for item in items if not shard.contains(item.nodeid)])
    items[:] = [item for item in items if shard.contains(item.nodeid)]
