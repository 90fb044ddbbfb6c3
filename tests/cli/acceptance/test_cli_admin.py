"""The CLI commands for topics, groups, status, diagnosis and log files."""

import json
import socket
import subprocess
import sys

import click
import pytest

from rayqueue.cli.main import cli as root_command
from rayqueue.testing import wait_until
from tests.support.cli_support import FAILURE, USAGE_ERROR, Cli, advised
from tests.support.env import TIMEOUT, unique_name


@pytest.fixture
def cli(env):
    return Cli(env.servers)


def all_commands(command=root_command, path=()):
    yield path, command
    for name, child in getattr(command, "commands", {}).items():
        yield from all_commands(child, (*path, name))


@pytest.mark.slow
def test_every_command_and_option_has_help(cli):
    for path, command in all_commands():
        assert command.help and cli(*path, "--help").stdout, path
        assert [p.name for p in command.params if isinstance(p, click.Option) and not p.help] == [], path


@pytest.mark.parametrize(
    ("arguments", "suggestion"),
    [
        (["consume", "t"], "rayqueue topic consume"),
        (["stop"], "rayqueue shutdown"),
        (["topic", "create", "t", "--retention-ms", "5"], "-c retention.ms"),
    ],
)
def test_usage_errors_suggest_the_right_command(cli, arguments, suggestion):
    assert suggestion in cli(*arguments, status=USAGE_ERROR).stderr


@pytest.mark.slow
def test_commands_work_without_ray_when_given_an_address(env):
    script = "import sys; sys.modules['ray'] = None; from rayqueue.cli.main import main; main()"
    result = subprocess.run([sys.executable, "-c", script, "status", "-b", env.servers], capture_output=True)
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize("command", ["status", "doctor", "group list", "topic consume t", "topic produce t"])
def test_refused_connection_is_not_retried(command, monkeypatch):
    sleeps = []
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
        monkeypatch.setattr("time.sleep", sleeps.append)
        result = Cli(address)(*command.split(), status=FAILURE)
    assert address in result.stdout + result.stderr
    assert sleeps == []


def test_topic_lifecycle(cli, env):
    name = unique_name("topic")
    create = ("topic", "create", name, "--partitions", 2, "-c", "retention.ms=7d", "-c", "retention.bytes=1GiB")
    configs = cli.json(*create)["configs"]
    assert (configs["retention.ms"], configs["retention.bytes"]) == ("604800000", "1073741824")
    cli(*create, status=FAILURE)
    cli(*create, "--exist-ok")

    changed = cli.json(
        "topic", "alter-config", name, "segment.ms=1h", "-c", "flush_ms=1s", "--reset", "retention.bytes"
    )
    values = {setting: entry["value"] for setting, entry in changed.items()}
    assert values == {"segment.ms": "3600000", "flush.ms": "1000", "retention.bytes": "-1"}
    cli("topic", "alter-config", name, "retention.ms=1GiB", status=FAILURE)
    cli("topic", "alter-config", name, "retention.ms=1d", "--reset", "retention_ms", status=USAGE_ERROR)

    cli("topic", "add-partitions", name, 3)
    printed = cli("topic", "describe", name).stdout
    assert "per batch" not in printed
    assert "segment.ms" in printed and "retention.bytes" not in printed
    assert "retention.bytes" in cli("topic", "describe", name, "--all").stdout
    env.fill_batches(name, 4, partition=2)
    described = cli.json("topic", "describe", name)
    assert [p["end_offset"] for p in described["partitions"]] == [0, 0, 4]
    assert described["rows_per_batch"] == 1
    assert f"1.0 rows per batch, {described['bytes_per_record']:,.0f} bytes" in cli("topic", "describe", name).stdout
    assert [(t["partitions"], t["records"]) for t in cli.json("topic", "list") if t["name"] == name] == [(3, 4)]
    assert name in cli("topic", "list").stdout and name in cli("topic", "describe", name).stdout

    cli("topic", "delete", name, input="", status=USAGE_ERROR)
    cli("topic", "delete", name, input="n\n", status=FAILURE)
    cli("topic", "delete", name, "missing", "--yes", status=FAILURE)
    assert name in env.admin.list_topics()
    cli("topic", "delete", name, input="y\n")
    assert name not in env.admin.list_topics()


