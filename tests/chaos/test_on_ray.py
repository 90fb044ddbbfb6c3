"""Short chaos runs with fixed seeds, and runs with a planted bug that the checker must find."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.chaos.history import FINAL_READER_PREFIX, load_directory
from tests.chaos.launch import EXIT_TIMEOUT_S, chaos_process
from tests.server.tiering.chaos.tiering_workload import STORE_COPIES
from tests.server.transactions.chaos.transaction_checker import COMPACTED_TOPIC, EXPIRING_TOPIC

RUN_TIMEOUT_S = 360

pytestmark = [
    pytest.mark.soak,
    pytest.mark.timeout(RUN_TIMEOUT_S + 2 * EXIT_TIMEOUT_S),
    pytest.mark.skipif(sys.platform != "linux", reason="The chaos suite requires /proc."),
]

# A few faults of each kind. `make chaos` also injects the slow ones, such as a lost node or a rolling restart.
FAULTS = (
    "kill-leader",
    "kill-broker",
    "kill-coordinator",
    "kill-everything",
    "kill-client",
    "stop-leader",
    "stop-coordinator",
    "cut-and-kill-leader",
)
QUEUE_FAULTS = (
    "kill-member",
    "kill-leader",
    "kill-group-coordinator",
    "kill-coordinator",
    "kill-leader-of-stopped-group-coordinators",
    "stop-member",
    "stop-leader",
    "cut-clients-from-leader",
)
TRANSACTION_FAULTS = (
    "kill-member",
    "kill-leader",
    "kill-broker",
    "kill-group-coordinator",
    "stop-member",
    "stop-group-coordinator",
    "cut-clients-from-leader",
    "cut-node-off",
)
STAGE_FAULTS = (
    "kill-stage-worker",
    "kill-stage-supervisor",
    "stop-stage-worker",
    "kill-client",
    "kill-leader",
    "kill-broker",
    "kill-coordinator",
    "kill-group-coordinator",
)
FILES_FAULTS = (
    "kill-worker-in-file",
    "kill-leader-in-file",
    "kill-stage-supervisor",
    "stop-stage-worker",
    "kill-client",
    "kill-broker",
    "kill-group-coordinator",
)
TIERING_FAULTS = ("fail-store", "disconnect-store", "stall-store", "kill-uploaders", "kill-leader", "kill-broker")
SEED = 2
ROUNDS = 10


def run_chaos(out: Path, *arguments: str) -> tuple[subprocess.CompletedProcess[str], dict[str, Any]]:
    """Runs the suite, and returns the process and its report."""
    with chaos_process(*arguments, f"--out={out}") as process:
        output, _ = process.communicate(timeout=RUN_TIMEOUT_S)
    result = subprocess.CompletedProcess(process.args, process.returncode, output)
    assert (out / "report.json").exists(), result.stdout
    return result, json.loads((out / "report.json").read_text())


@pytest.mark.parametrize("clients", ["native", "kafka"])
def test_faults_on_a_real_cluster_cause_no_anomaly(clients: str, tmp_path: Path) -> None:
    options = [f"--clients={clients}", f"--rounds={ROUNDS}", f"--faults={','.join(FAULTS)}"]
    result, report = run_chaos(tmp_path / "run", str(SEED), *options)
    assert result.returncode == 0, result.stdout
    assert set(report["anomalies"].values()) == {0} and report["problems"] == []
    assert {fault["fault"] for fault in report["faults"]} == set(FAULTS)
    assert [fault for fault in report["faults"] if not fault["evidence"]] == [], result.stdout
    assert report["operations"]["ack"] > 1000
    assert report["operations"]["committed"] and report["operations"]["processed"] and report["compactions"]
    assert report["operations"]["records read"] > 3 * report["operations"]["ack"]


@pytest.mark.parametrize("clients", ["native", "kafka"])
def test_checker_finds_writes_lost_with_acks_1(clients: str, tmp_path: Path) -> None:
    """The planted bug treats acks=1 like acks=all while leaders are killed."""
    options = [f"--clients={clients}", "--rounds=3", "--faults=cut-and-kill-leader", "--planted=acks-1"]
    result, report = run_chaos(tmp_path / "run", "5", *options)
    assert result.returncode == 0, result.stdout
    assert report["anomalies"]["lost-write"] and report["anomalies"]["inconsistent-offsets"]
    assert not report["valid"]


def test_faults_cause_no_anomaly_in_work_queues(tmp_path: Path) -> None:
    options = ["--workload=queue", f"--rounds={ROUNDS}", f"--faults={','.join(QUEUE_FAULTS)}"]
    result, report = run_chaos(tmp_path / "run", str(SEED), *options)
    assert result.returncode == 0, result.stdout
    assert set(report["anomalies"].values()) == {0} and report["problems"] == []
    assert {fault["fault"] for fault in report["faults"] if fault["evidence"]} == set(QUEUE_FAULTS), result.stdout
    assert report["operations"]["ack"] > 1000 and report["compactions"]
    assert report["operations"].keys() >= {"removed", "accept", "release", "reject", "renew", "refused", "dead-letter"}


@pytest.mark.parametrize(
    ("bug", "anomaly", "options"),
    [
        ("locks-stored-as-finished", "lost-task", ["--rounds=3", "--faults=kill-leader"]),
        ("early-dead-letter", "premature-dead-letter", ["--rounds=2", "--faults=kill-member"]),
        ("early-lock-expiry", "double-lock", ["--seconds=45", "--faults=kill-member"]),
        (
            "confirmation-before-write",
            "repeat-after-ack",
            ["--rounds=3", "--faults=kill-leader-of-stopped-group-coordinators"],
        ),
    ],
)
def test_checker_finds_bug_in_share_partitions(bug: str, anomaly: str, options: list[str], tmp_path: Path) -> None:
    result, report = run_chaos(tmp_path / "run", "5", "--workload=queue", f"--planted={bug}", *options)
    assert result.returncode == 0, result.stdout
    assert report["anomalies"][anomaly] and not report["valid"]
    assert report["problems"] == []  # A server that crashes would cause anomalies for another reason.


@pytest.mark.parametrize("clients", ["native", "kafka"])
def test_faults_cause_no_anomaly_in_transactions(clients: str, tmp_path: Path) -> None:
    options = [f"--clients={clients}", f"--rounds={ROUNDS}", f"--faults={','.join(TRANSACTION_FAULTS)}"]
    result, report = run_chaos(tmp_path / "run", str(SEED), "--workload=transaction", *options)
    assert result.returncode == 0, result.stdout
    assert set(report["anomalies"].values()) == {0} and report["problems"] == []
    assert {fault["fault"] for fault in report["faults"] if fault["evidence"]} == set(TRANSACTION_FAULTS), result.stdout
    assert report["operations"].keys() >= {"committed", "aborted", "fenced", "done"}
    assert topics_with_removed_records(tmp_path / "run") == {COMPACTED_TOPIC, EXPIRING_TOPIC}


def topics_with_removed_records(out: Path) -> set[str | None]:
    """Returns the topics in which the final readers did not find all records that the other readers had received."""
    topics: dict[str | None, str | None] = {}
    read_earlier: set[str] = set()
    read_finally: set[str] = set()
    for event in load_directory(out / "histories"):
        if event.event == "send":
            topics[event.value] = event.topic
        values = read_finally if event.process.startswith(FINAL_READER_PREFIX) else read_earlier
        values.update(value for _, _, value in event.records or ())
    return {topics[value] for value in read_earlier - read_finally}


@pytest.mark.parametrize(
    ("bug", "anomaly", "clients"),
    [
        ("open-transactions-readable", "dirty-read", "native"),
        ("aborted-offsets-committed", "torn-transaction", "native"),
        # A native zombie waits for the markers. Its repeated request then fails, although the first one took effect.
        ("commit-with-old-epoch", "zombie-write", "kafka"),
    ],
)
def test_checker_finds_bug_in_transactions(bug: str, anomaly: str, clients: str, tmp_path: Path) -> None:
    options = [f"--planted={bug}", f"--clients={clients}", "--seconds=30", "--faults=stop-leader-briefly"]
    result, report = run_chaos(tmp_path / "run", "5", "--workload=transaction", *options)
    assert result.returncode == 0, result.stdout
    assert report["anomalies"][anomaly] and not report["valid"]
    assert report["problems"] == []  # A server that crashes would cause anomalies for another reason.


def test_faults_cause_no_anomaly_in_a_stage_that_is_replaced_and_scaled(tmp_path: Path) -> None:
    options = ["--workload=stage", "--partitions=32", f"--rounds={ROUNDS}", f"--faults={','.join(STAGE_FAULTS)}"]
    result, report = run_chaos(tmp_path / "run", str(SEED), *options)
    assert result.returncode == 0, result.stdout
    assert set(report["anomalies"].values()) == {0} and report["problems"] == []
    assert {fault["fault"] for fault in report["faults"] if fault["evidence"]} == set(STAGE_FAULTS), result.stdout
    assert report["operations"].keys() >= {"deployed", "scaled", "resent", "dead-letter", "counted"}


@pytest.mark.parametrize(
    ("bug", "anomaly"), [("letters-resent-again", "repeated-result"), ("results-in-reverse", "reordered-result")]
)
def test_checker_finds_bug_in_a_stage(bug: str, anomaly: str, tmp_path: Path) -> None:
    options = [f"--planted={bug}", "--seconds=45", "--faults=stop-leader-briefly"]
    result, report = run_chaos(tmp_path / "run", "5", "--workload=stage", *options)
    assert result.returncode == 0, result.stdout
    assert report["anomalies"][anomaly] and not report["valid"]
    assert report["problems"] == []


def test_faults_cause_no_anomaly_in_a_source_of_files(tmp_path: Path) -> None:
    options = ["--workload=files", f"--rounds={ROUNDS}", f"--faults={','.join(FILES_FAULTS)}"]
    result, report = run_chaos(tmp_path / "run", str(SEED), *options)
    assert result.returncode == 0, result.stdout
    assert set(report["anomalies"].values()) == {0} and report["problems"] == []
    assert {fault["fault"] for fault in report["faults"] if fault["evidence"]} == set(FILES_FAULTS), result.stdout
    assert report["operations"]["interrupted"] >= 2
    assert report["operations"].keys() >= {"deployed", "dead-letter", "counted"}


def test_checker_finds_rows_that_a_new_owner_repeats(tmp_path: Path) -> None:
    options = ["--planted=forgotten-position", "--rounds=2", "--faults=kill-worker-in-file"]
    result, report = run_chaos(tmp_path / "run", "5", "--workload=files", *options)
    assert result.returncode == 0, result.stdout
    assert report["anomalies"]["repeated-row"] and not report["valid"]
    assert report["problems"] == []


def test_faults_cause_no_anomaly_in_tiered_storage(tmp_path: Path) -> None:
    result, report = run_chaos(
        tmp_path / "run", "1", "--workload=tiering", "--rounds=8", f"--faults={','.join(TIERING_FAULTS)}"
    )
    assert result.returncode == 0, result.stdout
    assert set(report["anomalies"].values()) == {0} and report["problems"] == []
    assert report["operations"]["ack"] > 1000 and report["operations"]["local-start"]
    assert report["operations"]["restored"] == STORE_COPIES


def test_checker_finds_files_that_are_never_deleted(tmp_path: Path) -> None:
    options = ["--planted=no-garbage-collection", "--rounds=2", "--faults=kill-uploaders"]
    result, report = run_chaos(tmp_path / "run", "5", "--workload=tiering", *options)
    assert result.returncode == 0, result.stdout
    assert report["anomalies"]["orphan"] and not report["valid"]
