"""Real data for typed topics, and its readers."""

from __future__ import annotations

import json
import subprocess
import sys
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.csv
import pyarrow.json

from tests.support.env import Env, unique_name


def read_batches(env: Env, topic: str, batch_format: str) -> list[Any]:
    with env.consumer(topic, stop_at="latest") as consumer:
        return list(consumer.iter_batches(batch_format=batch_format))


def read_table(env: Env, topic: str) -> pa.Table:
    return pa.concat_tables(read_batches(env, topic, "pyarrow"))


def package_file(package: str, name: str) -> Path:
    return Path(str(distribution(package).locate_file(name)))


def json_file_with_its_topic(env: Env, directory: Path) -> tuple[Path, list[dict[str, Any]], str]:
    """Returns a file of JSON lines, its objects, and a topic whose schema the command line has inferred from it.

    The objects describe the settings of Ray's autoscaler. They are nested, and most of their keys are optional.
    """
    document = json.loads(package_file("ray", "ray/autoscaler/ray-schema.json").read_text())
    rows = [{"id": number, "setting": one} for number, one in enumerate(document["properties"].values())]
    for row in rows:
        row.update(seen="2026-01-31T12:00:00", unused=None, empty=[])
    path = directory / "settings.jsonl"
    path.write_text("\n".join(map(json.dumps, rows)))
    topic = unique_name("settings")
    command = [sys.executable, "-m", "rayqueue", "topic", "create", topic, "--infer-schema", str(path)]
    subprocess.run([*command, "--bootstrap-servers", env.servers], check=True, capture_output=True)
    return path, rows, topic
