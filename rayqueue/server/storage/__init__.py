"""Partition logs on disk. Start with `log`, which describes the file format."""
