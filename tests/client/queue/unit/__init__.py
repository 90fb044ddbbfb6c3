"""Tests of the state machines of share groups."""
