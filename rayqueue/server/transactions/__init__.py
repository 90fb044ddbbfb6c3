"""Transactions: the coordinator's state machine, its markers, and the verification of writes by leaders."""
