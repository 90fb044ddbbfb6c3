"""Refreshes `unpublished.json` after you have added a layout. It never changes the file of a published release."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping
from pathlib import Path

from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.common.protocol.versions import NEWEST_VERSION
from tests.formats import rules
from tests.formats.layouts import current_layouts


def refresh(directory: Path, digests: Mapping[str, str], code: rules.PublishedRelease, publish: bool) -> None:
    """Writes `unpublished.json`, and with `publish` also the file of a new release. It exits if a rule is broken."""
    releases = rules.read_releases(directory, digests)
    if violations := rules.violations(releases, code.layouts):
        sys.exit("\n".join([*map(str, violations), "See docs/development/protocol.md."]))
    if publish:
        if not rules.is_final(code.version) or code.version in digests:
            sys.exit(f"Version {code.version} is not a new release. Set the version of the release first.")
        content = rules.to_json(code)
        (directory / "published" / f"{code.version}.json").write_bytes(content)
        releases.append(code)
        print(f'Add this line to DIGESTS in tests/formats/rules.py:\n    "{code.version}": "{rules.digest(content)}",')
    (directory / "unpublished.json").write_bytes(rules.to_json(rules.unpublished(releases, code.layouts)))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.formats", description=__doc__)
    parser.add_argument("--publish", action="store_true", help="Freeze all layouts as those of the present version.")
    publish = parser.parse_args().publish
    layouts = current_layouts(rules.has_peers(THIS_RELEASE.version, rules.read_releases()))
    code = rules.PublishedRelease(THIS_RELEASE.version, THIS_RELEASE.max_level, NEWEST_VERSION, layouts)
    refresh(rules.DIRECTORY, rules.DIGESTS, code, publish)


if __name__ == "__main__":
    main()
