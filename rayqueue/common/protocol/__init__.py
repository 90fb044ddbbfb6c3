"""What is sent: the native RPCs, and the messages of Kafka's protocol."""
