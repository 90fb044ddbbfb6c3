"""Deploys a pipeline that counts the words of documents, and puts the long ones into a queue for a review.

    python pipeline.py DIRECTORY_OR_URI

The files need the columns `id` and `text`. Ray's head runs this script at each boot, so every step is safe to repeat.
The stages have names, which lets them outlive the script and continue where they have stopped.
"""

import argparse
import contextlib

import pyarrow as pa
import pyarrow.compute as pc

import rayqueue
from rayqueue.errors import TopicAlreadyExists

LONG_DOCUMENT_WORDS = 100
# The source and the stages pause while this much waits in a partition, so the files can be larger than the disks.
BUFFER = {"retention.bytes": 256 << 20}
SCHEMAS = {
    "documents": pa.schema({"id": pa.int64(), "text": pa.string()}),
    "word-counts": pa.schema({"id": pa.int64(), "words": pa.int32()}),
}


def count_words(batch: pa.Table) -> pa.Table:
    words = pc.count_substring_regex(batch["text"], r"\S+")
    return pa.table({"id": batch["id"], "words": words.fill_null(0)})


def request_reviews(batch: pa.Table, reviews: rayqueue.Queue) -> None:
    """Puts the ids of the long documents into the queue. Like every sink, it can repeat a batch after a restart."""
    for document in batch.to_pylist():
        if document["words"] >= LONG_DOCUMENT_WORDS:
            reviews.put(document["id"])


def deploy(landing: str) -> list[rayqueue.Stage]:
    """Returns the stages in the order in which the documents pass them."""
    with rayqueue.AdminClient() as admin:
        for topic, schema in SCHEMAS.items():
            # Unlike exist_ok, this also accepts a topic that has gained partitions since its creation.
            with contextlib.suppress(TopicAlreadyExists):
                admin.create_topic(topic, 3, schema=schema, config=BUFFER)
    reviews = rayqueue.Queue(name="reviews", format="json")

    # Retention waits for a stage from its deployment on, so each reader is deployed before its writer.
    sink = rayqueue.map_topic(
        request_reviews, "word-counts", None, name="request-reviews", fn_args=[reviews], num_cpus=0.25
    )
    count = rayqueue.map_topic(count_words, "documents", "word-counts", name="count", num_cpus=0.25)
    load = rayqueue.ingest_files(landing, "documents", name="load", dead_letter_topic="dlq.load", num_cpus=0.25)
    return [load, count, sink]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("landing", help="The bucket or the shared directory in which the files arrive.")
    deploy(parser.parse_args().landing)


if __name__ == "__main__":
    main()
