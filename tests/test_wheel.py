"""Tests that the wheel and the sdist are complete, and that they work outside the checkout."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
CODEC = "rayqueue/common/format/codec"
EXTENSION = f"{CODEC}/_compiled{sysconfig.get_config_var('EXT_SUFFIX')}"
HAS_EXTENSION = (ROOT / EXTENSION).exists()  # This shows that the machine has a working compiler.
MISSING_COMPILER = {"CC": "/nonexistent", "CXX": "/nonexistent"}
FAILING_COMPILER = {"CC": "false", "CXX": "false"}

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
PRINT_CODEC = "from rayqueue.common.format import codec; print(codec.NAME)"


def package_directories() -> set[str]:
    """Returns the package name of every directory under rayqueue/ and actors/ that has Python files."""
    found = set()
    for top, name in ((ROOT / "rayqueue", "rayqueue"), (ROOT / "actors", "rayqueue.actors")):
        for path in top.rglob("*.py"):
            found.add(".".join((name, *path.parent.relative_to(top).parts)))
    return found


def run(*command: str | Path, cwd: Path, status: int = 0, **variables: str) -> str:
    """Runs a command with additional environment variables. RAYQUEUE_CODEC is not inherited."""
    environment = {**os.environ, "RAYQUEUE_CODEC": "", **variables}
    result = subprocess.run(command, cwd=cwd, env=environment, timeout=600, capture_output=True, text=True, check=False)
    assert result.returncode == status, f"{command} failed\n{result.stdout}\n{result.stderr}"
    return result.stdout


def create_environment(directory: Path) -> Path:
    """Creates a virtual environment that reuses the dependencies of this one. Returns its interpreter."""
    # An old pip would bring an old setuptools, which would take precedence over the one in this environment.
    run(sys.executable, "-m", "venv", "--without-pip", directory, cwd=directory.parent)
    (site,) = directory.glob("lib/python*/site-packages")
    site_packages = [path for path in sys.path if path.endswith("site-packages")]
    (site / "dependencies.pth").write_text("\n".join(site_packages) + "\n")
    return directory / "bin" / "python"


def install(python: Path, *arguments: str | Path, **variables: str) -> None:
    """Installs a distribution offline. pip must ignore the rayqueue that it finds among the reused dependencies."""
    options = ("--quiet", "--no-deps", "--no-index", "--no-build-isolation", "--ignore-installed", "--no-cache-dir")
    pip = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--python", python)
    run(*pip, "install", "--no-compile", *options, *arguments, cwd=python.parent, **variables)


def test_every_package_directory_is_listed() -> None:
    assert set(PROJECT["tool"]["setuptools"]["packages"]) == package_directories()


def test_package_metadata_and_changelog_have_the_same_version() -> None:
    import rayqueue

    assert PROJECT["project"]["version"] == rayqueue.__version__
    release, is_in_development, _ = rayqueue.__version__.partition(".dev")
    headings = [line for line in (ROOT / "CHANGELOG.md").read_text().splitlines() if line.startswith("## ")]
    assert headings[0] == (f"## {release} (unreleased)" if is_in_development else f"## {release}")


@pytest.fixture(scope="module")
def distributions(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """Builds the wheel and the sdist like `make wheel`, but with the installed setuptools. Returns their paths.

    The wheel is built from the sdist. This is the only compilation of the extension in `make test-slow`.
    """
    out = tmp_path_factory.mktemp("dist")
    run(sys.executable, "-m", "build", "--no-isolation", "--outdir", out, ROOT, cwd=out)
    (wheel,), (sdist,) = out.glob("*.whl"), out.glob("*.tar.gz")
    return wheel, sdist


@pytest.fixture
def checkout(distributions: tuple[Path, Path], tmp_path: Path) -> Path:
    """A copy of the sources in which earlier builds have left an extension and a module that no longer exists."""
    shutil.unpack_archive(distributions[1], tmp_path / "sources")
    (root,) = (tmp_path / "sources").iterdir()
    for directory in ("build/lib", f"build/lib.{sysconfig.get_platform()}-{sys.implementation.cache_tag}"):
        (root / directory / CODEC).mkdir(parents=True)
        (root / directory / EXTENSION).touch()
        (root / directory / CODEC / "removed.py").touch()
    (root / EXTENSION).touch()
    os.utime(root / EXTENSION, (0, 0))
    return root


def files_of(wheel: Path) -> set[str]:
    with zipfile.ZipFile(wheel) as archive:
        return {name for name in archive.namelist() if ".dist-info/" not in name}


def files_of_pure_wheel() -> set[str]:
    expected = {"rayqueue/py.typed"}
    expected |= {str(path.relative_to(ROOT)) for path in (ROOT / "rayqueue").rglob("*.py")}
    expected |= {"rayqueue/" + str(path.relative_to(ROOT)) for path in (ROOT / "actors").rglob("*.py")}
    expected |= {str(path.relative_to(ROOT)) for path in (ROOT / "rayqueue/console/static").rglob("*.*")}
    return expected


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_wheel_contains_every_module_and_nothing_else(distributions: tuple[Path, Path]) -> None:
    names = files_of(distributions[0])
    assert names - {EXTENSION} == files_of_pure_wheel()
    assert EXTENSION in names or not HAS_EXTENSION


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("variables", [{"RAYQUEUE_CODEC": "plain"}, MISSING_COMPILER], ids=["pure", "no-compiler"])
def test_wheel_without_the_extension_has_no_files_of_earlier_builds(checkout: Path, variables: dict[str, str]) -> None:
    run(sys.executable, "-m", "build", "--no-isolation", "--wheel", cwd=checkout, **variables)
    (wheel,) = checkout.glob("dist/*.whl")
    assert files_of(wheel) == files_of_pure_wheel()
    assert wheel.name.endswith("-py3-none-any.whl") == ("RAYQUEUE_CODEC" in variables)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_failed_compilation_removes_an_outdated_extension(checkout: Path, tmp_path: Path) -> None:
    python = create_environment(tmp_path / "venv")
    install(python, "--editable", checkout, **FAILING_COMPILER)
    assert not (checkout / EXTENSION).exists()
    assert run(python, "-c", PRINT_CODEC, cwd=checkout) == "plain\n"
    build = (sys.executable, "-m", "build", "--no-isolation", "--wheel")
    run(*build, cwd=checkout, status=1, RAYQUEUE_CODEC="compiled", **FAILING_COMPILER)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_extension_that_cannot_be_loaded_is_an_error_only_if_it_is_required(checkout: Path) -> None:
    (checkout / EXTENSION).write_bytes(b"An extension for another platform")
    assert run(sys.executable, "-c", PRINT_CODEC, cwd=checkout) == "plain\n"
    run(sys.executable, "-c", PRINT_CODEC, cwd=checkout, status=1, RAYQUEUE_CODEC="compiled")


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_sdist_contains_tests_and_documentation(distributions: tuple[Path, Path]) -> None:
    with tarfile.open(distributions[1]) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    for name in ("Makefile", "README.md", "LICENSE", "cluster.yaml", "constraints.txt", "tests/test_wheel.py"):
        assert name in names
    assert not [name for name in names if name.endswith((".cpp", ".so"))]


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
    assert run(python, "-c", PRINT_CODEC, cwd=tmp_path) == "compiled\n" or not HAS_EXTENSION
    script = python.parent / "rayqueue"
    assert "topic" in run(script, "--help", cwd=tmp_path)
    assert "produce" in run(python, "-m", "rayqueue", "topic", "--help", cwd=tmp_path)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_plain_checkout_works_as_the_working_directory(tmp_path: Path) -> None:
    """`python script.py` and Ray's workers put the checkout itself on sys.path, without rayqueue/actors in it."""
    python = create_environment(tmp_path / "venv")
    code = "import rayqueue.actors.runtime.actor, sys; print(rayqueue.actors.__file__)"
    assert run(python, "-c", code, cwd=ROOT).strip() == str(ROOT / "actors" / "__init__.py")
