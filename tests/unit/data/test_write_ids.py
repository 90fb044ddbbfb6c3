"""Producer ids that follow from the work."""

from __future__ import annotations

import pytest

from rayqueue.data.write_ids import TASK_BITS, WRITE_BITS, named_producer, producers_of, task_producer
from rayqueue.errors import ConfigError
from rayqueue.protocol.replica import GROUP_PRODUCER_BASE, WRITER_PRODUCER_BASE

LAST_WRITE, LAST_TASK = (1 << WRITE_BITS) - 1, (1 << TASK_BITS) - 1


def test_jobs_have_ranges_of_their_own() -> None:
    ends = [producers_of(write) for write in (0, 1, 2, LAST_WRITE)]
    flat = [producer for end in ends for producer in end]
    assert flat == sorted(set(flat))
    assert flat[0] >= WRITER_PRODUCER_BASE
    assert task_producer(2, 0) == ends[2][0]
    assert task_producer(2, LAST_TASK) == ends[2][1]


def test_named_work_is_apart_from_all_jobs_and_from_the_groups() -> None:
    ids = {named_producer(f"file-{number}") for number in range(1000)}
    assert len(ids) == 1000
    assert producers_of(LAST_WRITE)[1] < min(ids)
    assert max(ids) < GROUP_PRODUCER_BASE


def test_the_same_name_is_the_same_producer_in_every_process() -> None:
    assert named_producer("t-0-1000.parquet") == 0x3916096C62021DBD


@pytest.mark.parametrize("write_id", [-1, LAST_WRITE + 1, "5", True, None])
def test_what_is_no_write_id_is_refused(write_id: object) -> None:
    with pytest.raises(ConfigError):
        producers_of(write_id)  # type: ignore[arg-type]


def test_a_job_of_too_many_tasks_is_refused() -> None:
    with pytest.raises(ConfigError):
        task_producer(1, LAST_TASK + 1)
