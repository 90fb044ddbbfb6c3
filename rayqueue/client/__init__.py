"""The internals of the producer, the consumer and the admin client, which the blocking and asyncio classes share.

Only `drivers` uses sockets and threads. See "Clients" in docs/development/architecture.md for an overview.
"""
