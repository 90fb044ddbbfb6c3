"""The commands that errors and the status print as a way out."""

from __future__ import annotations

import ast
import asyncio
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import click
import pyarrow as pa
import pytest
from click.testing import CliRunner
from hypothesis import example, given, settings, strategies as st

import rayqueue
import rayqueue.aio
from rayqueue.admin.runner import OperationRunner
from rayqueue.cli.main import cli
from rayqueue.client.consumer.fetch_collector import FetchCollector
from rayqueue.client.producer.sender import Sender
from rayqueue.common.config.clients import AdminConfig
from rayqueue.common.health.cluster_status import ClusterStatus
from rayqueue.common.health.status import Finding
from rayqueue.common.util.commands import ADVISED_COMMAND, FOUND_BY_NAME, WITHOUT_CLUSTER, advised, for_cluster
from rayqueue.errors import ConfigError, RayQueueError, RecordTooLarge, SchemaMismatch, UnknownTopicOrPartition
from tests.support import cli_support
from tests.support.env import Env, unique_name
from tests.support.stored_stage import StoredStage

PROJECT = Path(__file__).parents[3]

FRAGMENTS = [
    *"'\"`$\\!#&*;<>?[]{}()|~=- \t\n\r\x1b\x7f\x85\xa0\u202e",
    "--",
    "-b",
    "--name",
    "$(id)",
    "'rayqueue start'",
]
hostile_names = st.lists(
    st.sampled_from(FRAGMENTS) | st.characters(codec="utf-8", exclude_characters="\0"), max_size=8
).map("".join)


@pytest.fixture(autouse=True)
def without_an_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAYQUEUE_BOOTSTRAP", raising=False)


def arguments_in_bash(commands: list[str]) -> list[list[str]]:
    """Runs commands as if they were pasted, and returns the arguments of each call of rayqueue."""
    script = "\n".join([r"""rayqueue() { printf '%s\0' "$#" "$@"; }""", *commands])
    done = subprocess.run(["bash", "-e"], input=os.fsencode(script), capture_output=True, check=True)
    assert not done.stderr
    words, calls = [os.fsdecode(word) for word in done.stdout.split(b"\0")[:-1]], []
    while words:
        count = int(words[0])
        calls.append(words[1 : count + 1])
        words = words[count + 1 :]
    return calls


@settings(max_examples=15, deadline=None)
@example([(name, name, 0) for name in ["", " ", "a\n", "-", "x " * 80, *FRAGMENTS]])
@given(st.lists(st.tuples(hostile_names, hostile_names, st.integers(0, 100)), min_size=1, max_size=10))
def test_shell_and_command_line_receive_exactly_the_intended_arguments(cases: list[tuple[str, str, int]]) -> None:
    commands = []
    for group, topic, padding in cases:
        advice = f"Run {advised('group seek', group, topic=topic, to='start')} now."
        finding = Finding("groups", f"Group {'x' * padding} is stuck.", advice)
        lines = ClusterStatus("shop", "id", "h:1", False, "", 1, 1, findings=[finding]).format().splitlines()
        (line,) = [line for line in lines if "'" in line]
        assert line.isprintable()
        _, command, _ = line.split("'")
        commands.append(command)
    for (group, topic, _), arguments in zip(cases, arguments_in_bash(commands), strict=True):
        assert arguments[:2] == ["group", "seek"]
        parser = cli.commands["group"].commands["seek"]
        options, _, _ = parser.make_parser(click.Context(parser)).parse_args(arguments[2:])
        assert (options["group"], options["topics"], options["cluster"]) == (group, [topic], "shop")


@pytest.mark.parametrize("name", ["password=x;id", "password=", "a&token=b c", "x--password", "s3://a:b@c"])
def test_name_that_looks_like_a_password_does_not_change_the_command_in_an_error(name: str) -> None:
    error = ConfigError(f"Run {advised('stage replay', name, since='start')} or {advised('stage stop', name)} now.")
    commands = str(error).split("'")[1::2]
    assert arguments_in_bash(commands) == [["stage", "replay", name, "--since", "start"], ["stage", "stop", name]]


@pytest.mark.parametrize(
    ("command", "name", "address", "inherited", "added"),
    [
        ("group list", "default", "", "", ""),
        ("group list", "default", "", "other:1", " --name default"),
        ("group list", "shop", "", "", " --name shop"),
        ("group list", "shop", "h:1", "", " -b h:1"),
        ("group list", "shop", "h:1", "h:1", ""),
        ("group list --name copy", "shop", "h:1", "", ""),
        ("start", "default", "h:1", "h:1", ""),
        ("start", "shop", "h:1", "h:1", " --name shop"),
        ("upgrade --finalize", "", "h:1", "", " --name CLUSTER"),
        ("log verify DIRECTORY", "shop", "h:1", "", ""),
    ],
)
def test_command_selects_the_cluster_of_its_reader(monkeypatch, command, name, address, inherited, added) -> None:
    monkeypatch.setenv("RAYQUEUE_BOOTSTRAP", inherited)
    assert for_cluster(f"Run 'rayqueue {command}'.", name, address) == f"Run 'rayqueue {command}{added}'."


def all_commands(group: click.Group, prefix: str = "") -> Iterator[tuple[str, click.Command]]:
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from all_commands(command, f"{prefix}{name} ")
        else:
            yield prefix + name, command


