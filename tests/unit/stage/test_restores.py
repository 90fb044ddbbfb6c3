"""A worker whose cluster is rolled back, or is sealed while a queue and a group are in use too."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pyarrow as pa
import pytest

from rayqueue import errors
from tests.acceptance.support import TIMEOUT
from tests.acceptance.test_backup import back_up, write
from tests.acceptance.test_backup_clients import GROUP, TOPIC, Generations, take
from tests.unit.stage import support as stages

pytestmark = pytest.mark.slow


@pytest.fixture
def env(tmp_path: Path) -> Iterator[Generations]:
    with closing(Generations(tmp_path)) as generations:
        yield generations


def test_stage_worker_asks_for_a_successor_after_a_rollback(env: Generations) -> None:
    spec = stages.new_spec(env, lambda batch: batch, count=3)
    with stages.running(spec) as run:
        stages.wait_for_progress(env, spec, run, 3)
        back_up(env.cluster)
        env.write_table(spec.source, pa.table({"n": [-1]}))
        stages.wait_for_progress(env, spec, run, 4)
        env.restore()
        env.producer().produce_batch(spec.source, pa.table({"n": [3, 4]})).result()
        assert isinstance(run.exception(TIMEOUT), errors.ProducerFenced)

    with stages.running(spec) as run:
        assert stages.wait_for_records(env, spec, run, 5) == [0, 1, 2, 3, 4]


@pytest.mark.soak
@pytest.mark.timeout(240)
def test_sealed_minute_uses_no_attempts(env: Generations, caplog: pytest.LogCaptureFixture) -> None:
    queue = env.jobs(max_deliveries=1, lock_timeout=2)
    queue.put_nowait_batch(["held", "finished", "waiting"])
    held = queue.receive(timeout=TIMEOUT)
    finished = queue.receive(timeout=TIMEOUT)
    member = env.consumer(TOPIC, group_id=GROUP, auto_commit_interval_ms=100)
    assert take(member, 1) == [b"saved"]
    member.commit()
    spec = stages.new_spec(env, lambda batch: batch, dead_letter_topic=env.topic(), max_retries=0)
    caplog.set_level(logging.INFO, "rayqueue")

    with pytest.MonkeyPatch.context() as patch:  # The shutdown is abandoned after its last backup.
        patch.setattr(env.cluster, "_stop_servers", lambda: None)
        env.cluster.stop(timeout_s=5)
    with ThreadPoolExecutor(3) as pool, stages.running(spec) as run:
        finishing = pool.submit(finished.acknowledge)
        waiting = pool.submit(env.jobs(client_id="other").receive)
        writing = pool.submit(write, env.cluster, b"new")
        assert member.poll(120).value == b"new"
        writing.result()
        finishing.result()
        with held, waiting.result() as task:
            assert (task.value, task.delivery_count) == ("waiting", 1)
        assert stages.wait_for_records(env, spec, run, 20) == list(range(20))

    member.commit()
    described = env.admin.describe_queue("jobs")
    assert (described.waiting, described.in_flight, described.dead) == (0, 0, 0)
    assert len(caplog.records) < 100
