"""A simulated AWS, with a machine behind each running instance. `aws_server.py` serves its APIs."""

from __future__ import annotations

import json
import subprocess
import threading
from pathlib import Path
from typing import Any

from tests.launcher.image import AWS_VENV
from tests.launcher.machines import Machine, Network

_ADDRESS = "192.0.2.2"
_METADATA_ADDRESS = "169.254.169.254"
_PORT = 5000


class SimulatedAws:
    """Runs the server on a new machine, and directs the AWS clients of all later machines to it.

    An instance that is stopped or terminated loses its power at once, whereas EC2 would shut it down.

    Attributes:
        operator_credentials: The environment variables of a user who may do everything.
    """

    def __init__(self, network: Network, region: str, log: Path) -> None:
        self._network = network
        self._log = log
        self._node_types: dict[str, str] = {}
        self._machine = network.add_machine("aws", _ADDRESS, _METADATA_ADDRESS)
        self._machine.write("aws_server.py", Path(__file__).with_name("aws_server.py").read_text(), user="root")
        network.environment["AWS_ENDPOINT_URL"] = f"http://{_ADDRESS}:{_PORT}"
        with log.open("w") as stderr:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": stderr, "text": True}
            self._server = self._machine.spawn(f"{AWS_VENV}/bin/python aws_server.py {region} {_PORT}", "root", **pipes)
        first_line = self._server.stdout.readline()
        assert first_line, f"The simulated AWS failed to start:\n{log.read_text()}"
        self.operator_credentials: dict[str, str] = json.loads(first_line)
        self._thread = threading.Thread(target=self._follow_instances, daemon=True)
        self._thread.start()

    def running(self, node_type: str) -> list[Machine]:
        """Returns the machines of the running instances of one of Ray's node types. Their names are the ids."""
        machines = [self._network.machines[name] for name, one in list(self._node_types.items()) if one == node_type]
        return [machine for machine in machines if machine.is_running]

    def denied_requests(self) -> list[str]:
        return [line for line in self._log.read_text().splitlines() if line.startswith("Denied")]

    def close(self) -> None:
        """Ends the server, so that no further machine boots."""
        self._machine.power_off()
        self._thread.join()

    def _follow_instances(self) -> None:
        with self._server:
            for line in self._server.stdout:
                self._switch_machines(json.loads(line))
                print(file=self._server.stdin, flush=True)

    def _switch_machines(self, running: dict[str, Any]) -> None:
        for name in self._node_types:
            machine = self._network.machines[name]
            if machine.is_running and name not in running:
                machine.power_off()
            elif not machine.is_running and name in running:
                machine.boot(running[name]["public_ip"])  # Each start gives an instance a new one.
        for name, instance in running.items():
            if name not in self._node_types:
                addresses = instance["private_ip"], instance["public_ip"]
                self._network.add_machine(name, *addresses, authorized_key=instance["key"])
                self._node_types[name] = instance["node_type"]
