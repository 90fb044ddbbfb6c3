"""`rayqueue topic produce` and `rayqueue topic consume`."""

import datetime
import json
import os
import signal
import time

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from rayqueue.testing import wait_until
from tests.support.cli_support import FAILURE, USAGE_ERROR, Cli
from tests.support.env import TIMEOUT, unique_name


@pytest.fixture
def cli(env):
    return Cli(env.servers)


@pytest.fixture
def topic(env):
    """A topic with the records 0 to 4."""
    name = env.topic()
    env.fill(name, 5)
    return name


def test_produce_with_key_headers_and_partition(cli, env):
    topic = env.topic(2)
    arguments = ("-k", "user", "-H", "a=1", "-H", "a=x=y", "-p", 1)
    summary = cli.json("topic", "produce", topic, *arguments, input=b'{"value": 1}\n\n\xff')
    assert (summary["records"], summary["partitions"], summary["failed"]) == (3, {"1": 3}, 0)
    records = env.read(topic)
    assert [record.value for record in records] == [b'{"value": 1}', b"", b"\xff"], "--json must not affect the input"
    for record in records:
        assert (record.key, record.partition, list(record.headers)) == (b"user", 1, [("a", b"1"), ("a", b"x=y")])


def test_produce_splits_lines_at_the_key_separator(cli, env):
    topic = env.topic()
    cli("topic", "produce", topic, "-K", r"\t", "-k", "default", input="a\t1\t2\nplain\n")
    assert cli.json("topic", "produce", topic, "-K", ":", input="b:3\nplain\nc:4\n", status=FAILURE)["records"] == 1
    assert [(r.key, r.value) for r in env.read(topic)] == [(b"a", b"1\t2"), (b"default", b"plain"), (b"b", b"3")]


@pytest.mark.slow
def test_json_output_can_be_produced_again(cli, env):
    source, copy = env.topic(2), env.topic(2)
    producer = env.producer()
    producer.produce(source, b"\xff\x00", b"key", partition=1, headers=[("h", b"\xfe"), ("n", None)], timestamp=5)
    producer.produce(source, None, b"tombstone", partition=1, timestamp=6)
    producer.flush(TIMEOUT)
    exported = cli("topic", "consume", source, "-e", "--json").stdout
    cli("topic", "produce", copy, "--input-format", "json", input=exported)

    def contents(topic):
        return [(r.partition, r.key, r.value, r.headers, r.timestamp) for r in env.read(topic)]

    assert contents(copy) == contents(source)


def test_json_input_loses_nothing(cli, env):
    topic = env.topic()
    produce = ("topic", "produce", topic, "--input-format", "json")
    for line in ('{"value": 1, "user": 2}', "{}", "text", '{"value": {"base64": "!"}}', '{"value":1,"headers":["ab"]}'):
        cli(*produce, input=line, status=FAILURE)
    cli(*produce, input='{"value": {"price": 0.12345678901234567890}}')
    assert [record.value for record in env.read(topic)] == [b'{"price": 0.12345678901234567890}']


@pytest.mark.slow
def test_typed_topic(cli, env):
    source = unique_name("typed")
    cli("topic", "create", source, "--schema", "id:string,delay:double,day:date32", "--key-column", "id")
    cli("topic", "produce", source, input='{"id": "a", "delay": 1.5, "day": "2013-01-01"}\n{"id": "b"}\n')
    cli("topic", "produce", source, input='{"id": "c", "delay": "late"}', status=FAILURE)
    assert cli.lines("topic", "consume", source, "-e", "-f", r"%k\n") == ["a", "b"]

    copy = env.topic(2, schema=env.admin.describe_topic(source).schema, key_column="id")
    cli("topic", "produce", copy, "-p", 1, input=cli("topic", "consume", source, "-e", "--json").stdout)
    assert [(record.partition, record.value) for record in env.read(copy)] == [
        (1, {"id": "a", "delay": 1.5, "day": datetime.date(2013, 1, 1)}),
        (1, {"id": "b", "delay": None, "day": None}),
    ]


