"""A stream whose cluster is restored while it has a dataset."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import rayqueue
from rayqueue import errors
from rayqueue.pipelines.datasets.transaction import WriteTransaction
from tests.server.backup.acceptance.generations import GROUP, NEW, TOPIC, Generations
from tests.server.backup.acceptance.sites import back_up, read, write

pytestmark = pytest.mark.slow


@pytest.fixture
def env(tmp_path: Path) -> Iterator[Generations]:
    with closing(Generations(tmp_path)) as generations:
        yield generations


@pytest.mark.soak
@pytest.mark.usefixtures("ray_connection")
@pytest.mark.parametrize("writes", [True, False])
def test_stream_cannot_commit_a_lost_dataset(env: Generations, writes: bool) -> None:
    target = env.topic()
    back_up(env.cluster)
    write(env.cluster, b"lost")
    stream = rayqueue.stream_topic(TOPIC, GROUP, 0.1, bootstrap_servers=env.servers)

    with pytest.raises(errors.ClusterRolledBack):
        for dataset in stream:
            env.restore()
            write(env.cluster, *NEW)
            if writes:
                stream.write(dataset, target)

    assert env.group_offset() is None
    assert read(env.cluster, target) == []


@pytest.mark.soak
@pytest.mark.timeout(180)
@pytest.mark.usefixtures("ray_connection")
def test_stream_repeats_a_write_whose_transaction_a_clean_end_has_aborted(env: Generations) -> None:
    def restore_before_the_commit(transaction: WriteTransaction, *arguments: Any) -> None:
        patch.undo()
        transaction.send_offsets_to_transaction(*arguments)
        env.restore(is_clean=True)

    target = env.topic()
    stream = rayqueue.stream_topic(TOPIC, GROUP, 0.1, bootstrap_servers=env.servers)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(WriteTransaction, "send_offsets_to_transaction", restore_before_the_commit)
        for dataset in stream:
            stream.write(dataset, target)
            stream.stop()

    assert read(env.cluster, target) == [b"saved"]
