"""The health of a cluster, as `rayqueue.status` reports it."""
