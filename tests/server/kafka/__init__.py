"""Tests of Kafka's protocol, with real Kafka clients and with a raw one. `make compat` runs the outside suites."""
