"""The I/O of a coordinator, around the state machines in `controller` and `raft`."""
