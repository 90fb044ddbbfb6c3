"""Runs the launcher files with Ray's cluster launcher on simulated machines. See `make test-launcher`."""
