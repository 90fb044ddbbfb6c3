"""The cluster's metadata. Nothing in this package does I/O or reads a clock.

* `records`: the records of the metadata log.
* `state`: the state that results from replaying them.
* `responses`: the description of that state that clients receive.

The controller in `rayqueue.server.controller` writes the records. Every server process and the console replay them.
"""
