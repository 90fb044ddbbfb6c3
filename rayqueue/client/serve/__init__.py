"""The internals of `rayqueue.serve`. They do not import Ray Serve."""
