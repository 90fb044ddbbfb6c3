"""Sources in the console's API and in the metrics. No test here runs a worker."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from rayqueue.common.protocol.ledger import FileEntry
from rayqueue.console.source_files import MAX_FILES
from rayqueue.testing import wait_until
from tests.common.security.support import PASSWORD, TOKEN, SecureEnv
from tests.console.stored_source import StoredSource
from tests.console.support import Api, Scrape
from tests.support.env import unique_name
from tests.support.stored_stage import StoredStage

pytestmark = pytest.mark.slow


@pytest.fixture
def source(secure: SecureEnv) -> Iterator[StoredSource]:
    name = unique_name("load")
    with closing(StoredSource(secure.superuser, name, f"s3://landing/{name}", secure.topic())) as source:
        yield source


def sampled(secure: SecureEnv, source: StoredSource) -> Api:
    """Makes the console take a new sample, and returns the superuser's client."""
    api = Api(secure.cluster.console_url, TOKEN)
    assert api.request("PATCH", f"/api/topics/{source.target}", {}).status == 200
    return api


def test_figures_of_a_source_refer_to_its_input_and_not_to_its_ledger(secure: SecureEnv, source: StoredSource) -> None:
    source.store({f"{number}.csv": FileEntry("done") for number in range(20)})
    source.commit(lag=3, failed_files=2)
    api = sampled(secure, source)
    page = api.get("/api/stage", id=source.name).json()
    assert (page["lag"], page["history"]["lag"][-1], page["lag_s"], page["catch_up_s"]) == (3, 3, None, None)
    metrics = Scrape(api)
    labels = {"consumergroup": source.name, "source": source.origin}
    assert metrics.value("rayqueue_stage_waiting_files", **labels) == 3
    assert metrics.value("rayqueue_stage_failed_files", **labels) == 2
    assert metrics.values("rayqueue_stage_kafka_lag_records", **labels) == []

    source.commit(records_in=1000)  # The offset stays the same.
    wait_until(lambda: sampled(secure, source).get("/api/stage", id=source.name).json()["consume_rate"])


def test_kafka_source_has_a_lag_in_records_and_no_files(secure: SecureEnv) -> None:
    name = unique_name("copy")
    with closing(StoredSource(secure.superuser, name, "kafka://kafka:9092/orders", secure.topic())) as source:
        source.commit(lag=70)
        api = sampled(secure, source)
        metrics = Scrape(api)
    assert metrics.value("rayqueue_stage_kafka_lag_records", consumergroup=name) == 70
    assert metrics.values("rayqueue_stage_failed_files", consumergroup=name) == []
    assert api.get("/api/stage/files", id=name).status == 404


def test_source_is_visible_with_its_ledger(secure: SecureEnv, source: StoredSource) -> None:
    user = secure.user(f"describe group {source.name}", f"describe topic {source.target}")
    session = Api(sampled(secure, source).url).log_in(user, PASSWORD)
    for path in ("/api/pipeline", "/api/stages", "/api/stage", "/api/stage/files", "/api/group"):
        assert source.origin.encode() not in session.get(path, id=source.name).body, path

    secure.allow(user, f"describe topic {source.ledger}")
    (stage,) = wait_until(lambda: session.get("/api/pipeline").json()["stages"])
    assert stage["source"] == source.origin
    assert [topic["name"] for topic in session.get("/api/pipeline").json()["topics"]] == [source.target]
    assert not session.get("/api/stage", id=source.name).json()["has_files"]

    secure.allow(user, f"read topic {source.ledger}")
    wait_until(lambda: session.get("/api/stage", id=source.name).json()["has_files"])
    assert not session.get("/api/stage/files", id=source.name).json()["may_retry"]


def test_list_of_files_is_bounded_and_starts_with_the_problems(secure: SecureEnv, source: StoredSource) -> None:
    source.store({f"a{number}.csv": FileEntry("waiting") for number in range(MAX_FILES)})
    source.store({"b.csv": FileEntry("done"), "c.csv": FileEntry("missing")})
    listing = sampled(secure, source).get("/api/stage/files", id=source.name).json()
    assert (listing["total"], len(listing["rows"]), listing["rows"][0]["path"]) == (MAX_FILES + 1, MAX_FILES, "c.csv")


def test_file_whose_name_is_not_utf8_can_be_retried(secure: SecureEnv, source: StoredSource) -> None:
    path = b"caf\xe9%20.csv".decode(errors="surrogateescape")
    source.store({path: FileEntry("failed"), "other.csv": FileEntry("failed")})
    api = sampled(secure, source)
    file = api.get("/api/stage/files", id=source.name).json()["rows"][0]
    assert api.post(f"/api/stage/files/retry?id={source.name}", {"file_id": file["id"]}).json() == {"retried": 1}
    assert [file.path for file in secure.admin.list_files(source.name, ["waiting"])] == [path]


def test_retry_never_reaches_the_source_that_is_named_like_the_group(secure: SecureEnv, source: StoredSource) -> None:
    with closing(StoredSource(secure.superuser, unique_name("other"), "/data", source.target)) as other:
        other.store({"a.csv": FileEntry("failed")})
        source.stage.report("stopped")
        StoredStage(secure.superuser, other.name, other.ledger, other.target, name=source.name)
        assert sampled(secure, source).post(f"/api/stage/files/retry?id={source.name}", {}).status == 404
