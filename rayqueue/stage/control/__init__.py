"""The supervisor of a stage, which deploys, scales and replaces the workers."""
