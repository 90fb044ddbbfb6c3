"""The consumer: positions, fetches, group membership and commits."""
