"""Runs the actors on Ray: placement, starting, stopping and status. No other part of the server imports Ray."""