def test_every_command_accepts_the_option_that_selects_its_cluster() -> None:
    for path, command in all_commands(cli):
        options = {flag: parameter.name for parameter in command.params for flag in parameter.opts}
        if not path.startswith(WITHOUT_CLUSTER):
            assert options.get("--name") == "cluster", path
            assert ("-b" in options) == (path not in FOUND_BY_NAME), path


def test_no_module_builds_a_command_by_itself() -> None:
    """A fixed command may be written out. One that contains a value must come from `advised`."""
    open_command = re.compile(r"['`]rayqueue [^'`]*$")
    found = []
    for path in [*(PROJECT / "rayqueue").rglob("*.py"), *(PROJECT / "actors").rglob("*.py")]:
        text = path.read_text()
        assert "import shlex" not in text, path
        if re.search("['`]rayqueue ", text):
            for node in (node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.JoinedStr)):
                before_values = [part for part in node.values[:-1] if isinstance(part, ast.Constant)]
                found += [f"{path}:{node.lineno}" for part in before_values if open_command.search(part.value)]
    assert not found


@pytest.mark.parametrize("command", ["status", "stage"])
def test_advice_addresses_the_cluster_that_was_asked(env: Env, command: str) -> None:
    stage = StoredStage({"bootstrap_servers": env.servers}, unique_name("-my stage"), env.topic(), "", "", env.topic())
    stage.give_up(1)
    arguments = ["status", "-b", env.servers]
    if command == "stage":
        arguments = ["stage", "describe", "-b", env.servers, "--", stage.group_id]
    printed = CliRunner().invoke(cli, arguments).stdout
    commands = [match[0].strip("'") for match in ADVISED_COMMAND.finditer(printed)]
    assert ["stage", "dead-letters", "-b", env.servers, "--", stage.group_id] in arguments_in_bash(commands)


def test_advice_in_an_error_addresses_the_cluster_that_was_asked(env: Env) -> None:
    failed = CliRunner().invoke(cli, ["stage", "describe", "missing", "-b", env.servers])
    assert cli_support.advised(failed.stderr)["list"] == ["stage", "list", "-b", env.servers]


def test_status_by_address_knows_the_name_of_the_cluster(env: Env) -> None:
    with rayqueue.AdminClient(env.servers) as admin:
        assert admin.describe_health().name == "inprocess"


def assert_selects(error: BaseException | None, servers: str) -> None:
    commands = [match["words"] for match in ADVISED_COMMAND.finditer(str(error))]
    assert commands, error
    assert [words for words in commands if words.count(f" -b {servers}") != 1] == []


def test_error_of_a_client_that_uses_ray_names_its_cluster_once() -> None:
    error, config = ConfigError("Run 'rayqueue status'."), AdminConfig.parse({"cluster": "shop"})
    config.add_cluster_to(error)
    config.add_cluster_to(error)
    assert str(error) == "Run 'rayqueue status --name shop'."


def test_errors_of_admin_clients_select_their_cluster(env: Env) -> None:
    async def describe() -> None:
        async with rayqueue.aio.AdminClient(env.servers) as admin:
            await admin.describe_topic("missing")

    with rayqueue.AdminClient(env.servers) as admin:
        for call in (lambda: admin.describe_topic("missing"), lambda: asyncio.run(describe())):
            with pytest.raises(UnknownTopicOrPartition) as raised:
                call()
            assert_selects(raised.value, env.servers)


def test_error_of_an_operation_selects_its_cluster(env: Env) -> None:
    def fail(session: object) -> None:
        raise ConfigError("Run 'rayqueue status'.")

    with pytest.raises(ConfigError) as raised:
        OperationRunner({"bootstrap_servers": env.servers}).run(fail)
    assert_selects(raised.value, env.servers)


def test_rejections_of_a_producer_select_its_cluster(env: Env) -> None:
    producer = env.producer()
    with pytest.raises(RecordTooLarge) as too_large:
        producer.produce(env.topic(config={"max.message.bytes": 1000}), bytes(2000))
    assert_selects(too_large.value, env.servers)
    # The producer cannot read an iterator again, so it raises this error without asking the cluster.
    topic = env.topic(schema=pa.schema({"point": pa.struct({"x": pa.int64()})}))
    with pytest.raises(SchemaMismatch) as mismatch:
        producer.produce(topic, {"point": {"x": 1, "other": iter([2])}})
    assert_selects(mismatch.value, env.servers)


def test_delivery_error_selects_the_cluster_of_its_producer(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    producer, topic = env.producer(), env.topic()
    monkeypatch.setattr(Sender, "run", lambda sender: sender.fail_all(RayQueueError("Run 'rayqueue status'.")))
    assert_selects(producer.produce(topic, b"value").exception(30), env.servers)


def test_error_of_a_read_selects_the_cluster_of_its_consumer(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(collector: FetchCollector) -> None:
        raise RayQueueError("Run 'rayqueue status'.")

    async def poll() -> None:
        async with rayqueue.aio.Consumer(topic, bootstrap_servers=env.servers) as consumer:
            await consumer.poll(30)

    topic = env.topic()
    monkeypatch.setattr(FetchCollector, "take_message", fail)
    for call in (lambda: env.consumer(topic).poll(30), lambda: asyncio.run(poll())):
        with pytest.raises(RayQueueError) as raised:
            call()
        assert_selects(raised.value, env.servers)
