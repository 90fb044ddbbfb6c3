"""The load generator that `rayqueue perf` and the benchmarks share.

The functions in `throughput` and `latency` generate load through the interfaces in `clients`.
The benchmarks implement the same interfaces for Kafka, so both systems run the same code. `cluster` runs it
in Ray actors on several nodes.
"""
