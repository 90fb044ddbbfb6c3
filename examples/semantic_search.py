"""Takes files through a pretrained model into a database, and searches Python's standard library by meaning.

    pip install -c constraints.txt '.[tutorial]'
    python examples/semantic_search.py "delete a folder and everything in it"

A source mirrors a directory of documents in the topic `documents`. An autoscaling stage splits and embeds them, and a
sink keeps their chunks in SQLite. The first run downloads the model (90 MB) from Hugging Face. The example deletes its
data when it ends. `docs/tutorials/semantic-search.md` explains each step.
"""

from __future__ import annotations

import argparse
import importlib
import inspect
import sqlite3
import tempfile
import textwrap
from contextlib import closing
from pathlib import Path

import numpy as np
import pyarrow as pa

import rayqueue

CLUSTER = "semantic-search"
MODEL = "Xenova/all-MiniLM-L6-v2"
MODULES = (
    "argparse asyncio base64 calendar collections csv datetime decimal difflib functools gzip hashlib heapq inspect "
    "ipaddress itertools json logging math operator os os.path pathlib random re shutil socket statistics subprocess "
    "tempfile textwrap threading time urllib.parse uuid zipfile"
)
QUERIES = ["delete a folder and everything in it", "put a list in random order"]


def write_document(module_name: str, landing: Path) -> None:
    """Writes a document with one paragraph for each public docstring in a module."""
    paragraphs = []
    for name, member in inspect.getmembers(importlib.import_module(module_name), callable):
        if not name.startswith("_") and (docstring := inspect.getdoc(member)):
            paragraphs.append(f"{module_name}.{name}: " + docstring.split("\n\n")[0])
    (landing / f"{module_name}.txt").write_text("\n\n".join(paragraphs), encoding="utf-8")


def create_topics(admin: rayqueue.AdminClient) -> None:
    documents = {"path": pa.string(), "bytes": pa.binary()}
    embeddings = {
        "path": pa.string(),
        "chunks": pa.list_(pa.string()),
        "vectors": pa.list_(pa.list_(pa.float32(), 384)),
    }
    config = {"cleanup.policy": "compact", "max.message.bytes": 64 << 20}
    admin.create_topic("documents", partitions=4, schema=documents, key_column="path", config=config)
    admin.create_topic("embeddings", partitions=4, schema=embeddings, key_column="path", config=config)


def split(text: str) -> list[str]:
    """Returns the paragraphs of a text. It divides those that could exceed the model's 512 tokens."""
    return [chunk for paragraph in text.split("\n\n") for chunk in textwrap.wrap(paragraph, 500)]


class Embedder:
    """Converts texts to unit vectors. Texts with similar meanings get similar vectors."""

    def __init__(self) -> None:
        import onnxruntime
        from huggingface_hub import hf_hub_download
        from tokenizers import Padding, Tokenizer

        self._padding = Padding()
        self._tokenizer = Tokenizer.from_pretrained(MODEL).compile()
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1  # Each actor reserves one CPU.
        self._model = onnxruntime.InferenceSession(hf_hub_download(MODEL, "onnx/model.onnx"), options)

    def embed(self, texts: list[str]) -> np.ndarray:
        """Returns a float32 array of shape (len(texts), 384)."""
        encodings = self._tokenizer.encode_batch(texts, padding=self._padding)
        ids = np.array([encoding.ids for encoding in encodings], np.int64)
        mask = np.array([encoding.attention_mask for encoding in encodings], np.int64)
        inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)}
        (tokens,) = self._model.run(["last_hidden_state"], inputs)
        vectors = tokens.sum(axis=1, where=mask[:, :, np.newaxis] == 1)
        return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)

    def __call__(self, batch: pa.Table) -> pa.Table:
        rows = []
        for document in batch.to_pylist():
            chunks = split(document["bytes"].decode(errors="replace"))
            vectors = []
            for start in range(0, len(chunks), 32):
                vectors.extend(self.embed(chunks[start : start + 32]))
            rows.append({"path": document["path"], "chunks": chunks, "vectors": vectors})
        return pa.Table.from_pylist(rows)


