"""The simulation of the workers of a stage."""
