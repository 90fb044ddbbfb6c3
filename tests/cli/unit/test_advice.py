"""The commands that the command line prints as a way out."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from rayqueue.cli.main import cli
from tests.support.env import Env, unique_name
from tests.support.stored_stage import StoredStage


@pytest.mark.parametrize("command", ["status", "stage"])
def test_advice_addresses_the_cluster_that_was_asked(env: Env, command: str) -> None:
    stage = StoredStage({"bootstrap_servers": env.servers}, unique_name("my stage"), env.topic(), "", "", env.topic())
    stage.give_up(1)
    arguments = ["status"] if command == "status" else ["stage", "describe", stage.group_id]
    printed = " ".join(CliRunner().invoke(cli, [*arguments, "-b", env.servers]).stdout.split())
    assert f"'rayqueue stage dead-letters '{stage.group_id}' -b {env.servers}'" in printed
