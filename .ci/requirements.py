"""Prints the requirements of rayqueue with the extras that are the arguments, but not rayqueue itself."""

import sys
import tomllib
from pathlib import Path

PROJECT = tomllib.loads((Path(__file__).parent.parent / "pyproject.toml").read_text())["project"]


def requirements_of(extra: str) -> list[str]:
    """Returns the requirements of an extra, including those of the extras that it contains."""
    requirements = []
    for requirement in PROJECT["optional-dependencies"][extra]:
        if requirement.startswith("rayqueue["):
            for contained in requirement.removeprefix("rayqueue[").removesuffix("]").split(","):
                requirements += requirements_of(contained)
        else:
            requirements.append(requirement)
    return requirements


if __name__ == "__main__":
    print(*PROJECT["dependencies"], sep="\n")
    for name in sys.argv[1:]:
        print(*requirements_of(name), sep="\n")
