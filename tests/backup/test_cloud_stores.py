"""Throttling, lost responses and denied requests of an S3 server, and the options of the other providers."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from rayqueue import errors
from rayqueue.format.tiered import retries
from rayqueue.format.tiered.retries import StorePool, retrying
from rayqueue.format.tiered.store import CloudStore, ObjectExists, open_store
from rayqueue.testing import InProcessCluster, wait_until
from tests.backup.acceptance.sites import ONLY_ON_REQUEST_MS, read, write
from tests.chaos.s3_server import DENIAL, DENIED_DELETIONS, LOST_RESPONSES, OUTAGE, THROTTLING, S3Server
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, Env
from tests.support.tiering_support import SETTINGS, TIERED, upload_separately, wait_until_only_remote

BACKUP = {"backup.uri": f"{S3Server.uri}/backup", "backup.interval.ms": ONLY_ON_REQUEST_MS}
HISTORY = SETTINGS | {"remote.storage.uri": f"{S3Server.uri}/history"}


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    monkeypatch.setattr(retries, "MAX_BACKOFF_S", 0.002)
    monkeypatch.setattr("rayqueue.server.tiering.store_check.CHECK_RETRY_S", 0.0)
    with closing(S3Server(seed=1)) as server:
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        yield server
    open_store.cache_clear()


def outlast(s3: S3Server, operation: Callable[[], Any], disturbance: str = THROTTLING) -> Any:
    """Runs an operation, and lets more of its requests fail than a background job would send."""
    enough = s3.affected_requests(disturbance) + 3 * retries.MIN_ATTEMPTS
    with StorePool(1) as pool, s3.disturbed(disturbance):
        outcome = pool.submit(operation)
        wait_until(lambda: outcome.done() or s3.affected_requests(disturbance) >= enough, TIMEOUT)
    return outcome.result()


@pytest.mark.parametrize("disturbance", [THROTTLING, OUTAGE])
def test_request_outlasts_a_disturbance(s3: S3Server, disturbance: str):
    with retrying():
        outlast(s3, lambda: CloudStore(s3.uri).create("key", b"value"), disturbance)
    assert s3.snapshot() == {"key": b"value"}


def test_timeout_reports_the_code_but_not_the_rest_of_the_response(s3: S3Server):
    with s3.disturbed(THROTTLING), retrying(0.05), pytest.raises(errors.RemoteStorageError, match="SlowDown") as caught:
        CloudStore(s3.uri).read("key")
    assert s3.environment["AWS_ACCESS_KEY_ID"] not in str(caught.value)


def test_denied_request_is_not_repeated(s3: S3Server):
    with s3.disturbed(DENIAL), retrying(1), pytest.raises(errors.RemoteStorageError, match="AccessDenied"):
        CloudStore(s3.uri).list_objects("")
    assert s3.affected_requests(DENIAL) == 1


def test_interruption_ends_the_retries_of_other_threads(s3: S3Server):
    with s3.disturbed(THROTTLING), contextlib.suppress(KeyboardInterrupt), retrying(3600), StorePool(1) as pool:
        outcome = pool.submit(CloudStore(s3.uri).read, "key")
        raise KeyboardInterrupt
    assert isinstance(outcome.exception(), errors.RemoteStorageError)


def test_writer_recognizes_only_its_own_object_after_a_failed_attempt(s3: S3Server):
    store = CloudStore(s3.uri)
    with s3.disturbed(LOST_RESPONSES):
        store.create("key", b"same bytes")
    with retrying(), pytest.raises(ObjectExists):
        outlast(s3, lambda: store.create("key", b"same bytes"))


@pytest.mark.parametrize(
    ("scheme", "prefix", "endpoint"),
    [("s3", "AWS", "ENDPOINT_URL"), ("gs", "GOOGLE", "BASE_URL"), ("az", "AZURE", "STORAGE_ENDPOINT")],
)
def test_proxy_in_the_environment_is_used(
    s3: S3Server, monkeypatch: pytest.MonkeyPatch, scheme: str, prefix: str, endpoint: str
):
    CloudStore(s3.uri).create("key", b"value")
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "account")
    monkeypatch.setenv(f"{prefix}_SKIP_SIGNATURE", "true")
    monkeypatch.setenv(f"{prefix}_{endpoint}", "http://127.0.0.1:1")
    monkeypatch.setenv(f"{prefix}_PROXY_URL", s3.environment["AWS_ENDPOINT_URL"])
    with s3.disturbed(DENIAL), pytest.raises(errors.RemoteStorageError, match="AccessDenied"):
        CloudStore(f"{scheme}://bucket").read("key")


@pytest.mark.slow
def test_operations_of_the_backup_outlast_throttling_and_fail_when_denied(s3: S3Server, tmp_path: Path):
    with InProcessCluster(tmp_path / "old") as old, closing(Env(old)) as env:
        with s3.disturbed(DENIAL), pytest.raises(errors.ConfigError, match="AccessDenied"):
            env.admin.alter_cluster_config(BACKUP)
        outlast(s3, lambda: env.admin.alter_cluster_config(BACKUP))
        write(old, b"record")
        outlast(s3, env.admin.create_backup)
        with s3.disturbed(DENIAL), pytest.raises(errors.ConfigError, match="AccessDenied"):
            env.admin.create_backup(TIMEOUT)
    outlast(s3, lambda: Cli("127.0.0.1:1")("backup", "verify", BACKUP["backup.uri"]))
    with contextlib.ExitStack() as running, s3.disturbed(LOST_RESPONSES):
        new = outlast(s3, lambda: running.enter_context(InProcessCluster(tmp_path / "new", config=BACKUP)))
        assert read(new) == [b"record"]


@pytest.mark.slow
def test_tiering_outlasts_throttling_and_needs_no_deletions(s3: S3Server, tmp_path: Path):
    with s3.disturbed(DENIED_DELETIONS):
        with InProcessCluster(tmp_path / "old", config=HISTORY) as cluster, closing(Env(cluster)) as old:
            topic = outlast(s3, lambda: old.topic(config=TIERED))
            upload_separately(old, topic, files=12, records=1)
        config = HISTORY | BACKUP
        with InProcessCluster(tmp_path / "new", config=config) as cluster, closing(Env(cluster)) as new:
            outlast(s3, lambda: new.admin.restore_topic(topic))
            assert outlast(s3, lambda: new.read_numbers(topic)) == list(range(12))
        with InProcessCluster(tmp_path / "restored", config=config) as cluster, closing(Env(cluster)) as restored:
            restored.fill(topic, 1, start=12)
            wait_until_only_remote(restored, topic)
