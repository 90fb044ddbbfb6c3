"""Refreshes `snapshot.json` after a change of a layout. With `--publish`, it freezes all layouts for a release."""

from __future__ import annotations

import argparse
import json
import sys

from rayqueue.protocol.features import THIS_RELEASE
from tests.formats.layouts import SNAPSHOT, broken_promises, current_layouts, read_snapshot


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.formats", description=__doc__)
    parser.add_argument("--publish", action="store_true", help="Mark all layouts as a part of a release.")
    publish = parser.parse_args().publish
    snapshot, layouts = read_snapshot(), current_layouts()
    if broken := broken_promises(snapshot, layouts):
        sys.exit(f"These layouts need a new version or feature level: {'; '.join(broken)}.")
    snapshot["layouts"] = layouts
    snapshot["published"] = [name for name in layouts if publish or name in snapshot["published"]]
    if publish:
        snapshot["published_level"] = THIS_RELEASE.max_level
    SNAPSHOT.write_text(json.dumps(snapshot, indent=2) + "\n")


if __name__ == "__main__":
    main()
