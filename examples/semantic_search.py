"""Embeds the documentation of Python's standard library with a pretrained model, and searches it by meaning.

    pip install -c constraints.txt '.[tutorial]'
    python examples/semantic_search.py "delete a folder and everything in it"

Producers send docstrings to the topic `texts`. An autoscaling pool of actors embeds them and writes the vectors to the
topic `embeddings`, which Ray Data reads as tensors. The first run downloads the model (90 MB) from Hugging Face. The
example deletes its topics when it ends. `docs/tutorials/semantic-search.md` explains each step.
"""

from __future__ import annotations

import argparse
import importlib
import inspect
import logging
import tempfile

import numpy as np
import onnxruntime
import pyarrow as pa
import ray
import ray.data
from huggingface_hub import hf_hub_download
from ray.data.extensions import ArrowTensorTypeV2
from tokenizers import Padding, Tokenizer

import rayqueue

CLUSTER = "semantic-search"
MODEL = "Xenova/all-MiniLM-L6-v2"
MODULES = (
    "argparse asyncio base64 calendar collections csv datetime decimal difflib functools gzip hashlib heapq inspect "
    "ipaddress itertools json logging math operator os os.path pathlib random re shutil socket statistics subprocess "
    "tempfile textwrap threading time urllib.parse uuid zipfile"
)
QUERIES = ["delete a folder and everything in it", "put a list in random order"]


def create_topics() -> None:
    texts = pa.schema({"name": pa.string(), "text": pa.string()})
    embeddings = texts.append(pa.field("embedding", ArrowTensorTypeV2((384,), pa.float32())))
    with rayqueue.AdminClient(cluster=CLUSTER) as admin:
        admin.create_topic("texts", partitions=4, schema=texts, key_column="name")
        admin.create_topic("embeddings", partitions=4, schema=embeddings, key_column="name")


@ray.remote
def send_docstrings(module_name: str) -> int:
    """Sends the first paragraph of each public docstring in a module, and returns the number of records."""
    module = importlib.import_module(module_name)
    futures = []
    with rayqueue.Producer(cluster=CLUSTER) as producer:
        for name, member in inspect.getmembers(module, callable):
            if not name.startswith("_") and (docstring := inspect.getdoc(member)):
                text = " ".join(docstring.split("\n\n")[0].split())
                futures.append(producer.produce("texts", {"name": f"{module_name}.{name}", "text": text}))
    return len([future.result() for future in futures])


class Embedder:
    """Converts texts to unit vectors. Texts with similar meanings get similar vectors."""

    def __init__(self) -> None:
        self._tokenizer = Tokenizer.from_pretrained(MODEL).compile()
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1  # Each actor reserves one CPU.
        self._model = onnxruntime.InferenceSession(hf_hub_download(MODEL, "onnx/model.onnx"), options)

    def embed(self, texts: list[str]) -> np.ndarray:
        """Returns a float32 array of shape (len(texts), 384)."""
        encodings = self._tokenizer.encode_batch(texts, padding=Padding())
        ids = np.array([encoding.ids for encoding in encodings], np.int64)
        mask = np.array([encoding.attention_mask for encoding in encodings], np.int64)
        inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)}
        (tokens,) = self._model.run(["last_hidden_state"], inputs)
        vectors = tokens.sum(axis=1, where=mask[:, :, np.newaxis] == 1)
        return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)

    def __call__(self, batch: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
        return {**batch, "embedding": self.embed(batch["text"].tolist())}


def embed_new_texts(max_actors: int) -> None:
    with rayqueue.map_topic(
        Embedder,
        "texts",
        "embeddings",
        group_id="embedder",
        columns=["name", "text"],
        batch_size=32,
        batch_format="numpy",
        concurrency=(1, max_actors),
        cluster=CLUSTER,
    ) as stage:
        stage.wait(until_caught_up=True)


def search(embeddings: ray.data.Dataset, query: np.ndarray, count: int = 3) -> list[dict]:
    """Returns the rows whose embeddings are the most similar to the query's."""

    def best_of(batch: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
        scores = batch["embedding"] @ query  # (rows, 384) @ (384,)
        best = np.argsort(-scores)[:count]
        return {"name": batch["name"][best], "text": batch["text"][best], "score": scores[best]}

    candidates = embeddings.map_batches(best_of, batch_size=4096).take_all()
    return sorted(candidates, key=lambda row: -row["score"])[:count]


def run(modules: list[str], queries: list[str], max_actors: int) -> bool:
    """Runs the pipeline and prints the results. Returns whether every text was embedded exactly once."""
    embedder = Embedder()  # This downloads the model once, before the actors need it.
    create_topics()
    sent = sum(ray.get([send_docstrings.remote(name) for name in modules]))
    embed_new_texts(max_actors)
    embeddings = rayqueue.read_topic("embeddings", columns=["name", "text", "embedding"], cluster=CLUSTER)
    vectors = embeddings.take_batch(4)["embedding"]
    print(f"{sent} texts sent, {embeddings.count()} embedded. A batch of 4 is {vectors.dtype} {vectors.shape}.")
    for query, vector in zip(queries, embedder.embed(queries), strict=True):
        print(f"\n{query}")
        for row in search(embeddings, vector):
            print(f"  {row['score']:.2f}  {row['name']}: {row['text'][:70]}")
    return embeddings.count() == sent


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("queries", nargs="*", default=QUERIES, help="What to search for.")
    parser.add_argument("--modules", nargs="+", default=MODULES.split(), help="The modules whose docstrings to embed.")
    parser.add_argument("--max-actors", type=int, default=4, help="The maximum size of the actor pool.")
    arguments = parser.parse_args()
    ray.data.DataContext.get_current().enable_progress_bars = False
    logging.getLogger("ray.data").setLevel(logging.ERROR)
    with tempfile.TemporaryDirectory() as directory, rayqueue.start(CLUSTER, brokers=1, data_dir=directory):
        raise SystemExit(0 if run(arguments.modules, arguments.queries, arguments.max_actors) else 1)


if __name__ == "__main__":
    main()
