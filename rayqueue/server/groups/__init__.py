"""The state machine of the group coordinator. It is deterministic and performs no I/O.

`coordinator.GroupCoordinatorShard` is the entry point. `actors.group_coordinator` connects it to sockets and the log.
"""
