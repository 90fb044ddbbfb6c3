"""Runs the `rayqueue` command for the CLI tests."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from click.testing import CliRunner, Result

from rayqueue.cli.main import cli

COMMAND = [sys.executable, "-m", "rayqueue"]
FAILURE, USAGE_ERROR = 1, 2


def advised(text: object, **placeholders: object) -> dict[str, list[str]]:
    """Returns the arguments of the commands in an advice, by their second word or else by their only one."""
    commands = {}
    for _, line in re.findall(r"(['`])rayqueue ([^'\n]*?)\1", str(text)):
        filled = re.sub(r"\b[A-Z_]+\b", lambda word: str(placeholders.get(word[0], word[0])), line)
        arguments = shlex.split(filled)
        commands[arguments[:2][-1]] = arguments
    return commands


class Cli:
    """The command line, pointed at one cluster."""

    def __init__(self, servers: str) -> None:
        self.environment = {"RAYQUEUE_BOOTSTRAP": servers}

    def __call__(self, *arguments: Any, input: str | bytes | None = None, status: int = 0) -> Result:
        """Runs a command in this process and checks its exit status."""
        result = CliRunner().invoke(
            cli, list(map(str, arguments)), input=input, env=self.environment, catch_exceptions=False
        )
        assert result.exit_code == status, result.stdout + result.stderr
        return result

    def follow(self, text: object, verb: str, *options: Any, **placeholders: object) -> Result:
        """Runs one of the commands in an advice as it is printed, and confirms its question."""
        return self(*advised(text, **placeholders)[verb], *options, input="y\n")

    def json(self, *arguments: Any, **options: Any) -> Any:
        return json.loads(self(*arguments, "--json", **options).stdout)

    def lines(self, *arguments: Any, **options: Any) -> list[str]:
        return self(*arguments, **options).stdout.splitlines()

    @contextmanager
    def process(self, *arguments: Any, prefix: tuple[str, ...] = ()) -> Iterator[subprocess.Popen[str]]:
        """Runs a command in a subprocess with pipes, and kills it at the end of the block."""
        # A shell starts background jobs with SIGINT ignored. A handler here makes the child start with the default.
        previous = signal.signal(signal.SIGINT, signal.default_int_handler)
        try:
            process = subprocess.Popen(
                [*prefix, *COMMAND, *map(str, arguments)],
                env={**os.environ, **self.environment},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
        finally:
            signal.signal(signal.SIGINT, previous)
        with process:
            try:
                yield process
            finally:
                process.kill()
