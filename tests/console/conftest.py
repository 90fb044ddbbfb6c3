"""Skips the browser's tests if Playwright is missing."""

from __future__ import annotations

import importlib.util

# `make test` does not install Playwright, and these tests are slow ones. `make test-slow` installs it.
collect_ignore = [] if importlib.util.find_spec("playwright") else ["test_browser.py"]
