"""A host that gets no credentials for S3, Google Cloud Storage or Azure, and a bucket in another region."""

from __future__ import annotations

import json
import os
import socket
import ssl
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import pytest
import trustme

from rayqueue import errors
from rayqueue.common.format.tiered import retries
from rayqueue.common.format.tiered.retries import is_rejected, is_unavailable, lacks_credentials, repeat, retrying
from rayqueue.common.format.tiered.store import CloudStore, ObjectMissing, open_store
from rayqueue.pipelines.sources.files.stores import BucketFiles, ListedFile, StoreError
from rayqueue.server.tiering.iceberg_catalog import StoreFileIO
from rayqueue.testing import InProcessCluster, wait_until
from tests.chaos.s3_server import S3Server
from tests.support.certificates import HOST, write_ca
from tests.support.cli_support import FAILURE, Cli
from tests.support.env import TIMEOUT, Env
from tests.support.tiering_support import SETTINGS, TIERED, wait_until_only_remote

CLOSED_PORT = "http://127.0.0.1:1"
ADVISED_VARIABLES = {
    "s3": "AWS_ACCESS_KEY_ID",
    "gs": "GOOGLE_APPLICATION_CREDENTIALS",
    "az": "AZURE_STORAGE_ACCOUNT_KEY",
}
every_cloud = pytest.mark.parametrize("scheme", ADVISED_VARIABLES)


