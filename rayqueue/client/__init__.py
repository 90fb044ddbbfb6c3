"""The internals of the producer, the consumer and the admin client, which the blocking and asyncio classes share.

Only the drivers in `network` and their helpers use sockets and threads.
See "Clients" in docs/development/architecture.md for an overview.
"""
