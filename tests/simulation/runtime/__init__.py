"""Runs the real coordinator runtime in virtual time, for the simulation of any state machine on it."""
