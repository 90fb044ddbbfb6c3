"""The failures, limits, prefixes, certificates and archive classes of S3, Google Cloud Storage and Azure."""

from __future__ import annotations

import contextlib
import os
import random
import ssl
from collections.abc import Callable, Iterator
from contextlib import closing
from http import HTTPStatus
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import trustme

from rayqueue import errors
from rayqueue.common.format.tiered import retries
from rayqueue.common.format.tiered.manifests import mark_store
from rayqueue.common.format.tiered.retries import StorePool, is_archived, is_rejected, is_unavailable, retrying
from rayqueue.common.format.tiered.store import CloudStore, DeletionDenied, ObjectExists, open_store
from rayqueue.pipelines.sources.deployment import prepare_ledger
from rayqueue.pipelines.sources.files import FileOptions, open_source
from rayqueue.pipelines.sources.files.stores import BucketFiles
from rayqueue.server.tiering import store_check
from rayqueue.testing import InProcessCluster, wait_until
from tests.chaos.s3_server import DENIAL, DENIED_DELETIONS, LOST_RESPONSES, OUTAGE, THROTTLING, WRITE_LIMIT, S3Server
from tests.pipelines.sources.integration.support import file_source, source_spec
from tests.server.backup.acceptance.sites import ONLY_ON_REQUEST_MS, read, write
from tests.support.certificates import HOST, write_ca
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, Env
from tests.support.tiering_support import SETTINGS, TIERED, problems, upload_separately, wait_until_only_remote

BACKUP = {"backup.uri": f"{S3Server.uri}/backup", "backup.interval.ms": ONLY_ON_REQUEST_MS}
HISTORY = SETTINGS | {"remote.storage.uri": f"{S3Server.uri}/history"}
CHECK_RETRY_S = store_check.CHECK_RETRY_S
GOOGLE_ACCOUNT = '{"private_key": "fake", "private_key_id": "fake", "client_email": "fake", "disable_oauth": true}'
GLACIER = HTTPStatus.FORBIDDEN, "InvalidObjectState"


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    monkeypatch.setattr(retries, "MAX_BACKOFF_S", 0.002)
    monkeypatch.setattr("rayqueue.server.tiering.store_check.CHECK_RETRY_S", 0.0)
    with closing(S3Server(seed=1)) as server:
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        for name in ("GOOGLE_BASE_URL", "AZURE_STORAGE_ENDPOINT"):
            monkeypatch.setenv(name, server.environment["AWS_ENDPOINT_URL"])
        for name in ("GCE_METADATA_HOST", "GCE_METADATA_IP"):
            monkeypatch.setenv(name, server.environment["AWS_ENDPOINT_URL"].removeprefix("http://"))
        monkeypatch.setenv("GOOGLE_SERVICE_ACCOUNT_KEY", GOOGLE_ACCOUNT)
        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "account")
        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", "ZmFrZQ==")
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


@pytest.mark.parametrize("status", [429, 500, 503])
def test_deletion_that_fails_within_a_batch_of_azure_is_repeated(s3: S3Server, status: int):
    CloudStore(s3.uri).create("key", b"value")
    s3.batch_statuses = [HTTPStatus(status)] * 2 * retries.MIN_ATTEMPTS
    with pytest.raises(errors.RemoteStorageError) as caught:
        CloudStore("az://bucket").delete("key")
    assert is_unavailable(caught.value) and caught.type is not DeletionDenied
    with retrying():
        CloudStore("az://bucket").delete("key")
    assert not s3.snapshot()


def test_deletion_that_is_denied_within_a_batch_of_azure_is_not_repeated(s3: S3Server):
    s3.batch_statuses = [HTTPStatus.FORBIDDEN]
    with retrying(), pytest.raises(DeletionDenied):
        CloudStore("az://bucket").delete("key")


# Prefixes


