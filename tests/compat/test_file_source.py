"""`ingest_files` on Ray against a real S3 server."""

from __future__ import annotations

import gzip
import os
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import obstore.store
import pytest

import rayqueue
from rayqueue import errors
from rayqueue.pipelines.sources.files.stores import FileChanged, open_file_store
from rayqueue.testing import InProcessCluster, wait_until
from tests.compat.s3_server import CREDENTIALS, S3Server
from tests.pipelines.sources.integration.support import padded_csv, parquet
from tests.support.env import Env, unique_name

pytestmark = [pytest.mark.compat, pytest.mark.usefixtures("ray_connection")]

TIMEOUT = 180.0


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Env]:
    with InProcessCluster(tmp_path_factory.mktemp("cluster")) as cluster, closing(Env(cluster)) as env:
        yield env


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with S3Server(tmp_path_factory.mktemp("seaweedfs")) as server:
        yield server


def put(uri: str, path: str, content: bytes) -> None:
    obstore.store.from_url(uri, client_options={"allow_http": True}).put(path, content)


def deploy(env: Env, uri: str, target: str, variables: dict[str, str] | None = None, **options: Any) -> rayqueue.Stage:
    names = [*CREDENTIALS, "AWS_ENDPOINT_URL"]
    runtime_env = {"env_vars": {name: os.environ[name] for name in names} | (variables or {})}
    return rayqueue.ingest_files(
        uri, target, num_cpus=0, runtime_env=runtime_env, bootstrap_servers=env.servers, **options
    )


def test_each_row_arrives_once_through_a_repair_and_an_outage(env: Env, server: S3Server) -> None:
    uri = f"{server.uri}/landing"
    target = unique_name("rows")
    large = 30_000
    put(uri, "day=1/large.csv", padded_csv(range(large)).encode())
    put(
        uri,
        "day=1/large.parquet",
        parquet(n=range(large, 2 * large), pad=[os.urandom(200).hex() for _ in range(large)]),
    )
    total = 2 * large + 1200  # The listing has more than one page.
    for number in range(2 * large, total):
        put(uri, f"day=2/a b+{number}.jsonl", b'{"n": %d}' % number)
    put(uri, "_temporary/0.csv", b"other\n1\n")
    put(f"{uri}-sibling", "0.csv", b"other\n1\n")
    whole = gzip.compress(padded_csv(range(total, total + 5000)).encode())
    put(uri, "day=3/cut.csv.gz", whole[: len(whole) // 2])
    total += 5000
    with deploy(env, uri, target, concurrency=2, poll_interval=1, dead_letter_topic=unique_name("letters")) as source:
        assert source.wait(TIMEOUT, until_caught_up=True).failed_files == 1
        put(uri, "day=3/cut.csv.gz", whole)
        env.admin.retry_files(f"{target}.source")
        assert source.wait(TIMEOUT, until_caught_up=True).failed_files == 0

        server.stop()
        wait_until(lambda: source.status().state == "retrying", TIMEOUT)
        assert uri in source.status().reason
        server.start()
        put(uri, "day=0/late.csv", b"n\n%d\n" % total)
        status = source.wait(TIMEOUT, until_caught_up=True)
    assert (status.records_out, status.failed_files) == (total + 1, 0)
    assert sorted(record.value["n"] for record in env.read(target)) == list(range(total + 1))


def test_read_of_a_replaced_or_deleted_object_fails(server: S3Server) -> None:
    uri = f"{server.uri}/versions"
    put(uri, "a", b"1" * (4 << 20))
    with closing(open_file_store(uri)) as store:
        (listed,) = store.list_files(bool)
        with store.open(listed) as content:
            assert content.read(2) == b"11"
            for replacement in (b"2" * (4 << 20), b"3"):
                put(uri, "a", replacement)
                with pytest.raises(FileChanged):
                    content.read(2)
            obstore.store.from_url(uri, client_options={"allow_http": True}).delete("a")
            with pytest.raises(FileChanged):
                content.read(2)


@pytest.mark.parametrize(
    ("bucket", "variables"),
    [
        ("absent", {}),
        ("events", {"AWS_SECRET_ACCESS_KEY": "wrong-secret"}),
        ("events", {"AWS_ACCESS_KEY_ID": "", "AWS_SECRET_ACCESS_KEY": ""}),
    ],
)
@pytest.mark.usefixtures("server")
def test_wrong_uri_or_credentials_fail_the_call(env: Env, bucket: str, variables: dict[str, str]) -> None:
    with pytest.raises(errors.ConfigError, match=f"s3://{bucket}") as raised:
        deploy(env, f"s3://{bucket}/landing", unique_name("rows"), variables)
    assert "wrong-secret" not in str(raised.value)
