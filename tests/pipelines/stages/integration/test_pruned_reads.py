"""What stages and the readers of ranges receive from a broker on another host if they select columns."""

from __future__ import annotations

from contextlib import closing

import pyarrow as pa
import pytest

import rayqueue
from rayqueue.client.consumer import fetch_sessions, fetcher
from rayqueue.pipelines.datasets.reader import RangeReader
from tests.pipelines.stages.integration.support import fail_on, new_spec, running, wait_for_records
from tests.support.env import TIMEOUT, Env

TEXT = "x" * 50_000
TABLE = pa.table({"text": [TEXT] * 4, "n": range(4)})


@pytest.fixture
def source(env: Env) -> str:
    topic = env.topic(schema=TABLE.schema)
    env.write_table(topic, TABLE)
    return topic


@pytest.fixture
def received(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Makes all brokers remote, and collects the size of each fetch."""
    sizes = []

    class CountedFetch(fetcher.CompletedFetch):
        def __init__(self, data, *arguments, **options) -> None:
            sizes.append(len(data))
            super().__init__(data, *arguments, **options)

    monkeypatch.setattr(fetch_sessions, "is_local_directory", lambda path, nonce: False)
    monkeypatch.setattr(fetcher, "CompletedFetch", CountedFetch)
    return sizes


def test_stage_receives_only_its_columns(env: Env, source, received):
    spec = new_spec(env, fail_on(), 0, source=source, columns=("n",))
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 4) == [0, 1, 2, 3]
    assert 0 < sum(received) < len(TEXT)


def test_dead_letter_has_the_whole_record(env: Env, source, received):
    letters = env.topic()
    spec = new_spec(env, fail_on(2), 0, source=source, columns=("n",), dead_letter_topic=letters)
    with running(spec) as run:
        assert wait_for_records(env, spec, run, 4) == [0, 1, 3]
    (letter,) = env.read(letters, value_deserializer="json")
    assert letter.value == {"text": TEXT, "n": 2}


def test_train_iterator_receives_only_its_columns(env: Env, source, received):
    (table,) = rayqueue.train_iterator(source, columns=["n"], bootstrap_servers=env.servers)
    assert table.to_pydict() == {"n": [0, 1, 2, 3]}
    assert 0 < sum(received) < len(TEXT)


def test_reader_fetches_again_if_it_needs_an_unexpected_column(env: Env, source, received):
    with closing(RangeReader({"bootstrap_servers": env.servers})) as reader:
        reader.core.fetcher.expect_columns(("n",))
        reader.assign([rayqueue.TopicPartition(source, 0, 0)])
        assert reader.consume_arrow(1, TIMEOUT, ["n"]).to_pydict() == {"n": [0]}
        assert sum(received) < len(TEXT)
        assert reader.poll(TIMEOUT).value == {"text": TEXT, "n": 1}