@pytest.mark.slow
def test_produce_sends_each_line_without_waiting_for_more_input(cli, env):
    topic = env.topic()
    with cli.process("topic", "produce", topic, "--json") as process:
        print("first", file=process.stdin, flush=True)
        wait_until(lambda: env.partition(topic).end_offset == 1, TIMEOUT, "the record")
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT) == 130


@pytest.mark.slow
@pytest.mark.parametrize("schema", [None, {"id": int}])
def test_produce_ends_at_a_failed_delivery_without_waiting_for_more_input(cli, env, schema):
    topic = env.topic(schema=schema)
    with cli.process("topic", "produce", topic, "--json") as process:
        print('{"id": 1}', file=process.stdin, flush=True)
        wait_until(lambda: env.read(topic), TIMEOUT, "the record")
        env.admin.delete_topic(topic)
        print('{"id": 2}', file=process.stdin, flush=True)
        assert process.wait(TIMEOUT) == FAILURE
        assert topic in process.stderr.read()


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["-e"], "01234"),
        (["-n", 2], "01"),
        (["-n", 0], ""),
        (["-e", "-o", "end"], ""),
        (["-e", "-o", 3], "34"),
        (["-e", "-o", -1], "4"),
        (["-e", "-o", -10, "-p", 0], "01234"),
    ],
)
def test_consume_range(cli, topic, arguments, expected):
    assert cli.lines("topic", "consume", topic, *arguments) == list(expected)


@pytest.mark.slow
def test_consume_from_a_time(cli, env):
    topic = env.topic()
    env.fill(topic, 1, timestamp=1_600_000_000_000)
    env.fill(topic, 1, start=1, timestamp=int(time.time() - 7200) * 1000)
    env.fill(topic, 1, start=2)
    assert cli.lines("topic", "consume", topic, "-e", "-o", "@-1h") == ["2"]
    assert cli.lines("topic", "consume", topic, "-e", "-o", "@2020-09-13T12:26:41Z") == ["1", "2"]
    assert cli.lines("topic", "consume", topic, "-e", "-o", "@1600000000000") == ["0", "1", "2"]
    assert cli.lines("topic", "consume", topic, "-e", "-o", "@2200-01-01") == []


def test_consume_format(cli, env):
    topic = env.topic()
    env.fill(topic, 1, start=42, headers={"a": b"1"}, timestamp=7)
    result = cli("topic", "consume", topic, "-e", "-f", r"%t %p %o %T [%k] %K %v %s %V %h 100%%\t\xff\\n")
    assert result.stdout_bytes == topic.encode() + b" 0 0 7 [] -1 42 42 2 a=1 100%\t\xff\\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        (["consume", "-o", 9], FAILURE),
        (["consume", "-p", 1], FAILURE),
        (["consume", "-o", "soon"], USAGE_ERROR),
        (["consume", "-o", "@-1y"], USAGE_ERROR),
        (["consume", "-f", "%x"], USAGE_ERROR),
        (["consume", "-f", r"\q"], USAGE_ERROR),
        (["consume", "-f", "%v", "--json"], USAGE_ERROR),
        (["consume", "-g", "g", "-p", 0], USAGE_ERROR),
        (["consume", "-g", "g", "-o", -1], USAGE_ERROR),
        (["produce", "-p", 1], FAILURE),
        (["produce", "hello"], USAGE_ERROR),
        (["produce", "-H", "name"], USAGE_ERROR),
        (["produce", "-K", ":", "--input-format", "json"], USAGE_ERROR),
    ],
    ids=str,
)
def test_invalid_arguments(cli, topic, arguments, status):
    result = cli("topic", arguments[0], topic, *arguments[1:], status=status)
    assert result.stdout == "" and result.stderr != ""


