"""The controller, which changes the cluster's metadata. Nothing in this package does I/O or reads a clock.

* `controller`: the state machine that turns requests and timeouts into records.
* `partitions`, `topics`, `brokers`, `drains`: the controller's rules and request handlers.
* `placement`: which brokers store a partition.
* `planner`: which nodes run brokers and coordinators.
* `node`: one coordinator, which joins the controller to Raft.
* `recovery`: the way back after a majority of the coordinators is lost.
"""
