"""Tests that use only the public API. See conftest.py."""