class MetadataService(ThreadingHTTPServer):
    """The metadata service of all three clouds, and Google's STS. It grants credentials while `status` is 200."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler, bind_and_activate=False)
        self.server_bind()
        self.address = f"127.0.0.1:{self.server_port}"
        self.status = 404
        self.error_body = ""
        self.last_body = ""
        self._thread = threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True)

    def start(self) -> None:
        self.server_activate()
        self._thread.start()

    def close(self) -> None:
        if self._thread.is_alive():
            self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    server: MetadataService

    def _respond(self) -> None:
        self.server.last_body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        status = 200 if self.path.endswith("/api/token") else self.server.status
        # obstore renews credentials that expire this soon before almost every request.
        expiry = datetime.now(UTC) + timedelta(seconds=60)
        aws = {"AccessKeyId": "id", "SecretAccessKey": "key", "Token": "token", "Expiration": expiry.isoformat()}
        others = {"access_token": "token", "expires_in": 60, "expires_on": str(int(expiry.timestamp()))}
        granted = "name" if self.path.endswith(("/api/token", "/security-credentials/")) else json.dumps(aws | others)
        body = (granted if status == 200 else self.server.error_body).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST = _respond

    def log_message(self, format: str, *args: Any) -> None:
        """Logs nothing."""


def use_metadata_service(monkeypatch: pytest.MonkeyPatch, service: MetadataService) -> None:
    for name in ("AWS_METADATA_ENDPOINT", "AZURE_MSI_ENDPOINT"):
        monkeypatch.setenv(name, f"http://{service.address}")
    for name in ("GCE_METADATA_HOST", "GCE_METADATA_IP"):
        monkeypatch.setenv(name, service.address)


@pytest.fixture(autouse=True)
def metadata(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[MetadataService]:
    """Simulates a cloud machine that has no role, and an empty bucket."""
    monkeypatch.setattr(retries, "MAX_BACKOFF_S", 0.002)
    for name in [name for name in os.environ if name.startswith(("AWS_", "GOOGLE_", "AZURE_"))]:
        monkeypatch.delenv(name)
    with closing(S3Server(seed=1)) as s3, closing(MetadataService()) as service:
        service.start()
        for name in ("AWS_ENDPOINT_URL", "GOOGLE_BASE_URL", "AZURE_STORAGE_ENDPOINT"):
            monkeypatch.setenv(name, s3.environment["AWS_ENDPOINT_URL"])
        use_metadata_service(monkeypatch, service)
        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "account")
        monkeypatch.setenv("HOME", str(tmp_path))  # obstore would find the login of gcloud.
        yield service
    open_store.cache_clear()


def assert_names_the_cause(error: object, scheme: str) -> None:
    text = str(error)
    assert lacks_credentials(text), text
    assert f"host {socket.gethostname()} " in text
    assert ADVISED_VARIABLES[scheme] in text
    assert is_rejected(text) and "store has rejected" not in text  # A caller does not wait for its timeout.
    assert not is_unavailable(text)


def failure_of(operation: Callable[[], object]) -> Exception:
    """Returns the error of an operation. A subclass such as `ObjectMissing` would be a claim about the store."""
    with pytest.raises((errors.RemoteStorageError, StoreError)) as caught:
        operation()
    assert caught.type in (errors.RemoteStorageError, StoreError)
    return caught.value


def read(scheme: str) -> object:
    return CloudStore(f"{scheme}://bucket").read("key")


@every_cloud
@pytest.mark.parametrize("status", [400, 403, 404, 409, 412])
def test_response_of_the_metadata_service_is_no_claim_about_an_object(
    metadata: MetadataService, scheme: str, status: int
):
    metadata.status = status
    uri = f"{scheme}://bucket"
    store = CloudStore(uri)
    with closing(BucketFiles(uri)) as files:
        for operation in (
            partial(store.read, "key"),
            partial(store.read, "key", 0, 1),
            partial(store.create, "key", b""),
            partial(store.delete, "key"),
            partial(store.list_objects, ""),
            partial(files.look_up, "key"),
            partial(files.open, ListedFile("key", "version", 1)),
            lambda: list(files.list_files(bool)),
            StoreFileIO().new_input(f"{uri}/table/metadata/key").exists,
        ):
            assert_names_the_cause(failure_of(operation), scheme)


@pytest.fixture
def late_service(monkeypatch: pytest.MonkeyPatch) -> Iterator[MetadataService]:
    """The metadata service of the host, which refuses connections until the test starts it."""
    with closing(MetadataService()) as service:
        service.status = 200
        use_metadata_service(monkeypatch, service)
        yield service


@every_cloud
def test_machine_outside_a_cloud_waits_only_briefly_for_a_metadata_service(
    late_service: MetadataService, monkeypatch: pytest.MonkeyPatch, scheme: str
):
    monkeypatch.setattr(retries, "METADATA_TIMEOUT_S", 0.02)
    with retrying(3600):
        assert_names_the_cause(failure_of(partial(read, scheme)), scheme)


@every_cloud
def test_new_pod_waits_for_its_metadata_service(late_service: MetadataService, scheme: str):
    store = CloudStore(f"{scheme}://bucket")
    failures = []

    def read_once() -> object:
        if len(failures) == 2 * retries.MIN_ATTEMPTS:
            late_service.start()
        try:
            with retrying(0):
                return store.read("key")
        except errors.RemoteStorageError as error:
            failures.append(error)
            raise

    with retrying(), pytest.raises(ObjectMissing):
        repeat(read_once)
    assert len(failures) == 2 * retries.MIN_ATTEMPTS


def test_metadata_service_of_azure_that_is_being_updated_is_an_outage(metadata: MetadataService):
    metadata.status = 410
    assert is_unavailable(failure_of(partial(read, "az")))


@pytest.mark.parametrize(
    ("code", "is_temporary"),
    [
        ("Throttling", True),
        ("ThrottlingException", True),
        ("RequestLimitExceeded", True),
        ("IDPCommunicationError", True),
        ("ExpiredTokenException", False),
        ("IDPRejectedClaim", False),
    ],
)
def test_code_of_sts_decides_whether_a_request_is_repeated(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, code: str, is_temporary: bool
):
    ca, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)  # obstore reaches STS only through TLS.
    ca.issue_cert(HOST).configure_cert(context)
    with closing(MetadataService()) as sts:
        sts.socket = context.wrap_socket(sts.socket, server_side=True)
        sts.status, sts.error_body = 400, f"<ErrorResponse><Error><Code>{code}</Code></Error></ErrorResponse>"
        sts.start()
        monkeypatch.setenv("AWS_CA_BUNDLE", write_ca(tmp_path / "ca.pem", ca))
        monkeypatch.setenv("AWS_ROLE_ARN", "role")
        monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", os.devnull)
        monkeypatch.setenv("AWS_ENDPOINT_URL_STS", f"https://{sts.address}")
        error = failure_of(partial(read, "s3"))
    assert code in str(error)
    assert (is_unavailable(error), lacks_credentials(error)) == (is_temporary, not is_temporary)


def federate(monkeypatch: pytest.MonkeyPatch, directory: Path, sts: MetadataService) -> None:
    """Gives the host a file of Workload Identity Federation, in the format of Google's AIP-4117."""
    (directory / "subject").write_text("subject-secret")
    account = {
        "type": "external_account",
        "audience": "pool",
        "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
        "token_url": f"http://{sts.address}/v1/token",
        "credential_source": {"file": str(directory / "subject")},
    }
    (directory / "account.json").write_text(json.dumps(account))
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(directory / "account.json"))


