"""Runs the real replica manager, log, network layer and controller under random faults, in virtual time."""
