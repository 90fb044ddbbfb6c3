"""The database of the semantic search tutorial follows its documents. A hash replaces only the pretrained model."""

from __future__ import annotations

import itertools
import sqlite3
import time
import zlib
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
import ray

import rayqueue
from examples import semantic_search
from rayqueue.pipelines.sources.files import stores
from rayqueue.testing import wait_until
from tests.pipelines.sources.integration.support import file_source, write
from tests.pipelines.stages.acceptance.support import supervisors
from tests.pipelines.stages.integration.support import new_spec, running, wait_for_progress
from tests.support.env import Env

TIMEOUT = 180.0


def hashing_embedder() -> type:
    class HashingEmbedder(semantic_search.Embedder):
        def __init__(self) -> None:
            """Loads no model."""

        def embed(self, texts: list[str]) -> np.ndarray:
            return np.array([[zlib.crc32(text.encode())] * 384 for text in texts], np.float32)

    return HashingEmbedder


def rounds_of_changes(landing: Path, count: int) -> Iterator[int]:
    random = Random(0)
    names = (f"{number}.txt" for number in itertools.count())

    def text() -> str:
        return "\n\n".join(f"Paragraph {random.random()}." for _ in range(random.randint(2, 40)))

    for number in range(count):
        if number:
            edited, shrunk, emptied, blank, renamed, deleted = random.sample(sorted(landing.iterdir()), 6)
            write(edited, text())
            write(shrunk, shrunk.read_text().partition("\n")[0])
            write(emptied, "")
            write(blank, "\n")
            renamed.rename(landing / next(names))
            deleted.unlink()
        for _ in range(7):
            write(landing / next(names), text())
        yield number


def chunks_in(database: Path) -> list[Any]:
    with closing(sqlite3.connect(database)) as connection:
        return sorted(connection.execute("SELECT * FROM chunks"))


def built_from_scratch(landing: Path) -> list[Any]:
    database = landing.parent / "scratch.db"
    database.unlink(missing_ok=True)
    documents = pa.Table.from_pylist([{"path": str(file), "bytes": file.read_bytes()} for file in landing.iterdir()])
    embedded = hashing_embedder()()(documents)
    semantic_search.Database(database)(embedded.append_column("tombstone", pa.repeat(False, len(embedded))))
    return chunks_in(database)


@pytest.mark.slow
def test_database_follows_the_documents(env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stores, "SETTLE_S", 0.0)
    landing = tmp_path / "landing"
    landing.mkdir()
    database = tmp_path / "search.db"
    semantic_search.create_topics(env.admin)
    source = file_source(env, landing, "documents", format="binary", track_changes=True)
    model = new_spec(env, hashing_embedder(), 0, source="documents", target="embeddings")
    options = {"columns": ("path", "chunks", "vectors", "tombstone"), "fn_constructor_args": (database,)}
    sink = new_spec(env, semantic_search.Database, 0, source="embeddings", targets=(), **options)
    with running(model), running(sink) as run:
        for _ in rounds_of_changes(landing, 3):
            wait_for_progress(env, sink, run, source.run_once().records_out)
            assert chunks_in(database) == built_from_scratch(landing) != []


def kill_workers(group_id: str) -> int:
    supervisor = ray.get_actor(**supervisors(group_id)[0])

    def workers_of(actor: Any) -> list[Any]:
        return [worker.actor for worker in actor._supervisor._pool._workers.values()]

    actors = ray.get(supervisor.__ray_call__.remote(workers_of))
    for actor in actors:
        ray.kill(actor)
    return len(actors)


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("ray_connection")
def test_database_outlasts_killed_workers_and_a_missing_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ray.cloudpickle.register_pickle_by_value(semantic_search)
    monkeypatch.setattr(semantic_search, "Embedder", hashing_embedder())
    landing = tmp_path / "landing"
    landing.mkdir()
    database = tmp_path / "search.db"
    with rayqueue.start(semantic_search.CLUSTER, brokers=1, data_dir=str(tmp_path / "data")):
        with rayqueue.AdminClient(cluster=semantic_search.CLUSTER) as admin:
            semantic_search.create_topics(admin)
        source, model, sink = semantic_search.deploy(landing, database, 1)

        def catch_up() -> list[int]:
            return [stage.wait(TIMEOUT, until_caught_up=True).records_in for stage in (source, model, sink)]

        with source, model, sink:
            written = kills = 0
            for number in rounds_of_changes(landing, 6):
                wait_until(lambda before=written: source.status().records_out > before, TIMEOUT, "new records")
                written = source.status().records_out
                kills += kill_workers(("documents.source", "embed", "store")[number % 3])
            counts = catch_up()
            assert kills >= 3
            assert chunks_in(database) == built_from_scratch(landing) != []

            # The directory is gone for half a minute, and an empty mount point for the other half.
            landing.rename(tmp_path / "away")
            time.sleep(30)
            landing.mkdir()
            assert kill_workers("documents.source")
            time.sleep(30)
            assert source.wait(TIMEOUT, until_caught_up=True).failed_files
            (tmp_path / "away").rename(landing)
            assert catch_up() == counts
            assert source.status().failed_files == 0
            assert chunks_in(database) == built_from_scratch(landing)
