"""The fixtures and helpers that the tests of several features share."""
