"""A sink on Ray writes to a real PostgreSQL through a restart, a failover and a bad row."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import rayqueue
from rayqueue.testing import InProcessCluster, wait_until
from tests.compat import install
from tests.compat.harness import free_port
from tests.support.env import Env, unique_name

pytestmark = [pytest.mark.compat, pytest.mark.usefixtures("ray_connection")]

TIMEOUT = 180.0
# The standby stays read-only for this time, in which a stage that blames the records would give some of them up.
READ_ONLY_S = 20.0
# PostgreSQL refuses to run as root.
SERVER_USER = "nobody" if os.geteuid() == 0 else None


class Postgres:
    """One server on the loopback interface."""

    def __init__(self) -> None:
        self.port = free_port()
        self.address = f"host=127.0.0.1 port={self.port} user=test dbname=postgres"
        self._programs = install.postgresql()
        # Another user cannot enter the temporary directories of pytest.
        self._directory = Path(tempfile.mkdtemp(prefix="rayqueue-postgres-"))
        if SERVER_USER:
            shutil.chown(self._directory, SERVER_USER)

    def create(self) -> None:
        self._run("initdb", "--pgdata=data", "--username=test", "--auth=trust", "--no-locale", "--no-sync")
        self.start()

    def follow(self, primary: Postgres) -> None:
        """Starts as a synchronous standby, so that a failover loses no committed row."""
        self._run("pg_basebackup", "--pgdata=data", "--write-recovery-conf", "--checkpoint=fast", "-d", primary.address)
        self.start()
        primary.query("ALTER SYSTEM SET synchronous_standby_names = '*'")
        primary.query("SELECT pg_reload_conf()")
        wait_until(lambda: primary.query("SELECT sync_state FROM pg_stat_replication") == ["sync"], TIMEOUT)

    def start(self) -> None:
        self.control("start", "--log=server.log", f"--options=-h 127.0.0.1 -p {self.port} -k ''")

    def control(self, *arguments: str) -> None:
        self._run("pg_ctl", "--pgdata=data", "--wait", *arguments)

    def query(self, statement: str) -> list[str]:
        return self._run("psql", "--no-psqlrc", "--tuples-only", "--command", statement, self.address).split()

    def close(self) -> None:
        if (self._directory / "data/postmaster.pid").exists():
            self.control("stop", "--mode=immediate")
        shutil.rmtree(self._directory)

    def _run(self, program: str, *arguments: str) -> str:
        command = [str(self._programs / program), *arguments]
        result = subprocess.run(
            command, cwd=self._directory, user=SERVER_USER, capture_output=True, text=True, timeout=TIMEOUT
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout


def sink_class(style: str, address: str, error_file: Path) -> type:
    """Returns a class that Ray pickles by value. It appends the type of each failed call's error to a file."""
    driver = str(install.psycopg())

    def connect() -> Any:
        if driver not in sys.path:
            sys.path.append(driver)
        import psycopg

        return psycopg.connect(address)

    def insert(connection: Any, batch: pa.Table) -> None:
        for number in batch["n"].to_pylist():
            connection.execute("INSERT INTO numbers VALUES (%s) ON CONFLICT DO NOTHING", [number])

    class Sink:
        def __init__(self) -> None:
            if style != "connects_for_each_batch":
                self.connection = connect()

        def __call__(self, batch: pa.Table) -> None:
            try:
                getattr(self, style)(batch)
            except Exception as error:
                with error_file.open("a") as file:
                    print(type(error).__name__, file=file)
                raise

        def connects_for_each_batch(self, batch: pa.Table) -> None:
            with connect() as connection:
                insert(connection, batch)

        def never_reconnects(self, batch: pa.Table) -> None:
            with self.connection.transaction():
                insert(self.connection, batch)

        def never_rolls_back(self, batch: pa.Table) -> None:
            insert(self.connection, batch)
            self.connection.commit()

    return Sink


