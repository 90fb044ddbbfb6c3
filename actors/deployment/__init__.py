"""Runs the actors on Ray: placement, starting, stopping and status. No other part of the server imports Ray.

`restore` and `final_uploads` do not import Ray either, because `InProcessCluster` starts and stops in the same way.
"""
