"""The console shows the sizes and the upload lag of tiered topics."""

from __future__ import annotations

from pathlib import Path

import pytest

import rayqueue
from rayqueue.client.admin.descriptions import PartitionDescription, TopicDescription
from rayqueue.console.sampler import UploadMeter
from rayqueue.testing import InProcessCluster, wait_until
from tests.console.support import Api, Scrape


@pytest.mark.slow
def test_metrics_and_topic_page_show_the_sizes_and_the_upload_lag(tmp_path: Path) -> None:
    store = tmp_path / "store"
    store.mkdir()
    with (
        InProcessCluster(tmp_path / "cluster", config={"remote.storage.uri": store}, console=True) as cluster,
        rayqueue.AdminClient(cluster.bootstrap_servers) as admin,
        rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer,
    ):
        api = Api(cluster.console_url)
        admin.create_topic("local")
        admin.create_topic("uploaded", config={"remote.storage.enable": True, "remote.upload.interval.ms": 100})
        admin.create_topic("waiting", 2, config={"remote.storage.enable": True, "remote.upload.interval.ms": "1h"})
        admin.create_topic("paused", config={"remote.storage.enable": True, "remote.log.copy.disable": True})
        for topic in ("local", "paused", "uploaded"):
            producer.produce(topic, b"x").result()
        wait_until(lambda: Scrape(api).total("rayqueue_topic_remote_size_bytes", topic="uploaded"))
        store.rename(tmp_path / "moved")
        store.write_text("")  # Every further upload fails.
        producer.produce("waiting", b"x", partition=0).result()
        wait_until(lambda: Scrape(api).total("rayqueue_partition_upload_stall_seconds", topic="waiting"))

        scrape, uploaded = Scrape(api), admin.describe_topic("uploaded")
        assert scrape.value("rayqueue_topic_remote_size_bytes", topic="uploaded") == uploaded.remote_size
        assert scrape.value("rayqueue_topic_upload_interval_seconds", topic="waiting") == 3600
        assert scrape.value("rayqueue_partition_upload_stall_seconds", topic="uploaded") == 0
        assert not scrape.values("rayqueue_partition_upload_stall_seconds", topic="paused")
        assert not scrape.values("rayqueue_topic_remote_size_bytes", topic="local")
        for topic, lags in {"local": [], "uploaded": [0], "waiting": [1, 0], "paused": [1]}.items():
            assert scrape.values("rayqueue_partition_upload_lag", topic=topic) == lags

        local, page, waiting = (api.get(f"/api/topics/{name}").json() for name in ("local", "uploaded", "waiting"))
        assert (local["tiered"], local["remote_size"], local["upload_lag"]) == (False, None, None)
        assert (page["tiered"], page["size"], page["remote_size"]) == (True, uploaded.size, uploaded.remote_size)
        assert (page["rows_per_batch"], page["bytes_per_record"]) == (1, uploaded.bytes_per_record)
        assert waiting["upload_lag"] == 1
        assert [row["upload_lag"] for row in waiting["partition_page"]["rows"]] == [1, 0]
        cluster.stop(timeout_s=0)


def test_stall_lasts_from_the_first_waiting_record_to_the_next_upload() -> None:
    meter = UploadMeter()

    def stall_s(now_s: float, tiered: int, stable: int | None, copy_disable: str = "false") -> float | None:
        partition = PartitionDescription(
            0, 0, 0, [0], [0], start_offset=0, last_stable_offset=stable, tiered_offset=tiered
        )
        configs = {"remote.log.copy.disable": copy_disable, "remote.upload.interval.ms": "60000"}
        topic = TopicDescription("events", "id", [partition], None, None, configs, [], remote_uri="s3://bucket/events")
        return meter.measure([topic], now_s)["events"].stalls_s[0]

    assert stall_s(0, tiered=5, stable=5) == 0
    assert stall_s(1000, tiered=5, stable=6) == 0  # The quiet time before the record does not count.
    assert stall_s(1010, tiered=5, stable=9) == 10
    assert stall_s(1020, tiered=5, stable=None) is None  # The leader does not respond.
    assert stall_s(1030, tiered=5, stable=9) == 30
    assert stall_s(1040, tiered=7, stable=9) == 0
    assert stall_s(1050, tiered=7, stable=9, copy_disable="true") is None
    assert stall_s(2000, tiered=7, stable=9) == 0