@pytest.mark.slow
def test_federated_identity_gets_its_token_from_google(
    metadata: MetadataService, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
):
    federate(monkeypatch, tmp_path, metadata)
    store = CloudStore("gs://bucket")
    metadata.status, metadata.error_body = 400, '{"error": "invalid_grant", "error_description": "subject-secret"}'
    error = failure_of(partial(store.read, "key"))
    assert_names_the_cause(error, "gs")
    assert "invalid_grant" in str(error) and "subject-secret" not in str(error)
    for metadata.status in (429, 503):
        assert is_unavailable(failure_of(partial(store.read, "key")))

    metadata.status = 200
    store.create("key", b"value")
    with closing(BucketFiles("gs://bucket")) as files:
        assert [file.path for file in files.list_files(bool)] == ["key"]
    exchange = dict(parse_qsl(metadata.last_body))
    assert exchange["subject_token"] == "subject-secret"
    assert exchange["scope"] == "https://www.googleapis.com/auth/cloud-platform"


@pytest.mark.slow
def test_federated_identity_tells_an_outage_from_a_missing_token(
    late_service: MetadataService, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
):
    federate(monkeypatch, tmp_path, late_service)
    assert is_unavailable(failure_of(partial(read, "gs")))
    (tmp_path / "subject").unlink()
    error = failure_of(partial(read, "gs"))
    assert_names_the_cause(error, "gs")
    assert str(tmp_path / "subject") in str(error)


