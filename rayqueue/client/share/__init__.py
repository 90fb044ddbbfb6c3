"""The internals of `ShareConsumer` and `Queue`."""