@pytest.mark.slow
def test_lag_includes_partitions_without_a_commit(cli, env):
    topic = group = env.topic(3)
    for partition, count in enumerate([3, 2, 2]):
        env.fill(topic, count, partition)
    cli("group", "seek", group, "--yes", f"{topic}:0=1")
    described = cli.json("group", "describe", group)
    assert [(o["committed"], o["lag"]) for o in described["offsets"]] == [(1, 2), (None, 2), (None, 2)]
    assert described["lag"] == env.admin.describe_group(group).lag == 6
    assert [g["lag"] for g in cli.json("group", "list") if g["group"] == group] == [6]
    assert [g["lag"] for g in cli.json("status")["groups"] if g["group"] == group] == [6]
    assert [line.split()[-1] for line in cli.lines("group", "list") if group in line] == ["6"]


@pytest.mark.slow
def test_group_seek_and_delete(cli, env):
    topic = group = env.topic(2)
    env.fill(topic, 2, timestamp=1_600_000_000_000)
    env.fill(topic, 1)
    env.fill(topic, 4, partition=1)

    def committed():
        return [offset.committed for offset in env.admin.describe_group(group).offsets]

    cli("group", "seek", group, "--yes", f"{topic}:0=1")
    assert [change["after"] for change in cli.json("group", "seek", group, "--to", "end", "--dry-run")] == [3, 4]
    assert committed() == [1, None]
    cli("group", "seek", group, "--yes", "--to", "@-1h")
    assert committed() == [2, 0]
    cli("group", "seek", group, "--yes", f"{topic}:0=9", status=FAILURE)
    cli("group", "seek", group, "--yes", status=USAGE_ERROR)

    with env.consumer(topic, group_id=group) as consumer:
        assert consumer.poll(TIMEOUT) is not None
        assert env.admin.describe_group(group).members[0].member_id in cli("group", "describe", group).stdout
        cli("group", "seek", group, "--yes", "--to", "start", status=FAILURE)
        cli("group", "delete", group, "--yes", status=FAILURE)
    cli("group", "delete", group, "--yes", "--topic", topic)
    assert committed() == []
    cli("group", "delete", group, "--yes")
    cli("group", "describe", group, status=FAILURE)


@pytest.mark.slow
def test_status_and_doctor_report_a_stopped_broker(replicated, tmp_path):
    cli = Cli(replicated.servers)
    topic = replicated.topic(20, prefix="long" * 40)
    assert cli.json("status")["healthy"] and cli.json("doctor", "--data-dir", tmp_path)["healthy"]
    replicated.cluster.stop_broker(2)
    replicated.wait_for_isr(topic, [0, 1])
    wait_until(lambda: not replicated.admin.describe_cluster().brokers[2].alive, TIMEOUT, "broker 2 to be fenced")

    status = cli.json("status", status=FAILURE)
    assert not status["healthy"] and status["problems"] and status["under_replicated"] == 20
    checks = cli.json("doctor", status=FAILURE)["checks"]
    assert [check for check in checks if check["name"] == "brokers" and check["result"] == "fail" and check["advice"]]
    summary, verbose = cli.lines("status", status=FAILURE), cli.lines("status", "--verbose", status=FAILURE)
    assert max(map(len, summary + verbose)) <= 100
    assert len(verbose) >= len(summary) + 19, "only --verbose lists the partitions"


def test_doctor_reports_an_unusable_data_directory(cli, tmp_path):
    (tmp_path / "file").touch()
    checks = cli.json("doctor", "--data-dir", tmp_path / "file" / "data", status=FAILURE)["checks"]
    assert [check["name"] for check in checks if check["result"] == "fail"] == ["data directory"]


