"""A deterministic simulation of Raft under faults."""
