"""The network layer: Kafka's framing, the asyncio server and connections, and the blocking connections of clients."""
