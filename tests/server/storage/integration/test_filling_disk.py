"""A disk that a forgotten topic fills: the status warns, writes fail, and the advised command frees the space."""

from __future__ import annotations

import os
from contextlib import suppress

import pytest

from rayqueue import Queue
from rayqueue.common.health.status import Finding
from rayqueue.common.util.files import Space
from rayqueue.errors import StorageError
from rayqueue.server.storage import disk_probe
from rayqueue.testing import wait_until
from rayqueue.testing.faulty_disk import FaultyDisk
from tests.support.cli_support import Cli, advised
from tests.support.env import TIMEOUT, Env

DISK_BYTES = 16 << 20
RECORD_BYTES = 128 << 10


@pytest.fixture
def env(start_cluster, monkeypatch) -> Env:
    """A cluster with one broker, whose directory is alone on a small disk."""

    def space(_, directory: str) -> Space:
        used = 0
        for parent, _, names in os.walk(directory):
            for name in names:
                with suppress(FileNotFoundError):
                    used += os.path.getsize(os.path.join(parent, name))
        return Space(DISK_BYTES - used, DISK_BYTES)

    monkeypatch.setattr(FaultyDisk, "space", space)
    monkeypatch.setattr(disk_probe, "INTERVAL_S", 0.02)
    return start_cluster(replicas=2, config={"log.retention.check.interval.ms": 50})


def disk_findings(env: Env) -> list[Finding]:
    return [finding for finding in env.admin.describe_health().findings if finding.subject == "disks"]


def write(env: Env, topic: str, share: float, **options) -> None:
    """Writes records that take a share of the disk."""
    for _ in range(int(share * DISK_BYTES) // RECORD_BYTES):
        env.default_producer.produce(topic, os.urandom(RECORD_BYTES), **options).result(TIMEOUT)


def test_status_warns_before_writes_fail_and_its_command_lets_them_continue(env: Env):
    forgotten, small = env.topic(4, "forgotten"), env.topic(1, "small")
    write(env, small, 0.05)
    write(env, forgotten, 0.55)
    assert not disk_findings(env)

    write(env, forgotten, 0.18)
    (warning,) = wait_until(lambda: disk_findings(env), TIMEOUT)
    assert warning.description.index(forgotten) < warning.description.index(small)

    with pytest.raises(StorageError):
        write(env, forgotten, 1)
    wait_until(lambda: any(process.disk_problem for process in env.admin.describe_health().processes), TIMEOUT)
    (problem,) = disk_findings(env)

    Cli(env.servers).follow(problem.advice, "alter-config")
    for _ in range(5):  # The topic stays at its new size.
        wait_until(lambda: not disk_findings(env), TIMEOUT)
        write(env, forgotten, 0.15)
    assert env.admin.describe_topic(small).partitions[0].start_offset == 0


@pytest.mark.slow
@pytest.mark.parametrize("shares", [[0.6, 0.1, 0.1], [0.04] * 20], ids=["hot key", "one segment in each partition"])
def test_advised_limit_is_half_of_the_topic_and_ends_the_warning(env: Env, shares):
    topic = env.topic(len(shares))
    for partition, share in enumerate(shares):
        write(env, topic, share, partition=partition)
    sizes = [partition.size for partition in env.admin.describe_topic(topic).partitions]

    def advice_that_halves_the_topic() -> str:
        advice = "".join(finding.advice for finding in disk_findings(env))
        limit = int(advised(advice)["alter-config"][3].removeprefix("retention.bytes=")) if advice else 0
        return advice if 0.45 < sum(min(size, limit) for size in sizes) / sum(sizes) < 0.6 else ""

    Cli(env.servers).follow(wait_until(advice_that_halves_the_topic, TIMEOUT), "alter-config")
    wait_until(lambda: not disk_findings(env), TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "verb"), [("compacted", "delete"), ("queue", "purge")])
def test_advice_for_a_topic_without_retention_frees_the_space(env: Env, kind, verb):
    if kind == "queue":
        queue = Queue(name="jobs", format="bytes", bootstrap_servers=env.servers)
        for _ in range(int(0.8 * DISK_BYTES) // RECORD_BYTES):
            queue.put(os.urandom(RECORD_BYTES))
    else:
        write(env, env.topic(config={"cleanup.policy": "compact", "min.compaction.lag.ms": "1d"}), 0.8, key="key")
    (warning,) = wait_until(lambda: disk_findings(env), TIMEOUT)
    assert list(advised(warning.advice)) == [verb]
    Cli(env.servers).follow(warning.advice, verb)
    wait_until(lambda: not disk_findings(env), TIMEOUT)
