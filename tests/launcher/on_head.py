"""The clients of the tests. This program runs on Ray's head, and calls the function that its first argument names.

The other arguments and the result, which is the last line of the output, are JSON.
"""

from __future__ import annotations

import json
import os
import sys

import ray

import rayqueue

TOPIC = "numbers"


def write(start: int, stop: int) -> None:
    with rayqueue.AdminClient() as admin, rayqueue.Producer() as producer:
        admin.create_topic(TOPIC, partitions=3, replication_factor=3, schema={"n": int}, key_column="n", exist_ok=True)
        producer.produce_batch(TOPIC, {"n": list(range(start, stop))}).result()


def read() -> list[int]:
    with rayqueue.Consumer(TOPIC, auto_offset_reset="earliest", stop_at="latest") as consumer:
        return sorted(number for table in consumer.iter_batches() for number in table["n"].to_pylist())


def describe() -> dict[str, object]:
    """Returns whether the cluster has all of its replicas and votes, and the addresses of the running brokers."""
    status = rayqueue.status()
    partitions = [partition for topic in status.topics for partition in topic.partitions]
    is_in_sync = all(len(partition.isr) == len(partition.replicas) == 3 for partition in partitions)
    return {
        "is_complete": status.healthy and is_in_sync and len(status.voters) == 3,
        "brokers": sorted(one.endpoint.rpartition(":")[0] for one in status.brokers if one.state == "running"),
        "text": status.format(verbose=True),
    }


def list_in_gpu_task(directory: str) -> list[str]:
    """Lists a directory of S3 as a user's task would, with the credentials and the region that pyarrow finds."""

    @ray.remote(num_gpus=1)
    def list_directory() -> list[str]:
        from pyarrow import fs

        s3 = fs.S3FileSystem(endpoint_override=os.environ["AWS_ENDPOINT_URL"])
        return [one.path for one in s3.get_file_info(fs.FileSelector(directory))]

    ray.init("auto", log_to_driver=False)
    return ray.get(list_directory.remote())


if __name__ == "__main__":
    print(json.dumps(globals()[sys.argv[1]](*map(json.loads, sys.argv[2:]))))
