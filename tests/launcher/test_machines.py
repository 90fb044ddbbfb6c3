"""Follows "Deploy on your own machines" in docs/deployment.md with deploy/machines.yaml."""

from __future__ import annotations

import pytest

from rayqueue.testing import wait_until
from tests.launcher.machines import TIMEOUT_S, Machine, Network
from tests.launcher.operations import Operator, Rows, report
from tests.support.manifests import MACHINES_YAML

pytestmark = pytest.mark.launcher


def test_machines_yaml_keeps_every_row(network: Network) -> None:
    operator = Operator(network, MACHINES_YAML, {})
    provider, key_file = operator.config["provider"], operator.config["auth"]["ssh_private_key"]
    key = operator.run(f"ssh-keygen -q -t ed25519 -N '' -f {key_file} && cat {key_file}.pub")
    head = network.add_machine("head", provider["head_ip"], authorized_key=key)
    brokers = [
        network.add_machine(f"broker{number}", address, authorized_key=key)
        for number, address in enumerate(provider["worker_ips"])
    ]
    rows = Rows(head)

    operator.up()
    operator.wait_for_boot()
    rows.check_and_write(brokers)

    operator.down()
    operator.up()
    operator.wait_for_boot()
    rows.check_and_write(brokers)

    report("A broker's machine reboots.")
    brokers[1].power_off()
    rows.check_and_write()
    brokers[1].boot()
    rows.check_and_write(brokers)

    report("A broker's machine fails, and returns with an empty disk.")
    operator.run_on_head("rayqueue config set broker.replacement.timeout.ms=20000")
    brokers[0].power_off(keep_disk=False)
    rows.check_and_write()
    brokers[0].boot()
    wait_until(lambda: "uninitialized" in operator.run_on_head("ray status"), TIMEOUT_S, "the autoscaler to give up")
    operator.up()
    operator.wait_for_boot()
    rows.check_and_write(brokers)

    operator.down()  # It stops only the head.
    wait_until(lambda: not any(map(runs_ray, [head, *brokers])), TIMEOUT_S, "Ray to end on all machines")


def runs_ray(machine: Machine) -> bool:
    return "raylet" in machine.run("ps -e -o comm=").split()
