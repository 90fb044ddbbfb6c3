"""Simulates the holds of stages: `holds` at the group coordinators, and `retention` at the replicas."""
