"""The origins of a worker's records: their interface, a topic, and resent dead letters."""
