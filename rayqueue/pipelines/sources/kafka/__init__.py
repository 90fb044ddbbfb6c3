"""The source of `ingest_kafka`."""
