"""The cluster's metadata and the controller that changes it. Nothing in this package does I/O or reads a clock.

* `metadata`: the records of the metadata log, and the state that results from replaying them.
* `controller`: the state machine that turns requests and timeouts into records.
* `partitions`, `topics`, `brokers`, `drains`: the controller's rules and request handlers.
* `placement`: which brokers store a partition.
* `planner`: which nodes run brokers and coordinators.
* `node`: one coordinator, which joins the controller to Raft.
* `recovery`: the way back after a majority of the coordinators is lost.
"""
