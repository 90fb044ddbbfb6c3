"""Tests of the parts of sources that do not need a cluster."""
