"""Tests that the wheel and the sdist are complete, and that they work outside the checkout."""

from __future__ import annotations

import subprocess
import sys
import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())

# A new user's first imports. They must load the installed files and not those in the checkout.
SMOKE_TEST = """
import pathlib, sys
import rayqueue, rayqueue.actors, rayqueue.cli.main
import rayqueue.actors.broker, rayqueue.actors.partition_replica, rayqueue.actors.coordinator
from rayqueue import AdminClient, Consumer, Producer, TopicPartition, connect, shutdown, start, status
for module in (rayqueue, rayqueue.actors):
    assert pathlib.Path(module.__file__).is_relative_to(sys.prefix), module.__file__
assert (pathlib.Path(rayqueue.__file__).parent / "py.typed").exists()
print(rayqueue.__version__)
"""


def package_directories() -> set[str]:
    """Returns the package name of every directory under rayqueue/ and actors/ that has Python files."""
    found = set()
    for top, name in ((ROOT / "rayqueue", "rayqueue"), (ROOT / "actors", "rayqueue.actors")):
        for path in top.rglob("*.py"):
            found.add(".".join((name, *path.parent.relative_to(top).parts)))
    return found


def run(*command: str | Path, cwd: Path, timeout_s: float = 600) -> str:
    result = subprocess.run(
        [str(part) for part in command], cwd=cwd, timeout=timeout_s, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, f"{command} failed\n{result.stdout}\n{result.stderr}"
    return result.stdout


def create_environment(directory: Path) -> Path:
    """Creates a virtual environment that reuses the dependencies of this one. Returns its interpreter."""
    # An old pip would bring an old setuptools, which would take precedence over the one in this environment.
    run(sys.executable, "-m", "venv", "--without-pip", directory, cwd=directory.parent)
    (site,) = directory.glob("lib/python*/site-packages")
    site_packages = [path for path in sys.path if path.endswith("site-packages")]
    (site / "dependencies.pth").write_text("\n".join(site_packages) + "\n")
    return directory / "bin" / "python"


def install(python: Path, distribution: Path) -> None:
    """Installs a distribution offline. pip must ignore the rayqueue that it finds among the reused dependencies."""
    options = ("--quiet", "--no-deps", "--no-index", "--no-build-isolation", "--ignore-installed", "--no-cache-dir")
    pip = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--python", python)
    run(*pip, "install", *options, distribution, cwd=python.parent)


def test_every_package_directory_is_listed() -> None:
    assert set(PROJECT["tool"]["setuptools"]["packages"]) == package_directories()


def test_package_metadata_and_changelog_have_the_same_version() -> None:
    import rayqueue

    assert PROJECT["project"]["version"] == rayqueue.__version__
    assert f"## {rayqueue.__version__}" in (ROOT / "CHANGELOG.md").read_text()


@pytest.fixture(scope="module")
def distributions(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """Builds the wheel and the sdist like `make wheel`, but with the installed setuptools. Returns their paths."""
    out = tmp_path_factory.mktemp("dist")
    run(sys.executable, "-m", "build", "--no-isolation", "--outdir", out, ROOT, cwd=out)
    (wheel,), (sdist,) = out.glob("*.whl"), out.glob("*.tar.gz")
    return wheel, sdist


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_wheel_contains_every_module_and_nothing_else(distributions: tuple[Path, Path]) -> None:
    names = {name for name in zipfile.ZipFile(distributions[0]).namelist() if ".dist-info/" not in name}
    expected = {"rayqueue/py.typed"}
    expected |= {str(path.relative_to(ROOT)) for path in (ROOT / "rayqueue").rglob("*.py")}
    expected |= {"rayqueue/" + str(path.relative_to(ROOT)) for path in (ROOT / "actors").rglob("*.py")}
    expected |= {str(path.relative_to(ROOT)) for path in (ROOT / "rayqueue/console/static").rglob("*.*")}
    assert names == expected


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_sdist_contains_tests_and_documentation(distributions: tuple[Path, Path]) -> None:
    with tarfile.open(distributions[1]) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    for name in ("Makefile", "README.md", "LICENSE", "cluster.yaml", "tests/test_wheel.py"):
        assert name in names


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", [0, pytest.param(1, marks=pytest.mark.soak)], ids=["wheel", "sdist"])
def test_installed_package_works_outside_the_checkout(
    distributions: tuple[Path, Path], kind: int, tmp_path: Path
) -> None:
    python = create_environment(tmp_path / "venv")
    install(python, distributions[kind])
    version = run(python, "-c", SMOKE_TEST, cwd=tmp_path).strip()
    assert version == PROJECT["project"]["version"]
    script = python.parent / "rayqueue"
    assert "topic" in run(script, "--help", cwd=tmp_path)
    assert "produce" in run(python, "-m", "rayqueue", "topic", "--help", cwd=tmp_path)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_plain_checkout_works_as_the_working_directory(tmp_path: Path) -> None:
    """`python script.py` and Ray's workers put the checkout itself on sys.path, without rayqueue/actors in it."""
    python = create_environment(tmp_path / "venv")
    code = "import rayqueue.actors.actor, sys; print(rayqueue.actors.__file__)"
    assert run(python, "-c", code, cwd=ROOT).strip() == str(ROOT / "actors" / "__init__.py")
