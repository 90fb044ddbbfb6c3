"""Injects faults into a cluster on Ray while clients record their histories, and checks the histories for anomalies.

Run `python -m tests.chaos --help` for the options. docs/development/testing.md explains the report.
"""
