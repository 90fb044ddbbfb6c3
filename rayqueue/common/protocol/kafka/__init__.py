"""The formats of Kafka's wire protocol: requests and responses, record batches, and JSON for typed topics."""
