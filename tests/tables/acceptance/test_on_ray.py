"""A view as an argument of a stage on Ray. The workers connect to a cluster in this process."""

from __future__ import annotations

import os
from typing import Any

import pyarrow as pa
import pytest

import rayqueue
from rayqueue.testing import wait_until
from tests.pipelines.stages.acceptance.support import TIMEOUT, start
from tests.support.env import Env, unique_name
from tests.tables.support import accounts_topic, write_balances

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240), pytest.mark.usefixtures("ray_connection")]

USERS = [f"user-{number}" for number in range(20)]


@pytest.mark.parametrize("argument", ["fn_args", "fn_constructor_args"])
def test_two_workers_follow_a_view_through_a_redeployment(env: Env, read, open_view, argument: str):
    # Ray pickles local definitions by value.
    def enrich(batch: pa.Table, accounts: rayqueue.TableView) -> pa.Table:
        accounts.refresh()
        balances = accounts.take(batch["user"])["balance"]
        return batch.append_column("balance", balances).append_column("pid", [[os.getpid()] * len(batch)])

    class Enrich:
        def __init__(self, accounts: rayqueue.TableView) -> None:
            self.accounts = accounts

        def __call__(self, batch: pa.Table) -> pa.Table:
            return enrich(batch, self.accounts)

    accounts = accounts_topic(env)
    source = env.topic(2, schema={"user": str, "round": int}, key_column="user")
    target = env.topic(schema={"user": str, "round": int, "balance": int, "pid": int})
    function: Any = enrich if argument == "fn_args" else Enrich
    name = unique_name("enrich")
    options = {argument: [open_view(accounts)], "name": name, "group_id": name, "concurrency": 2}
    rounds = 0

    def run_round(stage: rayqueue.Stage) -> set[int]:
        """Changes all balances and deletes one, checks a result for each user, and returns the workers' ids."""
        nonlocal rounds
        rounds += 1
        balances = dict.fromkeys(USERS, rounds) | {USERS[rounds % len(USERS)]: None}
        write_balances(env, accounts, balances)
        env.write_table(source, pa.table({"user": USERS, "round": [rounds] * len(USERS)}))
        stage.wait(until_caught_up=True, timeout=TIMEOUT)
        rows = [row for row in read(target).to_pylist() if row["round"] == rounds]
        assert len(rows) == len(USERS)
        assert {row["user"]: row["balance"] for row in rows} == balances
        return {row["pid"] for row in rows}

    with start(env, function, source, target, **options) as first:
        wait_until(lambda: len(run_round(first)) == 2, TIMEOUT, "results of both workers")
        old_workers = run_round(first)
        with start(env, function, source, target, **options) as second:
            wait_until(lambda: len(run_round(second) - old_workers) == 2, TIMEOUT, "results of both new workers")
