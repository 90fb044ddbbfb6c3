"""Runs Kafka's tools, other projects' clients and their test suites against a cluster. Start it with `make compat`."""
