"""Users, SASL and ACLs. This package performs no I/O, and both protocols use it.

`server.network.access` applies it to connections. The two `permissions` modules of `server` declare what APIs need.
"""
