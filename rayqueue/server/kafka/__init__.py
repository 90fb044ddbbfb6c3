"""The handlers for the requests of Kafka clients. The formats of the messages are in `common.protocol.kafka`."""

# Decision: The leader converts Kafka's batches to Arrow when they are produced, and back for every fetch.
# Reason: Ray Data and native consumers then read the records of any producer as columns, without decoding rows.
# Cost: The leader visits every record in each direction, whereas Kafka copies a batch without looking at its records.
#   The extension exists to make that cheap.
