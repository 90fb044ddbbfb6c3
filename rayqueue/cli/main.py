"""The root `rayqueue` command and its handling of errors, signals and broken pipes."""

from __future__ import annotations

import logging
import os
import signal
import sys
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NoReturn

import click

import rayqueue
from rayqueue.cli import output
from rayqueue.cli.acl import acl_commands
from rayqueue.cli.backup import backup_commands
from rayqueue.cli.broker import broker_commands, quorum_commands
from rayqueue.cli.cluster import exit_on_signal, restart, shutdown, start, status, token, upgrade
from rayqueue.cli.config import config_commands
from rayqueue.cli.console import console
from rayqueue.cli.demo.command import demo
from rayqueue.cli.doctor import doctor
from rayqueue.cli.group import group_commands
from rayqueue.cli.ingest import ingest_commands
from rayqueue.cli.log import log_commands
from rayqueue.cli.perf.command import perf
from rayqueue.cli.proxy import proxy
from rayqueue.cli.queue import queue_commands
from rayqueue.cli.quota import quota_commands
from rayqueue.cli.ready import ready
from rayqueue.cli.stage import stage_commands
from rayqueue.cli.subject import subject_commands
from rayqueue.cli.topic import topic_commands
from rayqueue.cli.transaction import transaction_commands
from rayqueue.cli.user import user_commands
from rayqueue.common.config.settings import CONFIG_CLASSES
from rayqueue.common.text.control_characters import escape_controls
from rayqueue.common.text.excerpts import excerpt
from rayqueue.common.util.commands import advised
from rayqueue.common.util.dependencies import RAY
from rayqueue.common.util.log_text import LogFormatter
from rayqueue.errors import RayQueueError

# Commands and options of Ray, kcat, rpk and the Kafka tools that have another name here.
_COMMAND_EQUIVALENTS = {
    "stop": "shutdown",
    "backups": "backup describe",
    "topics": "topic list",
    "groups": "group list",
    "queues": "queue list",
    "brokers": "broker list",
    "transactions": "transaction list",
    "stages": "stage list",
    "subjects": "subject list",
    "users": "user list",
    "acls": "acl list",
    "quotas": "quota list",
}
_OPTION_HINTS = {
    "--from-beginning": "Use '-o start'.",
    "--num-partitions": "Use '--partitions'.",
    "--if-not-exists": "Use '--exist-ok'.",
    "--broker-list": "Use '--bootstrap-servers'.",
    "--max-messages": "Use '-n COUNT'.",
    "--reset-offsets": "Use 'rayqueue group seek'.",
    "--topic": "Pass the topic name as an argument.",
    "-t": "Pass the topic name as an argument.",
    "-G": "Use '-g GROUP'.",
    "-J": "Use '--json'.",
}


class CommandError(click.ClickException):
    """A failure that is printed as one line on standard error. The exit status is 1."""

    def show(self, file: Any = None) -> None:
        output.error(self.message)


class RootGroup(click.Group):
    """The root command group. It converts the exceptions of all commands to messages and exit statuses."""

    def resolve_command(self, context: click.Context, args: list[str]) -> Any:
        if args[0] not in self.commands and (candidates := self._equivalents(args[0])):
            suggestions = " or ".join(map(advised, candidates))
            context.fail(f"No such command {args[0]!r}. Did you mean {suggestions}?")
        return super().resolve_command(context, args)

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        with _handle_errors():  # `--help` writes its output during parsing.
            return super().parse_args(context, args)

    def invoke(self, context: click.Context) -> Any:
        with _handle_errors():
            result = super().invoke(context)
            output.stdout().flush()
            return result

    def _equivalents(self, name: str) -> list[str]:
        """Return the full commands that an unknown name may refer to, such as `topic consume` for `consume`."""
        if name in _COMMAND_EQUIVALENTS:
            return [_COMMAND_EQUIVALENTS[name]]
        return [
            f"{group_name} {name}"
            for group_name, group in self.commands.items()
            if isinstance(group, click.Group) and name in group.commands
        ]


