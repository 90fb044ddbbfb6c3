"""Tiered storage in the broker's process: uploads, merges, retention, deletions and restores (KIP-405).

`rayqueue.common.format.tiered.manifests` describes the objects. `replication.remote_log` serves them to consumers.
"""
