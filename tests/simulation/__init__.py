"""Deterministic simulations of the protocols under faults. Run them with `python -m tests.simulation SEED`."""
