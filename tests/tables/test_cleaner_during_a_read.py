"""The cleaner runs at an exact point of a read: after its first table, and before the reader fetches the others."""

from __future__ import annotations

import pytest

import rayqueue
from rayqueue.pipelines.datasets.reader import RangeReader
from rayqueue.pipelines.datasets.topic_range import Slice
from rayqueue.testing import InProcessCluster
from tests.tables.support import (
    EAGER_CLEANER,
    FREQUENT_CHECKS,
    accounts_topic,
    balances_of,
    write_balances,
    write_until_removed,
)


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config=FREQUENT_CHECKS) as cluster:
        yield cluster


@pytest.fixture
def after_first_record(monkeypatch):
    """A list of functions. A reader calls one of them when it has read the record at offset 0."""
    actions = []
    read = RangeReader.read

    def read_in_two_steps(reader, offsets, columns):
        first = offsets.part([Slice(0, 0, 1)])
        if actions:
            yield from read(reader, first, columns)
            actions.pop()()
            offsets -= first
        yield from read(reader, offsets, columns)

    monkeypatch.setattr(RangeReader, "read", read_in_two_steps)
    return actions


def test_reader_continues_to_the_record_that_has_superseded_its_own(env, after_first_record):
    topic = accounts_topic(env, 1, EAGER_CLEANER)
    write_balances(env, topic, {"ada": 1, "bob": 2})

    def supersede():
        write_balances(env, topic, {"bob": 20})
        write_until_removed(env, topic, lambda message: message.offset == 1)

    after_first_record.append(supersede)
    table = rayqueue.read_table(topic, bootstrap_servers=env.servers, mapped_reads=False)
    assert balances_of(table) == {"ada": 1, "bob": 20, "filler": 9}


def test_reader_starts_again_if_it_has_missed_a_tombstone(env, after_first_record):
    topic = accounts_topic(env, 1, EAGER_CLEANER | {"min.compaction.lag.ms": 3_600_000})
    write_balances(env, topic, {"bob": 2, "ada": 1})
    write_balances(env, topic, {"bob": None})

    def remove_tombstone():
        env.admin.alter_topic_config(topic, {"min.compaction.lag.ms": 0})
        write_until_removed(env, topic, lambda message: message.key == "bob")

    after_first_record.append(remove_tombstone)
    table = rayqueue.read_table(topic, bootstrap_servers=env.servers, mapped_reads=False)
    assert balances_of(table) == {"ada": 1, "filler": 9}
