"""Boots machines from the image, in a network without a way out.

They are like the hosts of `tests/multihost/hosts.py`, but each has its own root file system and runs sshd. Ray's
launcher runs `ray stop`, which kills every Ray process that it sees, so each boot also verifies the isolation.

The kernel removes all processes, links and mounts of the machines when this process ends, even by SIGKILL.
"""

from __future__ import annotations

import contextlib
import ipaddress
import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.launcher.image import HOME, IMAGE, USER
from tests.multihost.hosts import HostError, Namespaces

TIMEOUT_S = 600.0

# The arguments are the host name, the image and the machine's directory. The disk is an overlay on the image.
_BOOT_SCRIPT = """
echo "$1" > /proc/sys/kernel/hostname
mount -t overlay overlay -o "lowerdir=$2,upperdir=$3/disk,workdir=$3/overlay" "$3/root"
cd "$3/root"
mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
mount -t tmpfs -o mode=755 none run
mount -t tmpfs -o mode=755 none dev
mkdir dev/pts dev/shm run/sshd run/old-root
for device in full null random tty urandom zero; do
  touch dev/$device
  mount --bind /dev/$device dev/$device
done
mount -t devpts -o newinstance,ptmxmode=666,gid=5,mode=620 devpts dev/pts
mount -t tmpfs none dev/shm
ln -s pts/ptmx /proc/self/fd dev/
pivot_root . run/old-root
export PATH=/usr/sbin:/usr/bin
umount --lazy /run/old-root
env --ignore-environment /usr/sbin/sshd
echo ready
cat > /dev/null
"""


class Network:
    """A private network of machines. Closing it powers off all of them.

    Args:
        directory: An existing directory for the machines' disks, which remain after the network is closed.

    Attributes:
        environment: The variables that a machine sets for all commands from its next boot on.
        machines: All machines, by name.
    """

    def __init__(self, directory: Path) -> None:
        self.environment: dict[str, str] = {"LANG": "C.UTF-8", "RAY_USAGE_STATS_ENABLED": "0"}
        self.machines: dict[str, Machine] = {}
        self._directory = directory
        self._switch = Namespaces(["--net"], "echo ready; cat > /dev/null")
        assert _links(self._switch) == set(), "The switch must begin without a link to any other network."
        self._switch.configure_network("link add bridge0 type bridge", "link set bridge0 up")

    def add_machine(self, name: str, address: str, second_address: str = "", *, authorized_key: str = "") -> Machine:
        """Boots a new machine. The user can log in with the SSH key."""
        machine = Machine(self._directory / name, address, authorized_key, self._switch, self.environment)
        self.machines[name] = machine
        machine.boot(second_address)
        return machine

    def close(self) -> None:
        with contextlib.ExitStack() as stack:
            stack.callback(self._switch.close)
            for machine in self.machines.values():
                if machine.is_running:
                    stack.callback(machine.power_off)


