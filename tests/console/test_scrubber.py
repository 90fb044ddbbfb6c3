"""The metrics and the console show the scrubber's progress and its findings."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

import rayqueue
from rayqueue.server.replication import scrubber
from rayqueue.testing import InProcessCluster, wait_until
from tests.console.monitored import Monitored
from tests.console.support import Api

pytestmark = pytest.mark.slow

INTERVAL = "log.scrubber.interval.ms"


@pytest.fixture
def env(tmp_path: Path) -> Iterator[Monitored]:
    """A broker whose scrubber is turned off, with the closed segments of two topics."""
    config = {INTERVAL: 0, "log.retention.check.interval.ms": 50, "segment.bytes": 8192, "segment.compression": "none"}
    with (
        InProcessCluster(tmp_path, config=config, console=True) as cluster,
        rayqueue.AdminClient(cluster.bootstrap_servers) as admin,
    ):
        with rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers, batch_size=1) as producer:
            for topic in ("a", "b"):
                admin.create_topic(topic)
                for number in range(40):
                    producer.produce(topic, b"event %d" % number)
        yield Monitored(cluster, admin)


def figure(env: Monitored, name: str) -> float:
    return env.scrape().value(f"rayqueue_scrubber_{name}", broker=0, process="broker-0/replica-0")


def shown(env: Monitored) -> dict[str, object]:
    env.sample()
    return Api(env.cluster.console_url).get("/api/overview").json()["nodes"][0]["brokers"][0]["scrubber"]


def closed_bytes(env: Monitored, topic: str) -> int:
    return sum(path.stat().st_size for path in env.cluster.segment_files(0, topic)[:-1])


def test_views_show_a_finding(env: Monitored) -> None:
    env.cluster.corrupt_record(0, "a", offset=0)
    assert shown(env) == {"progress": None, "finished_ms": None, "findings": 0, "failures": 0}

    env.admin.alter_cluster_config({INTERVAL: "1d"})
    wait_until(lambda: shown(env)["finished_ms"])
    assert shown(env) | {"finished_ms": 0} == {"progress": 1, "finished_ms": 0, "findings": 1, "failures": 0}
    assert (figure(env, "progress_ratio"), figure(env, "findings_total")) == (1, 1)
    assert figure(env, "bytes_total") == pytest.approx(closed_bytes(env, "b"), rel=0.1)
    assert env.admin.describe_topic("a").partitions[0].suspect == [0]


def test_pass_continues_after_a_restart(env: Monitored, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrubber, "SAVE_INTERVAL_S", 0)
    check = scrubber.Scrubber._check

    async def stop_in_second_topic(self: scrubber.Scrubber, log, offset: int):
        if offset and Path(log.directory).name.startswith("b-"):
            await self._context.loop.create_future()
        return await check(self, log, offset)

    with monkeypatch.context() as patched:
        patched.setattr(scrubber.Scrubber, "_check", stop_in_second_topic)
        env.admin.alter_cluster_config({INTERVAL: "1d"})
        state = env.cluster.data_dir / "0" / "scrubber-0.json"
        wait_until(lambda: state.exists() and json.loads(state.read_text())["position"][0].startswith("b-"))
        assert 0.5 < figure(env, "progress_ratio") < 1
        env.cluster.stop_replica(0)
    env.cluster.start_replica(0)
    wait_until(lambda: (shown(env) or {}).get("finished_ms"))
    assert 0 < figure(env, "bytes_total") < closed_bytes(env, "b") - 4096

    finished_ms = shown(env)["finished_ms"]
    env.cluster.stop_replica(0)
    env.cluster.start_replica(0)
    wait_until(lambda: (shown(env) or {}).get("finished_ms") == finished_ms)
    assert figure(env, "bytes_total") == 0


def test_fault_of_the_scrubber_changes_nothing(env: Monitored, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrubber, "check_leading_batches", lambda data, entries: 1 // 0)
    epoch = env.admin.describe_topic("a").partitions[0].leader_epoch
    env.admin.alter_cluster_config({INTERVAL: "1d"})
    wait_until(lambda: shown(env)["finished_ms"])
    assert (figure(env, "failures_total"), figure(env, "findings_total")) == (2, 0)
    assert env.admin.describe_topic("a").partitions[0].leader_epoch == epoch
    assert not env.admin.describe_health().problems