def test_federated_identity_names_its_extra(metadata: MetadataService, monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    federate(monkeypatch, tmp_path, metadata)
    monkeypatch.setitem(sys.modules, "google.auth", None)
    with pytest.raises(errors.MissingDependency, match=r"\[google\]"):
        read("gs")


@pytest.mark.parametrize(
    ("scheme", "variables"),
    [
        ("s3", "AWS_ACCESS_KEY_ID=id"),
        ("s3", "AWS_ROLE_ARN=role AWS_WEB_IDENTITY_TOKEN_FILE=absent"),
        ("s3", "AWS_CONTAINER_CREDENTIALS_FULL_URI={url}/v1/credentials AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE={file}"),
        ("gs", "GOOGLE_APPLICATION_CREDENTIALS=absent"),
        ("az", "AZURE_CLIENT_ID=id AZURE_TENANT_ID=id AZURE_FEDERATED_TOKEN_FILE=absent"),
    ],
)
def test_other_sources_of_credentials_fail_in_the_same_way(
    metadata: MetadataService, monkeypatch: pytest.MonkeyPatch, scheme: str, variables: str
):
    for variable in variables.format(url=f"http://{metadata.address}", file=os.devnull).split():
        monkeypatch.setenv(*variable.split("="))
    assert_names_the_cause(failure_of(partial(read, scheme)), scheme)


def test_azure_without_any_variable_names_the_account(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("AZURE_STORAGE_ACCOUNT_NAME")
    assert "AZURE_STORAGE_ACCOUNT_NAME" in str(failure_of(partial(read, "az")))


def test_unreachable_service_for_web_identities_is_an_outage(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("AWS_ROLE_ARN", "role")
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", os.devnull)
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", "https://127.0.0.1:1")
    error = failure_of(partial(read, "s3"))
    assert is_unavailable(error)
    assert "credentials" in str(error)


def test_unreachable_store_is_not_blamed_on_the_credentials(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", CLOSED_PORT)
    monkeypatch.setenv("AZURE_STORAGE_SAS_KEY", "sig=secret")  # obstore then hides the URL, as for a web identity.
    error = failure_of(partial(CloudStore("az://bucket").delete, "key"))
    assert is_unavailable(error)
    assert "credentials" not in str(error)


@every_cloud
def test_same_client_reaches_the_store_after_the_metadata_service_has_recovered(metadata: MetadataService, scheme: str):
    store = CloudStore(f"{scheme}://bucket")
    metadata.status = 503
    error = failure_of(partial(store.read, "key"))
    assert is_unavailable(error)
    assert "credentials" in str(error)
    metadata.status = 200
    with pytest.raises(ObjectMissing):
        store.read("key")


@pytest.mark.parametrize(("scheme", "prefix"), [("s3", "AWS"), ("gs", "GOOGLE"), ("az", "AZURE")])
def test_public_bucket_needs_no_credentials(monkeypatch: pytest.MonkeyPatch, scheme: str, prefix: str):
    monkeypatch.setenv(f"{prefix}_SKIP_SIGNATURE", "true")
    with pytest.raises(ObjectMissing):
        read(scheme)


@pytest.mark.parametrize(
    ("status", "code"),
    [(301, "PermanentRedirect"), (400, "AuthorizationHeaderMalformed"), (400, "IllegalLocationConstraintException")],
)
def test_wrong_region_names_the_variable(
    metadata: MetadataService, monkeypatch: pytest.MonkeyPatch, status: int, code: str
):
    metadata.status, metadata.error_body = status, f'<?xml version="1.0"?>\n<Error><Code>{code}</Code></Error>'
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://{metadata.address}")  # The service acts as the store here.
    monkeypatch.setenv("AWS_SKIP_SIGNATURE", "true")
    assert "AWS_REGION" in str(failure_of(partial(read, "s3")))


@every_cloud
@pytest.mark.parametrize("command", ["describe", "verify"])
def test_backup_command_does_not_report_an_empty_store(scheme: str, command: str):
    result = Cli("127.0.0.1:1")("backup", command, f"{scheme}://bucket/backup", status=FAILURE)
    assert_names_the_cause(result.stderr, scheme)


@every_cloud
def test_start_does_not_replace_a_backup_that_it_cannot_read_with_a_new_cluster(scheme: str, tmp_path: Path):
    cluster = InProcessCluster(tmp_path / "data", config={"backup.uri": f"{scheme}://bucket/backup"})
    with pytest.raises(errors.RemoteStorageError) as caught, cluster:
        pass
    assert_names_the_cause(caught.value, scheme)


@pytest.mark.slow
def test_settings_and_restores_name_the_cause(tmp_path: Path):
    with InProcessCluster(tmp_path / "data") as cluster, closing(Env(cluster)) as env:
        for scheme in ADVISED_VARIABLES:
            for setting in ("backup.uri", "remote.storage.uri"):
                with pytest.raises(errors.ConfigError) as rejection:
                    env.admin.alter_cluster_config({setting: f"{scheme}://bucket/state"})
                assert_names_the_cause(rejection.value, scheme)
            restore = partial(env.admin.restore_topic, "events", uri=f"{scheme}://bucket/history")
            assert_names_the_cause(failure_of(restore), scheme)


@pytest.mark.slow
def test_running_cluster_names_the_cause_and_recovers(metadata: MetadataService, tmp_path: Path):
    metadata.status = 200
    stores = {"backup.uri": f"{S3Server.uri}/backup", "remote.storage.uri": f"{S3Server.uri}/history"}
    config = SETTINGS | stores | {"backup.interval.ms": 1000}
    with InProcessCluster(tmp_path / "data", config=config) as cluster, closing(Env(cluster)) as env:
        topic = env.topic(config=TIERED)
        env.admin.create_backup(TIMEOUT)
        metadata.status = 404

        def has_reported_both() -> bool:
            env.fill(topic, 1)  # The credentials can outlast an upload.
            status = env.admin.describe_health()
            return lacks_credentials(status.backup.cause) and lacks_credentials(str(status.problems))

        wait_until(has_reported_both, TIMEOUT)
        for command in ("status", "doctor"):
            assert_names_the_cause(" ".join(Cli(env.servers)(command, status=FAILURE).stdout.split()), "s3")

        metadata.status = 200
        wait_until_only_remote(env, topic)
        env.admin.create_backup(TIMEOUT)
        wait_until(lambda: env.admin.describe_health().healthy, TIMEOUT)
        assert len(env.read(topic)) == env.partition(topic).end_offset


@pytest.mark.slow
def test_verification_does_not_report_unreadable_history_as_damage(metadata: MetadataService, tmp_path: Path):
    metadata.status = 200
    backup = str(tmp_path / "backup")
    config = SETTINGS | {"backup.uri": backup, "remote.storage.uri": f"{S3Server.uri}/history"}
    with InProcessCluster(tmp_path / "data", config=config) as cluster, closing(Env(cluster)) as env:
        topic = env.topic(config=TIERED)
        env.fill(topic, 1)
        wait_until_only_remote(env, topic)
        env.admin.create_backup(TIMEOUT)
    metadata.status = 404
    open_store.cache_clear()
    result = Cli("127.0.0.1:1")("backup", "verify", backup, "--json", status=FAILURE)
    assert_names_the_cause(result.stderr, "s3")
    assert not result.stdout
