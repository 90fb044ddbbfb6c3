"""The handlers for the requests of Kafka clients. The formats of the messages are in `common.protocol.kafka`."""
