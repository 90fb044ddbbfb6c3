"""The health of a cluster: how the facts are collected, which of them are problems, and how they are shown."""
