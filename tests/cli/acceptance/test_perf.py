"""The `rayqueue perf` commands."""

from __future__ import annotations

import pyarrow as pa
import pytest

from tests.support.cli_support import FAILURE, USAGE_ERROR, Cli
from tests.support.env import Env, unique_name


@pytest.fixture
def run(env: Env) -> Cli:
    return Cli(env.servers)


@pytest.mark.parametrize("api", ["rows", "arrow"])
def test_produce_writes_exactly_the_requested_records(env: Env, run: Cli, api: str) -> None:
    topic = unique_name("perf")

    summary = run.json(
        "perf", "produce", "--topic", topic, "-p", 2, "-n", 2500, "--size", 10, "--api", api, "--batch-records", 700
    )

    description = env.admin.describe_topic(topic)
    assert (len(description.partitions), description.records) == (2, 2500)
    assert (summary["records"], summary["bytes"]) == (2500, 25_000)
    assert 0 < summary["latency_ms"]["p50"] <= summary["latency_ms"]["max"]


def test_produce_at_a_rate_uses_an_existing_topic_and_varies_keys_and_sizes(env: Env, run: Cli) -> None:
    topic = env.topic(partitions=3)

    summary = run.json("perf", "produce", "--topic", topic, "-n", 50, "--rate", 1000)

    messages = env.read(topic)
    assert len({message.key for message in messages}) == len(messages) == 50
    assert len({len(message.value) for message in messages}) > 1
    assert summary["bytes"] == sum(len(message.value) for message in messages)


@pytest.mark.slow
@pytest.mark.parametrize("options", [("--api", "rows"), ("--api", "arrow"), ("--no-mapping",)])
def test_consume_reads_the_whole_topic_or_the_requested_records(run: Cli, options: tuple[str, ...]) -> None:
    topic = unique_name("perf")
    run("perf", "produce", "--topic", topic, "-p", 2, "-n", 2500, "--size", 10)

    for limit, expected in ((), 2500), (("-n", 1200), 1200), (("-n", 9999), 2500):
        summary = run.json("perf", "consume", "--topic", topic, *options, *limit)
        assert (summary["records"], summary["bytes"]) == (expected, expected * 10)


@pytest.mark.slow
def test_e2e_ignores_records_that_were_already_in_the_topic(run: Cli) -> None:
    topic = unique_name("perf")
    run("perf", "produce", "--topic", topic, "-p", 2, "-n", 100)

    summary = run.json("perf", "e2e", "--topic", topic, "--rate", 200, "--seconds", 0.25)

    assert summary["records"] == 50
    assert 0 < summary["latency_ms"]["p50"] <= summary["latency_ms"]["max"]


@pytest.mark.parametrize("command", ["produce", "e2e"])
@pytest.mark.parametrize("option", [("--partitions", 6), ("--replication-factor", 2)])
def test_existing_topic_with_another_layout_is_rejected(env: Env, run: Cli, command: str, option: tuple) -> None:
    topic = env.topic(partitions=1)

    run("perf", command, "--topic", topic, *option, status=FAILURE)

    assert env.admin.describe_topic(topic).records == 0


def test_consume_rejects_an_empty_topic(env: Env, run: Cli) -> None:
    run("perf", "consume", "--topic", env.topic(), status=FAILURE)


@pytest.mark.parametrize("command", ["produce", "e2e"])
def test_typed_and_compacted_topics_are_rejected_unchanged(env: Env, run: Cli, command: str) -> None:
    typed = env.topic(schema=pa.schema([("value", pa.binary())]))
    compacted = env.topic(config={"cleanup.policy": "compact"})
    for topic in typed, compacted:
        run("perf", command, "--topic", topic, status=FAILURE)
        assert env.admin.describe_topic(topic).records == 0


@pytest.mark.slow
@pytest.mark.parametrize("options", [("--api", "arrow"), ("--size", "4")])
def test_rate_rejects_options_that_it_cannot_support(run: Cli, options: tuple[str, ...]) -> None:
    run("perf", "produce", "--rate", 100, *options, status=USAGE_ERROR)
