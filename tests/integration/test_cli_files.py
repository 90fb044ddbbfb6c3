"""The command line: files of logs, measurements, the doctor."""

import json
import os
import signal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner

from rayqueue import AdminClient
from rayqueue.cli import consume as consuming
from rayqueue.cli.main import cli
from rayqueue.cli.record_sinks import ParquetSink
from rayqueue.testing.inprocess import InProcessCluster
from tests.integration.cli_session import runner, shell_in, topic_for


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with InProcessCluster(tmp_path_factory.mktemp("cli"), brokers=2) as running:
        yield running


@pytest.fixture
def topic(request, admin):
    yield from topic_for(request, admin)


@pytest.fixture
def run(cluster):
    return runner(cluster)


@pytest.fixture
def shell(cluster, tmp_path):
    return shell_in(cluster, tmp_path)


def test_a_group_never_overwrites_what_it_has_committed(run, topic, tmp_path):
    def consume(value, name, status=0):
        run("topic", "produce", topic, "-p", "0", input=value)
        return run("topic", "consume", topic, str(tmp_path / name), "-G", topic, "-o", "start", "-e", status=status)

    consume("a", "lines")
    consume("b", "lines")
    consume("c", "one.parquet")
    assert "give a new FILE" in consume("d", "one.parquet", status=2).stderr
    consume("e", "no/such/directory", status=1)
    consume("f", "lines")
    assert (tmp_path / "lines").read_text().split() == list("abdef")


def test_a_failed_write_leaves_no_part_of_a_line(run, shell, topic, tmp_path):
    lines = "".join(f"record-{number:03}\n" for number in range(200))
    run("topic", "produce", topic, "-p", "0", input=lines)
    command = ("topic", "consume", topic, str(tmp_path / "lines"), "-G", topic, "-o", "start", "-e")
    run(*command, "-n", "3")
    shell(f"ulimit -f 1; PYTHONDONTWRITEBYTECODE=1 rayqueue {' '.join(command)}", status=1)
    run(*command)
    assert (tmp_path / "lines").read_text() == lines


def test_lines_are_not_appended_to_a_part_of_one(run, topic, tmp_path):
    run("topic", "produce", topic, input="b")
    (tmp_path / "lines").write_text("a,")
    command = ("topic", "consume", topic, str(tmp_path / "lines"), "-G", topic, "-o", "start", "-e")
    assert "ends within a line" in run(*command, status=2).stderr
    run(*command, "-f", "%v,")
    assert (tmp_path / "lines").read_text() == "a,b,"


@pytest.mark.parametrize("when", ["fetched", "write", "finish"])
def test_ctrl_c_commits_what_the_parquet_file_has(run, topic, tmp_path, monkeypatch, when):
    def fetched(*arguments):
        tables = real(*arguments)
        yield next(tables)
        next(tables)
        raise KeyboardInterrupt

    def interrupted(*arguments):
        real(*arguments)
        patch.undo()
        signal.raise_signal(signal.SIGINT)

    def export(name):
        path = str(tmp_path / name)
        consume = ("topic", "consume", topic, path, "-G", topic + when, "-o", "start", "-e")
        run(*consume, status=130 if name == "first.parquet" else 0)
        return pq.read_table(path)["value"].to_pylist()

    run("topic", "produce", topic, "-p", "0", input="a\nb\nc")
    monkeypatch.setattr(consuming, "POLL_RECORDS", 2)
    owner, name, fake = (consuming, "tables", fetched) if when == "fetched" else (ParquetSink, when, interrupted)
    real = getattr(owner, name)
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)  # a job in the background ignores it
    try:
        with monkeypatch.context() as patch:
            patch.setattr(owner, name, fake)
            first = export("first.parquet")
    finally:
        signal.signal(signal.SIGINT, handler)
    run("topic", "produce", topic, "-p", "0", input="d")
    assert first + export("second.parquet") == [b"a", b"b", b"c", b"d"]


