"""A source loads its ledger from a real cluster. These tests also confirm what the simulation assumes about that."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

from rayqueue.pipelines.sources.deployment import MIN_SHARDS
from rayqueue.pipelines.sources.ledger_input import LedgerInput
from rayqueue.producer import Producer
from rayqueue.testing import wait_until
from tests.pipelines.sources.integration.support import LocalSource, file_source
from tests.support.env import TIMEOUT, Env, unique_name


def write_in_transaction(source: LocalSource, key: bytes, value: bytes = b"") -> Producer:
    """Writes a record to shard 1, and leaves the transaction open."""
    producer = source.env.producer(transactional_id=unique_name("worker"))
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(source.spec.source, value, key, partition=1).result(TIMEOUT)
    return producer


def test_new_owner_loads_exactly_the_committed_entries_behind_an_open_transaction(env: Env, tmp_path: Path) -> None:
    source = file_source(env, tmp_path, has_letters=False)
    zombie = write_in_transaction(source, b"file/aborted")
    write_in_transaction(source, b"file/committed").commit_transaction()
    loaded: dict[int, dict[bytes, bytes]] = {}
    reader = Mock()
    reader.state.acquire = loaded.__setitem__
    with closing(LedgerInput(source.spec, reader, 1.0)) as ledger:

        def has_loaded(shards: int) -> bool:
            return ledger.read(0, (), 0.01).shard_count == MIN_SHARDS and len(loaded) >= shards

        ledger.start(Mock())
        wait_until(lambda: has_loaded(MIN_SHARDS - 1), TIMEOUT, "the other shards")
        zombie.abort_transaction()
        wait_until(lambda: has_loaded(MIN_SHARDS), TIMEOUT, "the last shard")
    assert list(loaded[1]) == [b"file/committed"]


def test_list_of_files_omits_aborted_entries(env: Env, tmp_path: Path) -> None:
    source = file_source(env, tmp_path, has_letters=False)
    write_in_transaction(source, b"file/committed", b'{"state": "failed"}').commit_transaction()
    write_in_transaction(source, b"file/aborted", b'{"state": "failed"}').abort_transaction()
    wait_until(source.states, TIMEOUT, "the marker")
    assert source.states() == {"committed": "failed"}
