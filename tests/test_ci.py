"""The parts of .ci/run add up to a full run, and the GitHub workflow runs all of them."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.shards import parse_shard

ROOT = Path(__file__).parents[1]
FAKE_MAKE = """#!/bin/sh
echo "$* RAYQUEUE_CODEC=$RAYQUEUE_CODEC" >> calls
[ "$1" != "$FAILING_TARGET" ]
"""


class Script:
    """A copy of .ci/run whose `make` only records its arguments."""

    def __init__(self, root: Path) -> None:
        self.root = root
        (root / ".ci").mkdir()
        shutil.copy(ROOT / ".ci/run", root / ".ci")
        for name, text in (("make", FAKE_MAKE), (".ci/install-programs", "#!/bin/sh\n")):
            (root / name).write_text(text)
            (root / name).chmod(0o755)

    def run(self, *arguments: str, failing_target: str = "") -> subprocess.CompletedProcess[str]:
        (self.root / "calls").write_text("")
        variables = {"PATH": f"{self.root}{os.pathsep}{os.environ['PATH']}", "FAILING_TARGET": failing_target}
        command = ["bash", self.root / ".ci/run", *arguments]
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)

    def parts(self) -> list[str]:
        return [line.split()[0] for line in self.run("--list").stdout.splitlines()]

    def checks_of(self, *arguments: str) -> list[str]:
        """Runs the script, and returns its calls of make without those that only prepare the checks."""
        self.run(*arguments).check_returncode()
        calls = (self.root / "calls").read_text().splitlines()
        return [call for call in calls if call.split()[0] not in ("install", "compile-tests")]


@pytest.fixture
def script(tmp_path: Path) -> Script:
    return Script(tmp_path)


def test_workflow_has_a_job_for_each_part(script: Script) -> None:
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    assert workflow["jobs"]["parts"]["strategy"]["matrix"]["part"] == script.parts()


def test_parts_run_the_checks_of_a_full_run(script: Script) -> None:
    parts = script.parts()
    checks = script.checks_of(*parts)
    assert len(checks) == len(parts)
    undivided = {re.sub(r" REPORT=test-slow-\d+| -p tests.shards --shard=\S+", "", check) for check in checks}
    assert sorted(undivided) == sorted(script.checks_of())


def test_every_test_file_is_in_exactly_one_shard(script: Script) -> None:
    checks = " ".join(script.checks_of(*script.parts()))
    shards = [parse_shard(text) for text in re.findall(r"--shard=(\S+)", checks)]
    for path in ROOT.glob("tests/**/test_*.py"):
        node_id = f"{path.relative_to(ROOT)}::test_example"
        assert sum(shard.contains(node_id) for shard in shards) == 1


def test_no_part_overwrites_the_junit_file_of_another(script: Script) -> None:
    reports = []
    for check in script.checks_of(*script.parts()):
        report = re.search(r"REPORT=(\S+)", check)
        reports.append(report[1] if report else check.split()[0])
    assert len(set(reports)) == len(reports)


def test_unknown_part_is_rejected_before_anything_runs(script: Script) -> None:
    result = script.run("lint", "slow-99")
    assert result.returncode == 2
    assert "slow-99" in result.stderr
    assert (script.root / "calls").read_text() == ""


@pytest.mark.parametrize("target", ["types", "test", "test-slow", "test-multihost"])
def test_failed_check_fails_the_run(script: Script, target: str) -> None:
    assert script.run(failing_target=target).returncode == 1
    assert script.run(*script.parts(), failing_target=target).returncode == 1


def test_no_file_imports_from_a_test_module() -> None:
    statement = re.compile(r"^\s*(from|import) tests[\w.]*\.test_\w+", re.MULTILINE)
    assert [path.name for path in (ROOT / "tests").rglob("*.py") if statement.search(path.read_text())] == []
