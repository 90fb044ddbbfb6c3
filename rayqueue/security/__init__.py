"""Users, SASL and ACLs. This package performs no I/O, and both protocols use it.

`net.access` applies it to connections. `server.permissions` and `server.kafka.permissions` declare what each API needs.
"""