class Database:
    """Replaces all chunks of a document in one transaction."""

    def __init__(self, path: Path) -> None:
        self._connection = sqlite3.connect(path)
        self._connection.execute("CREATE TABLE IF NOT EXISTS chunks (path TEXT, text TEXT, vector BLOB)")
        self._connection.execute("CREATE INDEX IF NOT EXISTS by_path ON chunks (path)")

    def __call__(self, batch: pa.Table) -> None:
        with self._connection:
            for document in batch.to_pylist():
                self._connection.execute("DELETE FROM chunks WHERE path = ?", [document["path"]])
                if not document["tombstone"]:
                    for text, vector in zip(document["chunks"], document["vectors"], strict=True):
                        row = document["path"], text, np.array(vector, np.float32).tobytes()
                        self._connection.execute("INSERT INTO chunks VALUES (?, ?, ?)", row)


def deploy(landing: Path, database: Path, max_actors: int) -> list[rayqueue.Stage]:
    source = rayqueue.ingest_files(
        landing, "documents", format="binary", track_changes=True, num_cpus=0, cluster=CLUSTER
    )
    model = rayqueue.map_topic(
        Embedder,
        "documents",
        "embeddings",
        group_id="embed",
        batch_size=4,
        concurrency=(1, max_actors),
        cluster=CLUSTER,
    )
    sink = rayqueue.map_topic(
        Database,
        "embeddings",
        None,
        group_id="store",
        columns=["path", "chunks", "vectors", "tombstone"],
        fn_constructor_args=[database],
        num_cpus=0,
        cluster=CLUSTER,
    )
    return [source, model, sink]


def search(database: Path, query: np.ndarray, count: int = 3) -> list[tuple[float, str, str]]:
    """Returns the score, the path and the text of the chunks whose embeddings are closest to the query's."""
    with closing(sqlite3.connect(database)) as connection:
        rows = connection.execute("SELECT path, text, vector FROM chunks").fetchall()
    scored = [(float(np.frombuffer(vector, np.float32) @ query), path, text) for path, text, vector in rows]
    return sorted(scored, reverse=True)[:count]


def run(directory: Path, modules: list[str], queries: list[str], max_actors: int) -> None:
    embedder = Embedder()  # This downloads the model once, before the actors need it.
    landing = directory / "landing"
    database = directory / "search.db"
    landing.mkdir()
    with rayqueue.AdminClient(cluster=CLUSTER) as admin:
        create_topics(admin)
    source, model, sink = deploy(landing, database, max_actors)

    def show(query: str) -> list[tuple[float, str, str]]:
        for stage in (source, model, sink):
            stage.wait(until_caught_up=True)
        results = search(database, embedder.embed([query])[0])
        print(query)
        for score, _, text in results:
            print(f"  {score:.2f}  {text[:80]}")
        return results

    with source, model, sink:
        for name in modules:
            write_document(name, landing)
        for query in queries:
            _, best_path, _ = show(query)[0]
        if len(modules) > 1:  # The deletion of the last document would need a confirmation.
            Path(best_path).unlink()
            print(f"\nDeleted {Path(best_path).name}.")
            show(queries[-1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("queries", nargs="*", default=QUERIES, help="What to search for.")
    parser.add_argument("--modules", nargs="+", default=MODULES.split(), help="The modules whose docstrings to embed.")
    parser.add_argument("--max-actors", type=int, default=4, help="The maximum size of the actor pool.")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, rayqueue.start(CLUSTER, brokers=1, data_dir=f"{directory}/data"):
        run(Path(directory), arguments.modules, arguments.queries, arguments.max_actors)


if __name__ == "__main__":
    main()