@contextmanager
def _handle_errors() -> Iterator[None]:
    try:
        yield
    except click.NoSuchOption as error:
        hint = _option_hint(error)
        if not hint:
            raise
        raise click.UsageError(f"No such option {error.option_name!r}. {hint}", error.ctx) from None
    except click.ClickException as error:
        message = escape_controls(output.for_this_cluster(error.message))
        error.message = message  # type: ignore[misc]  # Click has no setter.
        raise
    except click.exceptions.Exit, click.Abort:
        raise
    except KeyboardInterrupt:
        raise click.exceptions.Exit(128 + signal.SIGINT) from None
    except SystemExit as stop:
        if stop.code == signal.SIGTERM:  # Ray's SIGTERM handler exits with the plain signal number.
            raise click.exceptions.Exit(128 + signal.SIGTERM) from None
        raise
    except BrokenPipeError:
        # The reader has closed the pipe, as `head` does. That is not an error.
        output.discard_stdout()
        raise click.exceptions.Exit(0) from None
    except Exception as error:
        if os.environ.get("RAYQUEUE_LOG", "").lower() == "debug":
            output.info(traceback.format_exc().rstrip())
        raise CommandError(output.for_this_cluster(_error_message(error))) from None


def _option_hint(error: click.NoSuchOption) -> str:
    """Return advice for an unknown option, or an empty string if there is none."""
    if error.ctx is None:
        return ""
    command = error.ctx.command
    if isinstance(command, click.Group):
        return "Put options after the full command, as in 'rayqueue topic list --json'."
    setting = error.option_name.lstrip("-").replace("-", ".")
    accepts_settings = any("--config" in parameter.opts for parameter in command.params)
    if accepts_settings and any(config.find(setting) for config in CONFIG_CLASSES.values()):
        return f"Use '-c {setting}=VALUE'."
    return _OPTION_HINTS.get(error.option_name, "")


def _error_message(error: Exception) -> str:
    if isinstance(error, ModuleNotFoundError) and (error.name or "").partition(".")[0] == "ray" and RAY.problem():
        return f"{RAY.named('This command').problem()} The commands of a client also work with --bootstrap-servers."
    if isinstance(error, RayQueueError):
        return str(error)
    if isinstance(error, ModuleNotFoundError):
        return f"The Python package {error.name!r} is not installed in this environment."
    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    return f"{type(error).__name__}: {excerpt(str(error))} (set RAYQUEUE_LOG=debug for a traceback)"


@click.group(
    "rayqueue", cls=RootGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100}
)
@click.version_option(rayqueue.__version__, prog_name="rayqueue")
def cli() -> None:
    """Manage rayqueue, a partitioned and replicated event log that runs on Ray.

    Commands find the cluster through Ray. To connect without Ray, pass --bootstrap-servers.

    A duration is a number of seconds, or has a unit, as in 500ms or 10m. A command that destroys something asks for
    confirmation, unless you pass --yes.

    Results go to standard output, and messages go to standard error. The exit status is 0 on success, 1 on failure, 2
    for incorrect usage, and 130 after Ctrl-C. Set RAYQUEUE_LOG=debug to see log messages and tracebacks.

    Examples:

    \b
        rayqueue start
        rayqueue topic create clicks --partitions 3
        echo hello | rayqueue topic produce clicks
        rayqueue topic consume clicks -e
        rayqueue shutdown
    """
    level = os.environ.get("RAYQUEUE_LOG", "").upper()
    if isinstance(logging.getLevelName(level), int):
        handler = logging.StreamHandler(sys.stderr)
        handler.setFormatter(LogFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
        logging.basicConfig(level=level, handlers=[handler])


for _command in (demo, start, token, status, ready, console, proxy, restart, upgrade, shutdown, doctor, perf):
    cli.add_command(_command)
for _command in (
    config_commands,
    broker_commands,
    backup_commands,
    topic_commands,
    group_commands,
    queue_commands,
    transaction_commands,
    stage_commands,
    ingest_commands,
    subject_commands,
    user_commands,
    acl_commands,
    quota_commands,
    log_commands,
    quorum_commands,
):
    cli.add_command(_command)


def main(arguments: Sequence[str] | None = None) -> NoReturn:
    """Run the `rayqueue` command and exit the process."""
    exit_on_signal(signal.SIGTERM)
    output.open_closed_streams()
    cli.main(args=None if arguments is None else list(arguments), prog_name="rayqueue")
    raise AssertionError("click exits the process")
