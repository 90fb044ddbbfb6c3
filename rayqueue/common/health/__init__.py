"""The health of a cluster: which facts are problems, and how they are shown."""
