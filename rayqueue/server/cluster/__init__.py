"""What every server process has as a member of a cluster: its options, and its connections to the other processes."""