def test_log_dump_and_verify(run, shell, cluster, topic, admin, tmp_path):
    shell(f"printf 'k:v\\n' | rayqueue topic produce {topic} -k : -p 0")
    path = admin.describe_topic(topic).partitions[0].path
    dumped = json.loads(run("log", "dump", path, "--json").stdout)
    assert (dumped["topic"], dumped["partition"], dumped["offset"], dumped["key"], dumped["value"]) == (
        topic,
        0,
        0,
        "k",
        "v",
    )
    batch = json.loads(run("log", "dump", path, "--batches", "--json").stdout)
    assert batch["record_count"] == 1 and batch["sound"]
    report = json.loads(run("log", "verify", path, "--json").stdout)
    assert report["sound"] and report["records"] == 1
    assert "all sound" in run("log", "verify", str(cluster.data_dir)).stdout

    damaged = tmp_path / "00000000000000000000.arrow"
    data = bytearray((next(f for f in os.scandir(path) if f.name.endswith(".arrow"))).path.encode())
    with open(bytes(data), "rb") as file:
        content = bytearray(file.read())
    content[-20] ^= 1
    damaged.write_bytes(content)
    result = run("log", "verify", str(damaged), status=1)
    assert "CRC32C" in result.stdout and "fail" in result.stdout
    for arguments in ((), ("--batches",), ("--json",)):
        assert "are damaged" in run("log", "dump", str(damaged), *arguments, status=1).stderr
    damaged.write_bytes(content[:-20])
    assert "within a message's body" in run("log", "dump", str(damaged), status=1).stderr
    damaged.write_bytes(b"garbage " * 20)
    result = run("log", "dump", str(damaged), status=1)
    assert f"{damaged}: skipped from byte 0" in result.stderr and result.stdout == ""


def test_perf(run):
    written = json.loads(run("perf", "produce", "--topic", "perf", "-n", "2000", "--partitions", "2", "--json").stdout)
    assert written["records"] == 2000 and written["bytes"] == 200_000 and written["latency_ms"]["p50"] > 0
    arrow = run(
        "perf", "produce", "--topic", "perf", "-n", "3000", "--api", "arrow", "--batch-records", "700", "--json"
    )
    assert json.loads(arrow.stdout)["records"] == 3000
    for api in ("arrow", "rows"):
        read = json.loads(run("perf", "consume", "--topic", "perf", "--api", api, "--json").stdout)
        assert read["records"] == 5000 and read["bytes"] >= 500_000
    assert "records/s" in run("perf", "produce", "--topic", "perf", "-n", "50", "--rate", "1000").stdout


def test_perf_end_to_end(run):
    result = run("perf", "e2e", "--rate", "200", "--seconds", "0.5", "--json")
    found = json.loads(result.stdout)
    assert found["records"] == 100 and 0 < found["latency_ms"]["p50"] <= found["latency_ms"]["max"]


def test_perf_consume_of_an_empty_topic_says_what_to_do(run, topic):
    assert "rayqueue perf produce" in run("perf", "consume", "--topic", topic, status=1).stderr


def test_perf_refuses_to_read_a_typed_topic(run, cluster):
    with AdminClient(cluster.bootstrap_servers) as admin:
        admin.create_topic("perf-typed", schema=pa.schema([("value", pa.float64())]))
    assert "has columns" in run("perf", "consume", "--topic", "perf-typed", status=1).stderr


def test_doctor_goes_on_after_a_malformed_token(run):
    found = json.loads(run("doctor", "--token", "abc\n", "--json", status=1).stdout)
    assert [(check["name"], check["result"]) for check in found["checks"][:2]] == [
        ("settings", "fail"),
        ("Python", "ok"),
    ]


def test_doctor_on_a_sound_cluster(run, cluster):
    found = json.loads(run("doctor", "--data-dir", str(cluster.data_dir), "--json").stdout)
    results = {check["name"]: check["result"] for check in found["checks"]}
    assert found["healthy"] and not found["summary"]["fail"]
    assert results["cluster"] == results["brokers"] == results["partitions"] == results["locks"] == "ok"


@pytest.mark.slow
def test_doctor_finds_what_is_wrong(tmp_path):
    with InProcessCluster(tmp_path / "data", brokers=2) as running:
        with AdminClient(running.bootstrap_servers) as admin:
            admin.create_topic("t", 2, replication_factor=1)
        running.stop_replica(1)
        arguments = ["doctor", "-b", running.bootstrap_servers, "--data-dir", str(running.data_dir)]
        result = CliRunner().invoke(cli, arguments)
        assert result.exit_code == 1
        assert "fail  partitions" in result.stdout and "->" in result.stdout
    # The very directory, while no cluster answers but a process holds its lock.
    with InProcessCluster(tmp_path / "data", brokers=1) as running:
        result = CliRunner().invoke(cli, ["doctor", "-b", "127.0.0.1:1", "--data-dir", str(running.data_dir)])
        assert result.exit_code == 1
        assert "fail  cluster" in result.stdout and "fail  locks" in result.stdout and str(os.getpid()) in result.stdout
