"""The systems under test, rayqueue and Kafka, behind one interface."""
