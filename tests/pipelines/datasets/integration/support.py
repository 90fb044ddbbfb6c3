"""Runs the reader and the writer of Ray Data's tasks in this process."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pyarrow as pa

import rayqueue
from rayqueue.pipelines.datasets.connection import connect
from rayqueue.pipelines.datasets.reader import RangeReader
from rayqueue.pipelines.datasets.topic_range import OnMissing, TopicRange
from rayqueue.pipelines.datasets.writer import (
    WriteTarget,
)
from tests.support.env import Env

SMALL = {"max.request.size": 1024, "retry.backoff.ms": 1, "request.timeout.ms": 2000}


def read_tables(
    env: Env, offsets: TopicRange, on_missing: OnMissing = "error", max_records: int | None = None, **settings: Any
) -> Iterator[pa.Table]:
    with RangeReader({"bootstrap_servers": env.servers, **settings}, on_missing) as reader:
        yield from reader.read(offsets, max_records=max_records)


def read(env: Env, offsets: TopicRange, **options: Any) -> pa.Table:
    return pa.concat_tables(read_tables(env, offsets, **options))


def resolved(env: Env, topic: str, *positions: Any, **options: Any) -> TopicRange:
    return rayqueue.topic_range(topic, *positions, bootstrap_servers=env.servers, **options)


def target_of(env: Env, topic: str, **settings: object) -> WriteTarget:
    with connect({"bootstrap_servers": env.servers}) as (client, connection):
        return WriteTarget.of(client.topic(topic), connection, producer={**SMALL, **settings})
