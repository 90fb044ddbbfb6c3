"""What all clients use to reach a cluster: discovery, metadata, connections, the scheduler and the I/O drivers."""
