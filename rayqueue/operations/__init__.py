"""The administrative operations that read or write records, and therefore need a consumer or a producer."""
