"""The tests of the result store use the same cluster fixtures as the acceptance suite."""

from tests.acceptance.conftest import env, shared_cluster

__all__ = ["env", "shared_cluster"]
