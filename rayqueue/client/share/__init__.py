"""The internals of `ShareConsumer`. `client.queue` builds on them."""
