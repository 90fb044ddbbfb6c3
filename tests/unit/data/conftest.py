"""The tests of the internal reader and writer use the same cluster fixtures as the acceptance suite."""

from tests.acceptance.conftest import env, shared_cluster, start_cluster

__all__ = ["env", "shared_cluster", "start_cluster"]
