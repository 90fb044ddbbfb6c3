"""Raft consensus for the metadata log.

* `raft`: the state machine of one node. It does no I/O and reads no clock.
* `messages`: the messages between nodes, and the state machine's events and effects.
* `log`: the log in memory.
* `storage`: the log, the vote and the snapshot on disk.

As in Kafka's KRaft, an *epoch* is what the Raft paper calls a term.
"""
