"""The tests of both implementations of the codec, and of the conversions that use it."""
