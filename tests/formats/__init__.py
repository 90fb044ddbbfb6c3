"""Detects changes of the RPCs and of the stored formats that have no new version."""
