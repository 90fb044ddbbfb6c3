"""The simulation of the workers of a file source and of a Kafka source."""
