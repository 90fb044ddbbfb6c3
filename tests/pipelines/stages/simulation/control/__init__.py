"""The simulation of releases, which runs the real supervisors, deploying calls and rules of the coordinator."""
