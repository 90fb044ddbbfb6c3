"""The free disk space in `rayqueue broker list` and `rayqueue status`."""

from __future__ import annotations

import json
import re

import pytest
from click.testing import CliRunner

from rayqueue.cli.main import cli
from rayqueue.cli.options import ConnectionOptions
from rayqueue.errors import ClusterAuthorizationFailed
from rayqueue.testing import wait_until
from tests.support.env import Env

pytestmark = pytest.mark.slow

SIZE = r"[\d.]+ [KMGT]iB"


def run(env: Env, *arguments: str) -> str:
    return CliRunner().invoke(cli, [*arguments, "-b", env.servers], catch_exceptions=False).stdout


def test_each_broker_shows_its_free_disk_space(env: Env) -> None:
    wait_until(lambda: all(env.admin.describe_health().disk_free_bytes.values()))
    brokers = json.loads(run(env, "broker", "list", "--json"))
    assert brokers and all(broker["disk_free_bytes"] > 0 for broker in brokers)
    assert len(re.findall(f"{SIZE}$", run(env, "broker", "list"), re.MULTILINE)) == len(brokers)
    assert re.findall(rf"{SIZE} on broker (\d+)", run(env, "status")) == [str(one["broker_id"]) for one in brokers]


def test_brokers_are_listed_for_a_user_who_may_not_see_their_disks(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    def deny(connection: ConnectionOptions, timeout_s: float) -> None:
        raise ClusterAuthorizationFailed("The user may not describe the cluster.")

    monkeypatch.setattr(ConnectionOptions, "describe_servers", deny)
    assert {broker["disk_free_bytes"] for broker in json.loads(run(env, "broker", "list", "--json"))} == {None}
