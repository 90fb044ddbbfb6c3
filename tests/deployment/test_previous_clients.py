"""The clients and the data of the real previous release, before and after the upgrade is finalized. It needs no Ray."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient as KafkaAdmin, AlterConfigOpType, ConfigEntry, ConfigResource

import rayqueue
from rayqueue.errors import UnsupportedVersion
from rayqueue.protocol.features import THIS_RELEASE
from rayqueue.server.controller.features import RaiseFeatureLevel
from rayqueue.testing import InProcessCluster, wait_until
from tests.deployment import previous_client
from tests.deployment.builds import RunningProgram, previous_release
from tests.deployment.previous_client import EVENTS, TOPIC
from tests.support.env import TIMEOUT, Env

pytestmark = pytest.mark.slow

NEW_SETTING = "segment.compression"
CHANGE = {NEW_SETTING: "none"}


@pytest.fixture(scope="module")
def old(tmp_path_factory) -> Iterator[RunningProgram]:
    with previous_release(tmp_path_factory.mktemp("releases") / "old").run(previous_client.__file__) as program:
        yield program


@pytest.fixture(scope="module")
def old_data(tmp_path_factory) -> Path:
    """A directory of the previous release at the lowest feature level, with closed segments of single events."""
    directory = tmp_path_factory.mktemp("data")
    build = previous_release(tmp_path_factory.mktemp("releases") / "lower", THIS_RELEASE.min_level)
    with build.run(previous_client.__file__) as program:
        program.call("write_events", program.call("start_cluster", str(directory), {}))
        program.call("stop_cluster")
    return directory


@pytest.fixture
def env(old_data, tmp_path) -> Iterator[Env]:
    """The checkout on a copy of that directory. The upgrade has not been finalized."""
    data_dir = shutil.copytree(old_data, tmp_path / "data")
    config = {"log.retention.check.interval.ms": 50}
    with InProcessCluster(data_dir, config=config) as cluster, closing(Env(cluster)) as env:
        yield env


def finalize(env: Env) -> None:
    coordinator = env.cluster._active_coordinator()
    coordinator.call_coroutine(partial(coordinator.submit, RaiseFeatureLevel(THIS_RELEASE.max_level)))


def assert_rejects_new_setting(admin: rayqueue.AdminClient) -> None:
    for change in (
        partial(admin.create_topic, "other", config=CHANGE),
        partial(admin.alter_topic_config, TOPIC, CHANGE),
        partial(admin.alter_cluster_config, CHANGE),
    ):
        with pytest.raises(UnsupportedVersion, match="rayqueue upgrade --finalize"):
            change()


def test_client_of_the_checkout_works_with_a_cluster_of_the_previous_release(old, old_data, tmp_path):
    servers = old.call("start_cluster", str(shutil.copytree(old_data, tmp_path / "data")), {})
    try:
        with rayqueue.AdminClient(servers) as admin:
            assert_rejects_new_setting(admin)
            admin.alter_topic_config(TOPIC, {"retention.ms": "30d"})
            assert admin.describe_topic_config(TOPIC)["retention.ms"].source == "topic"
            assert admin.describe_topic(TOPIC).records == EVENTS
    finally:
        old.call("stop_cluster")


def test_new_setting_waits_until_the_upgrade_is_finalized(env):
    status = env.admin.describe_health()
    assert (status.feature_level, "upgrade --finalize" in status.upgrade_advice) == (THIS_RELEASE.min_level, True)
    assert_rejects_new_setting(env.admin)

    env.cluster.stop()
    with pytest.raises(UnsupportedVersion, match="rayqueue upgrade --finalize"):
        InProcessCluster(env.cluster.data_dir, config=CHANGE).start()


def test_all_clients_see_the_new_setting_after_the_upgrade_is_finalized(env, old):
    finalize(env)
    env.admin.alter_cluster_config({NEW_SETTING: "zstd"})
    kafka = KafkaAdmin({"bootstrap.servers": env.servers})
    entry = ConfigEntry(NEW_SETTING, "none", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource("topic", TOPIC, incremental_configs=[entry])
    kafka.incremental_alter_configs([resource])[resource].result(TIMEOUT)

    assert NEW_SETTING in old.call("setting_names", env.servers)
    old.call("admin", env.servers, "alter_topic_config", TOPIC, {"config": {"retention.ms": "30d"}})
    old.call("admin", env.servers, "alter_cluster_config", {"retention.ms": "30d"}, {})

    entry = env.admin.describe_topic_config(TOPIC)[NEW_SETTING]
    assert (entry.value, entry.source) == ("none", "topic")
    assert env.admin.describe_cluster_config()[NEW_SETTING].source == "cluster"
    assert kafka.describe_configs([resource])[resource].result(TIMEOUT)[NEW_SETTING].value == "none"


@pytest.mark.parametrize("is_finalized", [False, True])
def test_previous_release_opens_the_data_the_backup_and_a_tiered_topic_of_the_checkout(
    env, old, tmp_path, is_finalized
):
    def check_records(data_dir: Path, config: dict[str, str], restores_topic: bool = False) -> None:
        servers = old.call("start_cluster", str(data_dir), config)
        try:
            if restores_topic:
                old.call("admin", servers, "restore_topic", TOPIC, {"read_only": True})
            assert old.call("read", servers, "all", end) == list(range(end))
        finally:
            old.call("stop_cluster")

    backup, store = {"backup.uri": str(tmp_path / "backup")}, {"remote.storage.uri": str(tmp_path / "store")}
    end = EVENTS + EVENTS // 2
    env.fill_batches(TOPIC, EVENTS // 2, start=EVENTS)
    if is_finalized:
        finalize(env)
        wait_until(lambda: env.cluster.segment_files(0, TOPIC)[0].suffix == ".zst", TIMEOUT, "a compressed segment")
    env.admin.alter_cluster_config(backup | store)
    env.admin.alter_topic_config(TOPIC, {"remote.storage.enable": True})
    env.admin.create_backup()
    env.cluster.stop()

    check_records(tmp_path / "reader", store, restores_topic=True)
    # The previous release continues the backup while it runs on the directory, so the checkout's one is put back.
    saved = shutil.copytree(tmp_path / "backup", tmp_path / "saved")
    check_records(env.cluster.data_dir, {})
    shutil.rmtree(tmp_path / "backup")
    saved.rename(tmp_path / "backup")
    check_records(tmp_path / "restored", backup)


def test_mapping_consumer_of_the_previous_release_skips_nothing_through_the_compression(env, old):
    def forms() -> list[str]:
        return [path.suffix for path in env.cluster.segment_files(0, TOPIC)]

    read = partial(old.call, "read", env.servers)
    first, *others = env.cluster.segment_files(0, TOPIC)
    assert len(others) >= 3
    # One consumer stops in the middle of the first segment, and another one at the end of the log.
    assert read("behind", 10) == list(range(10))
    if sys.platform == "linux":
        maps = Path(f"/proc/{old.pid}/maps").read_text()
        assert [path for path in (first, *others) if str(path) in maps] == [first]
    assert read("ahead", EVENTS) == list(range(EVENTS))

    replica = env.cluster._replicas[0, 0]
    replica.call_coroutine(replica.manager.clean_up)
    assert set(forms()) == {".arrow"}

    finalize(env)
    env.fill_batches(TOPIC, EVENTS // 2, start=EVENTS)
    wait_until(lambda: set(forms()[:-1]) == {".zst"}, TIMEOUT, "the compression of all closed segments")
    end = EVENTS + EVENTS // 2
    for name, start in {"behind": 10, "ahead": EVENTS, "late": 0}.items():
        assert read(name, end - start) == list(range(start, end)), name
