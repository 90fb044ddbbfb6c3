"""constraints.txt agrees with pyproject.toml and with the deployment files. `make lock` updates it."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
CONSTRAINTS = (ROOT / "constraints.txt").read_text()
PYTHONS = re.findall(r"Python :: (3\.\d+)", " ".join(PYPROJECT["project"]["classifiers"]))


def lines_without_comments(text: str) -> list[str]:
    return re.findall(r"^[^#\s].*", text, re.M)


def declared_requirements() -> list[Requirement]:
    """Returns the requirements of the package, its build, its extras, its tools and the light client."""
    lines = lines_without_comments((ROOT / "requirements-client.txt").read_text())
    lines += PYPROJECT["build-system"]["requires"]
    lines += PYPROJECT["project"]["dependencies"]
    lines += PYPROJECT["dependency-groups"]["tools"]
    for extra in PYPROJECT["project"]["optional-dependencies"].values():
        lines += extra
    return [Requirement(line) for line in lines if not line.startswith("rayqueue[")]


def applies(requirement: Requirement, environment: dict[str, str]) -> bool:
    return requirement.marker is None or requirement.marker.evaluate(environment)


def locked_versions(environment: dict[str, str]) -> dict[str, str]:
    """Returns the version of each package for these values of the environment markers."""
    versions = {}
    for pin in map(Requirement, lines_without_comments(CONSTRAINTS)):
        if applies(pin, environment):
            assert pin.name not in versions
            versions[pin.name] = str(pin.specifier).removeprefix("==")
    return versions


@pytest.mark.parametrize("platform", ["linux", "darwin"])
@pytest.mark.parametrize("python", PYTHONS)
def test_every_requirement_is_locked_within_its_bounds(python: str, platform: str) -> None:
    environment = {"python_version": python, "python_full_version": f"{python}.0", "sys_platform": platform}
    versions = locked_versions(environment)
    for requirement in declared_requirements():
        if applies(requirement, environment):
            version = versions.get(canonicalize_name(requirement.name))
            assert version and version in requirement.specifier, f"{requirement} is not locked. Run `make lock`."


def test_removed_requirement_is_not_locked() -> None:
    direct = set()
    for name, required_by in re.findall(r"^([\w-]+)==.*\n((?: +#.*\n)+)", CONSTRAINTS, re.M):
        if "pyproject.toml" in required_by or "requirements-client.txt" in required_by:
            direct.add(name)
    assert direct == {canonicalize_name(one.name) for one in declared_requirements()}, "Run `make lock`."


def test_constraints_are_exact_versions_without_addresses_or_paths() -> None:
    assert "/" not in CONSTRAINTS
    for line in lines_without_comments(CONSTRAINTS):
        assert re.fullmatch(r"[\w-]+==[\w.]+( ; .+)?", line)


def test_kuberay_examples_have_the_locked_version_of_ray() -> None:
    for name in ("Dockerfile", "kuberay.yaml", "rayjob.yaml", "rayjob-bucket.yaml", "rayservice.yaml"):
        text = (ROOT / "deploy" / name).read_text()
        assert re.findall(r"(?:rayproject/ray:|rayVersion: )([\d.]+)", text) == [locked_versions({})["ray"]]


def test_cluster_yaml_installs_only_locked_versions() -> None:
    config = yaml.safe_load((ROOT / "cluster.yaml").read_text())
    (path,) = (remote for remote, local in config["file_mounts"].items() if local == "constraints.txt")
    for command in config["setup_commands"] + config["head_setup_commands"]:
        if "pip install" in command:
            assert command.startswith(f"PIP_CONSTRAINT={path} PIP_BUILD_CONSTRAINT={path} ")
