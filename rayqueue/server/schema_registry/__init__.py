"""The schema registry in a broker: its reads and changes, the process that checks schemas, and Confluent's REST API."""
