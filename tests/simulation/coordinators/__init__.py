"""Whole coordinators (`coordination.node`) on the nodes, and under the faults, of the quorum's simulation."""