@pytest.mark.parametrize("prefix", ["hour=10%3A00", "a%20b", "a b", "a%2Fb/c", "100%", "a#b", "a+b", "größe"])
def test_source_takes_its_prefix_as_it_stands(s3: S3Server, prefix: str):
    CloudStore(s3.uri).create(f"{prefix}/rows.csv", b"rows")
    assert list(s3.snapshot()) == [f"{prefix}/rows.csv"]
    with closing(BucketFiles(f"{s3.uri}/{prefix}")) as files:
        assert [file.path for file in files.list_files(bool)] == ["rows.csv"]


@pytest.mark.slow
def test_source_whose_ledger_has_listed_the_decoded_prefix_continues_there(s3: S3Server, env: Env):
    CloudStore(s3.uri).create("a b/decoded.csv", b"n\n1\n")
    CloudStore(s3.uri).create("a%20b/literal.csv", b"n\n2\n")
    uri = f"{s3.uri}/a%20b"
    prepare_ledger(source_spec(env, open_source, None, False, name="stored"), uri, {"origin": uri})
    for name, path in [("stored", "decoded.csv"), ("new", "literal.csv")]:
        with mock.patch.object(FileOptions, "is_bucket", False):  # The check of the files then needs no Ray.
            source = file_source(env, uri, env.topic(schema={"n": int}), name=name)
        with closing(FileOptions(**source.spec.source_options).open_store()) as store:
            assert [file.path for file in store.list_files(bool)] == [path]


@pytest.mark.parametrize(("escaped", "prefix"), [("hour=10%3A00", "hour=10:00"), ("a%253A", "a%3A"), ("a#b", "a")])
def test_store_finds_its_objects_below_the_decoded_prefix(s3: S3Server, escaped: str, prefix: str):
    CloudStore(s3.uri).create(f"{prefix}/key", b"value")
    assert bytes(CloudStore(f"{s3.uri}/{escaped}").read("key")) == b"value"


@pytest.mark.slow
def test_remote_files_of_a_store_with_escapes_have_the_keys_of_their_objects(s3: S3Server, tmp_path: Path):
    config = SETTINGS | {"remote.storage.uri": f"{s3.uri}/hour=10%3A00"}
    with InProcessCluster(tmp_path, config=config) as cluster, closing(Env(cluster)) as env:
        topic = env.topic(config=TIERED)
        upload_separately(env, topic, files=1, records=1)
        (uri,) = env.admin.list_remote_files(topic)
    assert uri.removeprefix(f"{s3.uri}/") in s3.snapshot()


# Certificates


