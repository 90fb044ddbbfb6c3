"""The implementation of the producer, the consumer and the admin client.

Each client has one core that does no I/O. The cores share `scheduler`, `network` and `metadata`. The module `drivers`
connects them to sockets, either on an I/O thread for the blocking clients or on the event loop for `rayqueue.aio`.
"""