@pytest.mark.slow
def test_extra_arguments_are_topics_and_never_files(cli, env, topic, tmp_path, monkeypatch):
    other = env.topic()
    env.fill(other, 1, start=5)
    monkeypatch.chdir(tmp_path)
    (tmp_path / other).write_text("precious")
    assert sorted(cli.lines("topic", "consume", topic, other, "-e")) == list("012345")
    assert (tmp_path / other).read_text() == "precious"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "read"),
    [
        ("out.txt", lambda path: path.read_text().split()),
        ("out.jsonl", lambda path: [json.loads(line)["value"] for line in path.read_text().splitlines()]),
        ("out.parquet", lambda path: pq.read_table(path)["value"].cast(pa.string()).to_pylist()),
    ],
)
def test_output_file_is_overwritten_only_with_force(cli, env, topic, tmp_path, name, read):
    path = tmp_path / name
    path.write_text("precious")
    cli("topic", "consume", topic, "-e", "--output-file", path, status=USAGE_ERROR)
    cli("topic", "consume", "missing", "-e", "--output-file", path, "--force", status=FAILURE)
    assert path.read_text() == "precious"
    assert cli("topic", "consume", topic, "-e", "--output-file", path, "--force").stdout == ""
    assert read(path) == list("01234")
    cli("topic", "consume", env.topic(), "-e", "--output-file", path, "--force")
    assert read(path) == []
    assert os.listdir(tmp_path) == [name]


@pytest.mark.parametrize("name", ["out.txt", "out.parquet"])
def test_only_the_owner_can_read_an_output_file(cli, topic, tmp_path, name):
    cli("topic", "consume", topic, "-e", "--output-file", tmp_path / name)
    assert (tmp_path / name).stat().st_mode & 0o077 == 0


@pytest.mark.slow
def test_exported_parquet_file_provides_the_schema(cli, env, tmp_path):
    schema = pa.schema([("id", pa.int64())])
    topic, copy = env.topic(schema=schema), unique_name("copy")
    cli("topic", "consume", topic, "-e", "--output-file", tmp_path / "empty.parquet")
    env.write_table(topic, pa.table({"id": [1]}))
    cli("topic", "consume", topic, "-e", "--output-file", tmp_path / "full.parquet")
    assert pq.read_schema(tmp_path / "empty.parquet") == pq.read_schema(tmp_path / "full.parquet")
    cli("topic", "create", copy, "--schema-file", tmp_path / "full.parquet")
    assert env.admin.describe_topic(copy).schema == schema


def test_group_does_not_wait_for_a_mistyped_topic(cli, topic, tmp_path):
    path = tmp_path / "records.txt"
    result = cli("topic", "consume", f"{topic}s", "-g", unique_name("g"), "-e", "--output-file", path, status=FAILURE)
    assert repr(topic) in result.stderr and not path.exists()


@pytest.mark.slow
def test_group_resumes_after_the_printed_records(cli, topic):
    assert cli.lines("topic", "consume", topic, "-g", topic, "-n", 2) == ["0", "1"]
    assert cli.lines("topic", "consume", topic, "-g", topic, "-e") == ["2", "3", "4"]
    assert cli.lines("topic", "consume", topic, "-g", topic, "-e") == []


@pytest.mark.slow
def test_failed_append_commits_nothing_and_leaves_no_partial_line(cli, env, tmp_path):
    topic, path = env.topic(), tmp_path / "out"
    env.fill(topic, 200, size=20)
    command = ("topic", "consume", topic, "-g", topic, "-e", "--output-file", path, "--append")
    cli(*command, "-n", 3)
    limit_file_size = ("sh", "-c", 'ulimit -f 1; PYTHONDONTWRITEBYTECODE=1 exec "$@"', "sh")
    with cli.process(*command, prefix=limit_file_size) as process:
        assert process.wait(TIMEOUT) == FAILURE
    cli(*command)
    assert [int(line.rstrip(".")) for line in path.read_text().splitlines()] == list(range(200))

    path.write_text("incomplete")
    cli(*command, status=USAGE_ERROR)


