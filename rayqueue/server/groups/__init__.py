"""The state machine of the group coordinator. It is deterministic and performs no I/O.

`coordinator.GroupCoordinatorShard` is the entry point. It runs on `rayqueue.server.coordinator_runtime`, and handles
consumer groups and their offsets. It passes other requests to `ClassicGroup`, `ShareGroupManager` and `StageManager`.
"""
