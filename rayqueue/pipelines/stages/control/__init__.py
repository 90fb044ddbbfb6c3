"""The supervisor of a stage, which deploys, scales and replaces the workers.

`rollout` and `autoscaler` make the decisions, without I/O. `supervisor` applies them to its `pool` of workers, and logs
each one with its reason. Other processes reach it through `supervisor_handle`, or through the stage's entry.
"""
