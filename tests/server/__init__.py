"""The tests of `rayqueue.server`."""
