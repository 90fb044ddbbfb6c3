"""The operator's computer, on which the commands of docs/deployment.md run, and the checks of a launched cluster."""

from __future__ import annotations

import json
import re
import shlex
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import yaml

from tests.launcher import image
from tests.launcher.image import AWS_VENV, DIST, NODE_VENV, OPERATOR_VENV, REPOSITORY
from tests.launcher.machines import TIMEOUT_S, Machine, Network
from tests.support.manifests import DEPLOY

_ROWS_PER_STEP = 1000


def guide_block(containing: str) -> str:
    """Returns the only block of shell commands in docs/deployment.md that contains a text."""
    blocks = re.findall(r"^```sh\n(.*?)^```", (REPOSITORY / "docs/deployment.md").read_text(), re.DOTALL | re.MULTILINE)
    (block,) = (one for one in blocks if containing in one)
    return block


class Operator:
    """A machine with the files of the repository that the launcher needs.

    Args:
        network: The network that the machine joins.
        file: The launcher file.
        environment: Further environment variables of the operator's commands.

    Attributes:
        config: The content of the operator's copy of the launcher file. `up` and `down` use its current value.
    """

    def __init__(self, network: Network, file: Path, environment: Mapping[str, str]) -> None:
        self.config = _without_installation(yaml.safe_load(file.read_text()))
        self._file = str(file.relative_to(REPOSITORY))
        self._exports = "".join(f"export {name}={shlex.quote(value)}\n" for name, value in environment.items())
        self._machine = network.add_machine("operator", "192.0.2.1")
        for path in (REPOSITORY / "constraints.txt", *filter(Path.is_file, DEPLOY.iterdir())):
            self._machine.write(str(path.relative_to(REPOSITORY)), path.read_bytes())
        for path in DIST.iterdir():
            self._machine.write(f"dist/{path.name}", path.read_bytes())

    def run(self, script: str) -> str:
        return self._machine.run(f"{self._exports}PATH={OPERATOR_VENV}/bin:$PATH:{AWS_VENV}/bin\n{script}")

    def up(self) -> None:
        self._launch("up")

    def down(self) -> None:
        self._launch("down")

    def run_on_head(self, command: str) -> str:
        return self.run(f"ray exec {self._file} {shlex.quote(command)}")

    def wait_for_boot(self) -> None:
        self.run(guide_block(f"ray up {self._file}").splitlines()[-1])

    def _launch(self, verb: str) -> None:
        report(f"ray {verb} {self._file}")
        self._machine.write(self._file, yaml.safe_dump(self.config))
        self.run(f"ray {verb} --yes {self._file}")


class Rows:
    """The numbered rows that a test writes to the cluster on a head."""

    def __init__(self, head: Machine) -> None:
        self._head = head
        self._acknowledged = 0

    def check_and_write(self, brokers: Collection[Machine] = ()) -> None:
        """Writes more rows, and asserts that the topic has each acknowledged row exactly once.

        Args:
            brokers: If given, the check first waits for a complete cluster with brokers on exactly these machines.
        """
        if brokers:
            self._wait_until_complete(sorted(machine.address for machine in brokers))
        call(self._head, "write", self._acknowledged, self._acknowledged + _ROWS_PER_STEP)
        self._acknowledged += _ROWS_PER_STEP
        assert call(self._head, "read") == list(range(self._acknowledged))
        report(f"All {self._acknowledged} rows are there.")

    def _wait_until_complete(self, addresses: list[str]) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while not ((state := call(self._head, "describe"))["is_complete"] and state["brokers"] == addresses):
            assert time.monotonic() < deadline_s, f"Timed out waiting for brokers on {addresses}.\n{state['text']}"
            time.sleep(3)


def call(head: Machine, function: str, *arguments: object) -> Any:
    """Calls a function of `on_head.py` on the head, and returns its result."""
    command = f"~/rayqueue-venv/bin/python - {function} {shlex.join(map(json.dumps, arguments))}"
    output = head.run(command, stdin=Path(__file__).with_name("on_head.py").read_bytes())
    return json.loads(output.splitlines()[-1])


def report(progress: str) -> None:
    print(time.strftime("%X"), progress, flush=True)


def _without_installation(config: dict[str, Any]) -> dict[str, Any]:
    """Replaces the commands that have run in the image with a link to their result."""
    for key in config.keys() & {"setup_commands", "head_setup_commands"}:
        config[key] = [command for command in config[key] if not image.needs_registry(command)]
    config["setup_commands"].append(f"ln -sfn {NODE_VENV} ~/rayqueue-venv")
    return config