@pytest.mark.slow
def test_reassign_and_elect_leaders(start_cluster):
    env = start_cluster(brokers=3, config={"auto.leader.rebalance.enable": False})
    cli, topic = Cli(env.servers), env.topic(replication_factor=1)
    assert cli.json("topic", "reassign", topic, "0=0", "--wait") == []
    cli("topic", "reassign", topic, "0=1,0", "--throttle", "100MiB", "--wait")
    assert (env.partition(topic).replicas, env.leader(topic)) == ([1, 0], 0)
    assert cli.json("topic", "elect-leaders", topic) == {"moved": 1}
    assert env.leader(topic) == 1
    cli("topic", "elect-leaders", "--unclean", status=USAGE_ERROR)
    cli("topic", "reassign", topic, "0=9", status=FAILURE)
    cli("topic", "reassign", topic, "--replace", "0=1", status=USAGE_ERROR)

    env.cluster.stop_replica(2)
    for _ in range(2):  # Repeating a replacement that is in progress changes nothing.
        cli("topic", "reassign", "--replace", "0=1,2")
        assert [(move["adding"], move["removing"]) for move in cli.json("topic", "reassignments")] == [([2], [0])]
    cli("topic", "reassign", topic, "--cancel")
    wait_until(lambda: env.partition(topic).replicas == [1, 0], TIMEOUT, "the original replicas")
    env.cluster.start_replica(2)
    cli("topic", "reassign", "--replace", "0=2", "--wait")
    assert env.partition(topic).replicas == [1, 2]

    lost = env.topic(replication_factor=1)
    cli("topic", "reassign", lost, "0=2", "--wait")
    env.cluster.stop_broker(2)
    wait_until(lambda: {"describe", "reassign"} <= advised(env.admin.describe_health()).keys(), TIMEOUT)
    status = env.admin.describe_health()
    assert lost in cli.follow(status, "describe", TOPIC=lost).stdout
    env.admin.delete_topic(lost)
    cli.follow(status, "reassign", "--wait", OTHER_BROKERS="0,1")
    assert env.partition(topic).replicas == [1, 0] and not env.admin.describe_health().under_replicated


@pytest.mark.slow
def test_log_dump_and_verify_report_corruption(single):
    cli, topic = Cli(single.servers), single.topic()
    single.fill_batches(topic, 3, key=b"k")
    directory = single.partition(topic).path
    records = [json.loads(line) for line in cli.lines("log", "dump", directory, "--json")]
    assert [(r["topic"], r["offset"], r["key"], r["value"]) for r in records] == [
        (topic, n, "k", str(n)) for n in range(3)
    ]
    assert cli.lines("log", "dump", directory, "-n", 2, "-f", r"%v\n") == ["0", "1"]
    report = cli.json("log", "verify", single.cluster.data_dir)
    assert report["valid"] and report["records"] >= 3

    single.cluster.stop_broker(0)
    single.cluster.corrupt_record(0, topic, 0, offset=1)
    assert cli.json("log", "verify", directory, status=FAILURE)["problems"] == 1
    assert directory in cli("log", "verify", directory, status=FAILURE).stdout
    assert cli.lines("log", "dump", directory, "-f", r"%v\n", status=FAILURE) == ["0", "2"]
    batches = cli.lines("log", "dump", directory, "--batches", "--json", status=FAILURE)
    assert [json.loads(line)["valid"] for line in batches] == [True, False, True]


def test_add_partitions_asks_before_keys_move_and_advises_force_for_a_compacted_topic(cli, env):
    keyed = env.topic(schema={"user": str}, key_column="user")
    cli("topic", "add-partitions", keyed, 2, status=USAGE_ERROR)
    cli("topic", "add-partitions", keyed, 2, input="y\n")
    cli("topic", "add-partitions", keyed, 3, "--yes")

    compacted = env.topic(schema={"user": str}, key_column="user", config={"cleanup.policy": "compact"})
    env.default_producer.produce(compacted, {"user": "ada"}).result(TIMEOUT)
    rejected = cli("topic", "add-partitions", compacted, 2, "--yes", status=FAILURE)
    cli.follow(rejected.stderr, "add-partitions")
    assert [len(env.admin.describe_topic(name).partitions) for name in (keyed, compacted)] == [3, 2]
