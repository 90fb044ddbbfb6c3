"""A coverage-guided differential fuzzer for the codec. `make fuzz` runs it."""
