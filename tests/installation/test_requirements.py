"""The requirements in the code and in requirements-client.txt agree with pyproject.toml."""

from __future__ import annotations

import runpy
import sys
import types
from pathlib import Path

import pytest

from rayqueue import errors
from rayqueue.common.util import dependencies
from rayqueue.common.util.dependencies import Dependency, Package

ROOT = Path(__file__).parents[2]
SCRIPT = runpy.run_path(str(ROOT / ".ci/requirements.py"))
BASE, requirements_of = set(SCRIPT["PROJECT"]["dependencies"]), SCRIPT["requirements_of"]


def test_features_name_the_requirements_of_their_extras() -> None:
    by_extra: dict[str, set[str]] = {}
    for dependency in vars(dependencies).values():
        if isinstance(dependency, Dependency):
            by_extra.setdefault(dependency.extra, set()).update(package.requirement for package in dependency.packages)
    assert by_extra.pop("") <= BASE
    assert by_extra == {extra: set(requirements_of(extra)) for extra in by_extra}
    assert set(requirements_of("all")) == set().union(*by_extra.values())


def test_light_client_has_the_bounds_of_the_base_package() -> None:
    lines = (ROOT / "requirements-client.txt").read_text().splitlines()
    assert {line for line in lines if not line.startswith("#")} - BASE == {"cloudpickle>=3.1"}


@pytest.mark.parametrize(
    ("version", "is_older"), [("6.32", False), ("6.32.0rc1", False), ("10.1", False), ("6.4.9", True), ("3", True)]
)
def test_versions_are_compared_as_numbers(version: str, is_older: bool) -> None:
    assert Package("protobuf>=6.32.0,<20", "google.protobuf").is_older(version) == is_older


def test_pinned_version_is_the_lower_bound() -> None:
    package = Package("ptars==0.0.25", "ptars")
    assert package.name == "ptars"
    assert package.is_older("0.0.24")
    assert not package.is_older("0.0.25")
    assert not package.is_older("0.0.26")


def test_directory_with_the_name_of_a_package_is_not_that_package(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "absent_package").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    assert not Package("absent-package>=1", "absent_package").can_be_found()


def test_failed_import_is_a_missing_dependency() -> None:
    with pytest.raises(errors.MissingDependency, match=r"\[registry\]"), dependencies.AVRO_DECODER.importing():
        raise ValueError("A library was built for another version.")


def test_old_version_that_the_process_has_loaded_needs_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "google.protobuf", types.SimpleNamespace(__version__="4.25.0"))
    assert not dependencies.PROTOBUF_PARSER.problem()
    with pytest.raises(errors.MissingDependency, match="Restart"), dependencies.PROTOBUF_PARSER.importing():
        pass