class Machine:
    """One machine of a `Network`.

    Attributes:
        name: The host name.
        address: The IP address from which it sends.
    """

    def __init__(
        self,
        directory: Path,
        address: str,
        authorized_key: str,
        switch: Namespaces,
        environment: Mapping[str, str],
    ) -> None:
        self.name = directory.name
        self.address = address
        self._directory = directory
        self._authorized_key = authorized_key
        self._switch = switch
        self._environment = environment
        self._port = f"port{ipaddress.ip_address(self.address).packed.hex()}"
        self._namespaces: Namespaces | None = None

    @property
    def is_running(self) -> bool:
        return self._namespaces is not None

    def boot(self, second_address: str = "") -> None:
        """Starts the machine and connects it to the network. It keeps its first address and its disk across reboots."""
        assert self._namespaces is None, f"{self.name} is already running."
        for name in ("disk", "overlay", "root"):
            (self._directory / name).mkdir(parents=True, exist_ok=True)
        options = ["--net", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child"]
        self._namespaces = Namespaces(options, _BOOT_SCRIPT, self.name, str(IMAGE), str(self._directory))
        self.write("/etc/hosts", f"127.0.0.1 localhost\n{self.address} {self.name}\n", user="root")
        self.write("/etc/resolv.conf", "", user="root")
        variables = "".join(f"{name}={value}\n" for name, value in self._environment.items())
        self.write("/etc/environment", variables, user="root")
        self.write(f"{HOME}/.ssh/authorized_keys", self._authorized_key)
        self._assert_own_processes()

        self._switch.configure_network(
            f"link add {self._port} type veth peer name eth0 netns {self._namespaces.pid}",
            f"link set {self._port} master bridge0 up",
        )
        # With a fixed MAC address, the ARP entries of the other machines stay valid across a reboot.
        mac_address = f"02:77:{ipaddress.ip_address(self.address).packed.hex(':')}"
        self._namespaces.configure_network(
            "link set lo up",
            f"link set eth0 address {mac_address} up",
            *(f"address add {address}/32 dev eth0" for address in (self.address, second_address) if address),
            f"route add default dev eth0 src {self.address}",
        )
        assert _links(self._namespaces) == {"lo", "eth0"}, f"{self.name} must have no link but that to the switch."

    def _assert_own_processes(self) -> None:
        """Asserts that neither an SSH session nor a command of `run` can see a process outside of the machine."""
        # /proc lists the processes of the namespace of its process 1.
        paths = "/proc/1/ns/pid /proc/self/ns/pid /proc/$(pgrep --oldest --exact sshd)/ns/pid"
        first, command, sshd = self.run(f"readlink {paths}", user="root").split()
        assert first == command == sshd != os.readlink("/proc/self/ns/pid"), f"{self.name} sees other processes."

    def power_off(self, *, keep_disk: bool = True) -> None:
        """Disconnects the machine and kills its processes. Data that was written but not synced stays on the disk."""
        assert self._namespaces is not None, f"{self.name} is not running."
        namespaces, self._namespaces = self._namespaces, None
        with contextlib.closing(namespaces):
            self._switch.configure_network(f"link delete {self._port}")
        if not keep_disk:
            shutil.rmtree(self._directory)

    def spawn(self, script: str, user: str = USER, **options: Any) -> subprocess.Popen[Any]:
        """Starts a Bash script in the user's home directory. The options are those of `subprocess.Popen`."""
        assert self._namespaces is not None, f"{self.name} is not running."
        pid = self._namespaces.pid
        namespaces = ["--net", "--mount", "--uts", "--ipc", f"--pid=/proc/{pid}/ns/pid_for_children"]
        variables = [f"{name}={value}" for name, value in self._environment.items()]
        clean_environment = ["/usr/bin/env", "--ignore-environment", "PATH=/usr/sbin:/usr/bin", *variables]
        as_user = ["runuser", f"--user={user}", "--", "bash", "-ec", f"cd\n{script}"]
        command = ["nsenter", f"--target={pid}", *namespaces, *clean_environment, *as_user]
        return subprocess.Popen(command, start_new_session=True, **options)

    def run(self, script: str, *, user: str = USER, stdin: bytes = b"") -> str:
        """Runs a Bash script, and returns its standard output.

        Raises:
            HostError: The script failed or did not end within `TIMEOUT_S`.
        """
        # A pipe would stay open for as long as any daemon that the script has started.
        with tempfile.TemporaryFile("w+") as stdout, tempfile.TemporaryFile("w+") as stderr:
            process = self.spawn(script, user, stdin=subprocess.PIPE, stdout=stdout, stderr=stderr)
            try:
                process.communicate(stdin, TIMEOUT_S)
                outcome = f"exited with status {process.returncode}"
            except subprocess.TimeoutExpired:
                outcome = f"did not end within {TIMEOUT_S:g} s"
            stdout.seek(0)
            stderr.seek(0)
            if process.returncode != 0:
                raise HostError(f"{script}\n{outcome} on {self.name}:\n{stdout.read()}{stderr.read()}")
            return stdout.read()

    def write(self, path: str, content: str | bytes, *, user: str = USER) -> None:
        """Writes a file and creates its directories. A relative path starts at the user's home directory."""
        data = content.encode() if isinstance(content, str) else content
        self.run(f"mkdir -p {Path(path).parent}; cat > {path}", user=user, stdin=data)


def _links(namespaces: Namespaces) -> set[str]:
    """Returns the names of the network interfaces that are up."""
    command = ["nsenter", f"--target={namespaces.pid}", "--net", "ip", "-json", "link", "show"]
    links = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    return {link["ifname"] for link in links if "UP" in link["flags"]}
