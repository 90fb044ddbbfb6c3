"""Starts stages on Ray, and reads their results."""

from __future__ import annotations

from typing import Any

import pyarrow as pa
import ray

import rayqueue
from tests.support.env import Env, unique_name

TIMEOUT = 120.0
NUMBERS = pa.schema({"n": pa.int64()})


def numbers_topic(env: Env, partitions: int, count: int) -> str:
    topic = env.topic(partitions, schema=NUMBERS)
    for partition in range(partitions):
        env.write_table(topic, pa.table({"n": range(partition, count, partitions)}), partition=partition)
    return topic


def start(env: Env, function: Any, source: str, target: Any, **options: Any) -> rayqueue.Stage:
    options = {"group_id": unique_name("stage"), "num_cpus": 0, "bootstrap_servers": env.servers, **options}
    return rayqueue.map_topic(function, source, target, **options)


def results(env: Env, topic: str) -> list[int]:
    return [message.value["n"] for message in env.read(topic)]


def supervisors(stage: str) -> list[dict[str, str]]:
    """Returns the name and the namespace of each actor whose name contains the name or the group of a stage."""
    return [actor for actor in ray.util.list_named_actors(all_namespaces=True) if f'"{stage}"' in actor["name"]]
