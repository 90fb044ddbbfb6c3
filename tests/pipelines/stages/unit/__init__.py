"""Tests of the parts of `map_topic` that do not need Ray."""