@dataclass
class Pipeline:
    """A topic of numbers and its sink. The table rejects a negative number."""

    env: Env
    topic: str
    name: str
    stage: rayqueue.Stage
    error_file: Path

    def write(self, *numbers: int) -> None:
        self.env.write_table(self.topic, pa.table({"n": numbers}), partition=0)

    def wait_for_error(self, name: str) -> None:
        wait_until(lambda: name in self.error_file.read_text(), TIMEOUT, f"a call to raise {name}")

    def check(self, server: Postgres, rows: int, bad_offsets: list[int]) -> None:
        self.stage.wait(until_caught_up=True, timeout=TIMEOUT)
        letters = self.env.admin.list_dead_letters(self.name)
        found = [(letter.source_offset, str(letter.error).partition(":")[0]) for letter in letters]
        assert found == [(offset, "CheckViolation") for offset in bad_offsets]
        assert list(map(int, server.query("SELECT n FROM numbers ORDER BY n"))) == list(range(rows))


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Env]:
    with InProcessCluster(tmp_path_factory.mktemp("cluster")) as cluster, closing(Env(cluster)) as env:
        yield env


@pytest.fixture
def primary() -> Iterator[Postgres]:
    with closing(Postgres()) as server:
        server.create()
        server.query("CREATE TABLE numbers (n bigint PRIMARY KEY CHECK (n >= 0))")
        yield server


@pytest.fixture
def standby() -> Iterator[Postgres]:
    """A server that has not started. The sink connects to it if the primary is down."""
    with closing(Postgres()) as server:
        yield server


@pytest.fixture(params=["connects_for_each_batch", "never_reconnects", "never_rolls_back"])
def pipeline(
    request: pytest.FixtureRequest, env: Env, primary: Postgres, standby: Postgres, tmp_path: Path
) -> Iterator[Pipeline]:
    """A sink with the default handling of failures, which has written the numbers below 100."""
    topic = env.topic(1, schema=pa.schema({"n": pa.int64()}))
    name = unique_name("sink")
    error_file = tmp_path / "errors"
    error_file.touch()
    address = f"postgresql://test@127.0.0.1:{primary.port},127.0.0.1:{standby.port}/postgres"
    sink = sink_class(request.param, address, error_file)
    options: dict[str, Any] = {"batch_size": 16, "num_cpus": 0, "bootstrap_servers": env.servers}
    with rayqueue.map_topic(sink, topic, None, name=name, dead_letter_topic=f"dlq.{name}", **options) as stage:
        pipeline = Pipeline(env, topic, name, stage, error_file)
        pipeline.write(*range(100))
        pipeline.check(primary, 100, [])
        yield pipeline


def test_restart_gives_up_no_row(pipeline: Pipeline, primary: Postgres) -> None:
    primary.control("stop", "--mode=fast")
    pipeline.write(*range(100, 400))
    pipeline.wait_for_error("OperationalError")
    wait_until(lambda: pipeline.stage.status().state == "retrying", TIMEOUT, "the stage to report the outage")
    primary.start()
    pipeline.check(primary, 400, [])


def test_failover_gives_up_only_the_bad_row(pipeline: Pipeline, primary: Postgres, standby: Postgres) -> None:
    standby.follow(primary)
    pipeline.write(*range(100, 200))
    pipeline.check(primary, 200, [])
    primary.control("stop", "--mode=immediate")
    pipeline.write(*range(200, 450), -1, *range(450, 500))
    # Unlike a lost connection, this error has no type that suggests an outage.
    pipeline.wait_for_error("ReadOnlySqlTransaction")
    time.sleep(READ_ONLY_S)
    standby.control("promote")
    pipeline.check(standby, 500, [450])


def test_bad_row_becomes_a_letter_with_its_first_error(pipeline: Pipeline, primary: Postgres) -> None:
    pipeline.write(*range(100, 150), -1, *range(150, 400))
    pipeline.check(primary, 400, [150])

    # No other record can show that the worker is healthy, and the next ones must not inherit its failed transaction.
    pipeline.write(-2)
    pipeline.check(primary, 400, [150, 401])
    pipeline.write(*range(400, 500))
    pipeline.check(primary, 500, [150, 401])
