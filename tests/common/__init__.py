"""The tests of `rayqueue.common`."""