@pytest.mark.slow
def test_consume_prints_new_records_until_ctrl_c(cli, env):
    topic = env.topic()
    with cli.process("topic", "consume", topic) as process:
        for number in range(2):
            env.fill(topic, 1, start=number)
            assert process.stdout.readline() == f"{number}\n"
        process.send_signal(signal.SIGINT)
        assert (process.wait(TIMEOUT), process.stderr.read()) == (130, "")


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_parquet_export_is_complete_and_committed(cli, env, topic, tmp_path, number):
    path = tmp_path / "out.parquet"
    with cli.process("topic", "consume", topic, "-g", topic, "--output-file", path) as process:
        wait_until(lambda: os.listdir(tmp_path), TIMEOUT, "the temporary file")
        process.send_signal(number)
        assert process.wait(TIMEOUT) == 128 + number
    exported = pq.read_table(path)["value"].cast(pa.string()).to_pylist()
    assert exported and exported + cli.lines("topic", "consume", topic, "-g", topic, "-e") == list("01234")


@pytest.mark.slow
def test_closed_pipe_is_not_an_error(cli, topic):
    with cli.process("topic", "consume", topic) as process:
        process.stdout.close()
        assert (process.wait(TIMEOUT), process.stderr.read()) == (0, "")


@pytest.mark.parametrize("name", ["out.txt", "out.parquet"])
def test_group_does_not_overwrite_records_that_it_has_committed(cli, topic, tmp_path, name):
    path = tmp_path / name
    command = ("topic", "consume", topic, "-g", f"export-{topic}", "-e", "--output-file", path)
    cli(*command)
    exported = path.read_bytes()
    cli(*command, "--force", status=USAGE_ERROR)
    assert exported and path.read_bytes() == exported


@pytest.mark.slow
def test_interrupted_parquet_export_keeps_the_earlier_file(cli, topic, tmp_path):
    path = tmp_path / "out.parquet"
    path.write_text("earlier")
    with cli.process("topic", "consume", topic, "--output-file", path, "--force") as process:
        partial = wait_until(lambda: next(tmp_path.glob("*.partial"), None))
        process.send_signal(signal.SIGINT)
        assert process.wait() == 128 + signal.SIGINT
    assert path.read_text() == "earlier"
    pq.read_metadata(partial)  # Raises an error if the file is incomplete.


@pytest.mark.parametrize("is_typed", [False, True])
def test_copy_does_not_leave_a_key_of_a_compacted_topic_in_another_partition(cli, env, is_typed):
    def create(partitions):
        name = unique_name("users")
        schema = ["--schema", "user:string,n:int64", "--key-column", "user"] if is_typed else []
        cli("topic", "create", name, "--partitions", partitions, "-c", "cleanup.policy=compact", *schema)
        return name

    def write(topic):
        lines = [json.dumps({"user": f"u{n}", "n": n}) if is_typed else f"u{n}:{n}" for n in range(10)]
        cli("topic", "produce", topic, *([] if is_typed else ["-K", ":"]), input="\n".join(lines))

    def places(topic):
        records = map(json.loads, cli.lines("topic", "consume", topic, "-e", "--json"))
        return {(record["value"]["user"] if is_typed else record["key"], record["partition"]) for record in records}

    source, same, larger, kept = map(create, (2, 2, 4, 4))
    write(source)
    exported = cli("topic", "consume", source, "-e", "--json").stdout

    def copy(topic, *options, status=0):
        return cli("topic", "produce", topic, "--input-format", "json", *options, input=exported, status=status)

    copy(same)
    copy(kept, "--keep-partitions")
    assert places(same) == places(kept) == places(source)
    assert "--repartition" in copy(larger, status=FAILURE).stderr
    copy(larger, "--repartition")
    write(larger)
    assert len(places(larger)) == 10 and places(larger) != places(source)
