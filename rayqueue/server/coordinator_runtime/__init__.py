"""The coordinator runtime, which keeps a state machine's state in a partition of an internal topic.

`shard.CoordinatorShard` is the base class of the state machines. `runtime.CoordinatorRuntime` loads them, fences their
previous owners and appends their records. The design follows Kafka's `coordinator-common`.
"""
