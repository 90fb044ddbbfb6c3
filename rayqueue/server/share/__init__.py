"""Share groups (KIP-932): the delivery state of records at the partition leader, and its storage by the coordinator."""
