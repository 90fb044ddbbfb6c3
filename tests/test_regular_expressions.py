"""The regular expressions of the product work on every supported version of Python.

Before 3.11.5, Python keeps the position at which an iteration of a possessive group has failed. For example,
`(?:ab?c)*+` matches the text "a" (CPython issue 106052). An atomic group restores the position, so `(?>ab?c)*+` is
correct in all versions. Debian 12 has Python 3.11.2. The test reads the source, because it usually runs on a newer one.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
ESCAPE_OR_PARENTHESIS = re.compile(r"\\.|[()]")
POSSESSIVE_QUANTIFIER = re.compile(r"(?:[*+?]|\{+[\d,]+\}+)\+")


def unsafe_groups(line: str) -> Iterator[str]:
    """Yields the groups in a line of code that have a possessive quantifier and are not atomic."""
    openings = []
    for token in ESCAPE_OR_PARENTHESIS.finditer(line):
        if token[0] == "(":
            openings.append(token.start())
        elif token[0] == ")" and openings:
            group = line[openings.pop() : token.end()]
            if POSSESSIVE_QUANTIFIER.match(line, token.end()) and not group.startswith("(?>"):
                yield group


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("(?:ab?c)*+", ["(?:ab?c)"]),
        ("(?: (?>a))++", ["(?: (?>a))"]),
        (r"(?>(a\)){2,}+)*+", [r"(a\))"]),
        ("(?>ab?c)*+(?:ab)*([ab]*+)", []),
    ],
)
def test_unsafe_groups_are_recognised(line: str, expected: list[str]) -> None:
    assert list(unsafe_groups(line)) == expected


def test_every_group_with_a_possessive_quantifier_is_atomic() -> None:
    paths = [path for package in ("rayqueue", "actors") for path in (ROOT / package).rglob("*.py")]
    assert paths
    found = [
        f"{path.relative_to(ROOT)}:{number}: {group}"
        for path in paths
        for number, line in enumerate(path.read_text("utf-8").splitlines(), 1)
        for group in unsafe_groups(line)
    ]
    assert found == []
