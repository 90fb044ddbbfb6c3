"""The producer: partitioning, batching, sequence numbers and retries."""
