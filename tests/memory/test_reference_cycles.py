"""Runs the tests in `paths.py` in a new process, because the threads of earlier tests also leave garbage."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_no_path_of_records_queues_or_transactions_leaves_a_reference_cycle(pytestconfig):
    command = [sys.executable, "-m", "pytest", "--quiet", Path(__file__).with_name("paths.py")]
    result = subprocess.run(command, cwd=pytestconfig.rootpath, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
