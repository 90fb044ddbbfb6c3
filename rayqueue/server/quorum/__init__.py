"""What a coordinator does around the state machines in `controller` and `raft`."""
