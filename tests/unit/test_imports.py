"""Importing rayqueue loads only what is needed. The layer rules are import-linter contracts in pyproject.toml."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]


def run_python(code: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", code], cwd=ROOT, timeout=60, capture_output=True, text=True)


def test_importing_the_package_loads_no_large_library():
    result = run_python("import sys, rayqueue; print({'ray', 'pyarrow', 'pandas', 'numpy'} & set(sys.modules))")
    assert result.stdout == "set()\n", result.stderr


def test_clients_and_the_in_process_cluster_do_not_import_ray():
    result = run_python(
        "import sys; from rayqueue import AdminClient, Consumer, Producer, testing; print('ray' in sys.modules)"
    )
    assert result.stdout == "False\n", result.stderr


def test_actors_cannot_be_imported_as_a_top_level_package():
    """Two names for one module would break pickling."""
    result = run_python("import actors")
    assert result.returncode != 0
    assert "rayqueue.actors" in result.stderr