@pytest.fixture
def private_ca(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[str]:
    """Starts a bucket whose certificate is from a private CA, and yields the file of that CA."""
    ca, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert(HOST).configure_cert(context)
    monkeypatch.delenv("AWS_CA_BUNDLE", raising=False)
    with closing(S3Server(seed=1, tls=context)) as server:
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        yield write_ca(tmp_path / "ca.pem", ca)


@pytest.mark.parametrize("variable", ["SSL_CERT_FILE", "AWS_CA_BUNDLE"])
def test_private_ca_is_named_and_can_be_trusted(private_ca: str, monkeypatch: pytest.MonkeyPatch, variable: str):
    with pytest.raises(errors.RemoteStorageError, match="SSL_CERT_FILE") as caught:
        CloudStore(S3Server.uri).delete("key")
    assert is_rejected(caught.value) and caught.type is not DeletionDenied
    monkeypatch.setenv(variable, private_ca)
    assert CloudStore(S3Server.uri).list_objects("") == []


def test_certificate_for_another_name_is_not_blamed_on_the_ca(private_ca: str, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("AWS_CA_BUNDLE", private_ca)
    monkeypatch.setenv("AWS_ENDPOINT_URL", os.environ["AWS_ENDPOINT_URL"].replace(HOST, "localhost"))
    with pytest.raises(errors.RemoteStorageError, match="NotValidForName") as caught:
        CloudStore(S3Server.uri).list_objects("")
    assert "SSL_CERT_FILE" not in str(caught.value)


def test_missing_bundle_of_certificates_is_named(s3: S3Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "absent.pem"))
    with pytest.raises(errors.RemoteStorageError, match="AWS_CA_BUNDLE"):
        CloudStore(s3.uri)


# Archive classes


@pytest.mark.parametrize(
    ("scheme", "refusal"), [("s3", GLACIER), ("az", (HTTPStatus.CONFLICT, "BlobArchived"))], ids=["s3", "az"]
)
def test_read_of_an_archived_object_names_the_cause(s3: S3Server, scheme: str, refusal: tuple[HTTPStatus, str]):
    s3.archived["key"] = refusal
    with retrying(), pytest.raises(errors.RemoteStorageError) as caught:
        CloudStore(f"{scheme}://bucket").read("key", 0, 1)
    assert is_archived(caught.value)


def archive(s3: S3Server, suffix: str, min_bytes: int) -> None:
    """Applies a lifecycle rule to the objects that exist."""
    keys = [key for key, data in s3.snapshot().items() if key.endswith(suffix) and len(data) >= min_bytes]
    assert keys
    s3.archived.update(dict.fromkeys(keys, GLACIER))


@pytest.mark.slow
@pytest.mark.parametrize("min_bytes", [0, 128 << 10])
@pytest.mark.parametrize("is_tiered", [False, True], ids=["backup", "history"])
def test_status_reports_archived_objects_until_they_are_readable(
    s3: S3Server, tmp_path: Path, is_tiered: bool, min_bytes: int
):
    with InProcessCluster(tmp_path, config=HISTORY | BACKUP) as cluster, closing(Env(cluster)) as env:
        topic = env.topic(config=TIERED if is_tiered else {})
        for size in [10, 2 * min_bytes] if min_bytes else [10]:  # S3 leaves the oldest object, which is small.
            write(cluster, random.Random(1).randbytes(size), topic=topic)
            if is_tiered:
                wait_until_only_remote(env, topic)
            env.admin.create_backup(TIMEOUT)
        archive(s3, ".parquet" if is_tiered else ".data", min_bytes)
        with pytest.raises(errors.CorruptRemoteObject) as caught:
            env.admin.create_backup(TIMEOUT)
        assert is_archived(caught.value) and is_archived(problems(env))
        s3.archived.clear()
        env.admin.create_backup(TIMEOUT)
        assert not is_archived(problems(env))


@pytest.mark.slow
def test_periodic_check_finds_an_archived_backup_and_a_new_location_replaces_it(
    s3: S3Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
):
    monkeypatch.setattr("rayqueue.server.backup.ownership.LISTING_INTERVAL_MS", 0)
    moved = BACKUP | {"backup.uri": f"{s3.uri}/moved"}
    config = BACKUP | {"backup.interval.ms": 1000}
    with InProcessCluster(tmp_path / "old", config=config) as old, closing(Env(old)) as env:
        write(old, b"record")
        env.admin.create_backup(TIMEOUT)
        archive(s3, ".data", 0)
        wait_until(lambda: is_archived(problems(env)), TIMEOUT)
        env.admin.alter_cluster_config(moved)
        env.admin.create_backup(TIMEOUT)
        assert not is_archived(problems(env))
    with InProcessCluster(tmp_path / "new", config=moved) as new:
        assert read(new) == [b"record"]


# Whole operations


@pytest.mark.slow
def test_backup_starts_although_an_object_allows_one_change_a_second(
    s3: S3Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
):
    monkeypatch.setattr(store_check, "CHECK_RETRY_S", CHECK_RETRY_S)
    with s3.disturbed(WRITE_LIMIT), InProcessCluster(tmp_path) as cluster, closing(Env(cluster)) as env:
        env.admin.alter_cluster_config(BACKUP | {"backup.uri": "gs://bucket/backup"})
        env.admin.create_backup(TIMEOUT)
        assert s3.affected_requests(WRITE_LIMIT)
        assert not [key for key in s3.snapshot() if "check" in key]


def test_store_that_has_its_marker_gets_no_further_write_of_it(s3: S3Server):
    with s3.disturbed(WRITE_LIMIT):
        for _ in range(2):
            mark_store(CloudStore("gs://bucket"))
    assert not s3.affected_requests(WRITE_LIMIT)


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
