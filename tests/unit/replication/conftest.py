"""Shares the acceptance suite's cluster fixture."""

from tests.acceptance.conftest import start_cluster

__all__ = ["start_cluster"]
