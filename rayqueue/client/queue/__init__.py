"""The internals of `Queue`, which the blocking and the asyncio class share."""
