"""The tests of `rayqueue.pipelines`."""
