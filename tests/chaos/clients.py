"""Starts, kills and stops the client processes of a run."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

from tests.chaos.history import FINAL_READER_PREFIX

ROOT = Path(__file__).parents[2]
EXIT_TIMEOUT_S = 120.0

# The options of the producers and consumers for each value of `--clients`. A name starts with the kind of client.
# The `final` consumers read the whole topic at the end. A Kafka run keeps some native clients, so that each kind of
# client reads what the other kind wrote.
ROLES = {
    "native": {
        "producer-rows": [],
        "producer-tables": ["--tables"],
        "consumer-streamed": [],
        "consumer-mapped": ["--mapped"],
        "final-streamed": [],
        "final-mapped": ["--mapped"],
    },
    "kafka": {
        "producer-kafka-a": ["--kafka"],
        "producer-kafka-b": ["--kafka"],
        "producer-tables": ["--tables"],
        "consumer-kafka": ["--kafka"],
        "final-kafka": ["--kafka"],
        "final-mapped": ["--mapped"],
    },
}
# The consumer groups for each value of `--clients`. Each group has three members, and is named after its protocol.
GROUPS = {"native": ["native"], "kafka": ["eager", "cooperative", "kip848"]}


@dataclass
class Client:
    """One process. Its name is its role, followed by a dot and the number of earlier processes in that role."""

    name: str
    process: subprocess.Popen[bytes]

    @property
    def running(self) -> bool:
        return self.process.poll() is None

    def request_stop(self) -> None:
        """Asks the client to finish its work and exit. Does not wait."""
        assert self.process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # The client has already exited.
            self.process.stdin.close()

    def wait(self, timeout_s: float) -> str:
        """Waits for the client to exit. Returns a description of the problem, or "" if it succeeded."""
        try:
            status = self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.kill()
            return f"{self.name} did not exit within {timeout_s:g} s."
        return f"{self.name} exited with status {status}." if status else ""

    def kill(self) -> None:
        """Sends SIGKILL and waits for the process to exit."""
        self.process.kill()
        self.process.wait()


@dataclass
class Workload:
    """The producers, consumers and consumer groups of one topic.

    Attributes:
        directory: The directory for the histories and the standard error of the clients.
        client_library: A key of `ROLES`.
        clients: The latest process in each role.
    """

    directory: Path
    bootstrap_servers: str
    topic: str
    partitions: int
    seed: int
    rate: float
    acks: str = "all"
    client_library: str = "native"
    clients: dict[str, Client] = field(default_factory=dict)
    _start_counts: dict[str, int] = field(default_factory=dict)

    @property
    def groups(self) -> list[str]:
        return GROUPS[self.client_library]

    @property
    def members(self) -> dict[str, str]:
        """The group of each role that is a group member."""
        return {f"member-{group}-{letter}": group for group in self.groups for letter in "abc"}

    @property
    def roles(self) -> list[str]:
        """The roles that run while faults are injected."""
        roles = [role for role in ROLES[self.client_library] if not role.startswith(FINAL_READER_PREFIX)]
        return [*roles, *self.members]

    def start(self) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        for role in self.roles:
            self.start_client(role)

    def start_client(self, role: str, *options: str) -> Client:
        """Starts a process in a role, under a new name."""
        incarnation = self._start_counts.get(role, 0)
        self._start_counts[role] = incarnation + 1
        name = f"{role}.{incarnation}"
        if role in self.members:
            program = ["tests.chaos.group_member", f"--group={self.members[role]}"]
        else:
            kind = "producer" if role.startswith("producer") else "consumer"
            program = ["tests.chaos.log_clients", kind, f"--rate={self.rate}", f"--acks={self.acks}"]
            program += ROLES[self.client_library][role]
        command = [
            sys.executable,
            "-m",
            *program,
            f"--name={name}",
            f"--history={self.directory / name}.jsonl",
            f"--servers={self.bootstrap_servers}",
            f"--topic={self.topic}",
            f"--partitions={self.partitions}",
            f"--seed={self.seed}{incarnation}",
            *options,
        ]
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])}
        with (self.directory / f"{name}.err").open("wb") as errors:
            # In its own session, the client does not receive Ctrl-C from the terminal. The run stops it instead.
            process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stderr=errors, cwd=ROOT, env=environment, start_new_session=True
            )
        client = self.clients[role] = Client(name, process)
        return client

    def restart(self, role: str) -> tuple[Client, Client]:
        """Kills a client and starts another one in its role. Returns the old and the new client."""
        old = self.clients[role]
        old.kill()
        return old, self.start_client(role)

    def stop_clients(self, kind: str) -> list[str]:
        """Stops all clients of one kind, and returns their problems."""
        clients = [client for role, client in self.clients.items() if role.startswith(kind)]
        for client in clients:
            client.request_stop()
        return [problem for client in clients if (problem := client.wait(EXIT_TIMEOUT_S))]

    def final_read(self, timeout_s: float) -> list[str]:
        """Reads the whole topic with new consumers, and returns their problems."""
        roles = [role for role in ROLES[self.client_library] if role.startswith(FINAL_READER_PREFIX)]
        clients = [self.start_client(role, "--final", f"--end-timeout={timeout_s}") for role in roles]
        return [problem for client in clients if (problem := client.wait(timeout_s + EXIT_TIMEOUT_S))]

    def histories(self) -> list[Path]:
        """Returns the history files of all clients, including those that were killed."""
        return sorted(self.directory.glob("*.jsonl"))

    def close(self) -> None:
        """Kills the clients that are still running."""
        for client in self.clients.values():
            if client.running:
                os.kill(client.process.pid, signal.SIGCONT)  # A fault may have stopped it.
                client.kill()
