"""Chaos on a real Ray cluster: clients record what they did and saw, a nemesis breaks things, a checker judges.

Run `python -m tests.chaos --help` for the options. docs/development/testing.md explains the report.
"""
