"""The web console, which also serves the Prometheus metrics.

The console is a client of the cluster that runs in its own process. Nothing in the data path waits for it.
"""
