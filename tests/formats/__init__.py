"""Checks that this release can still exchange messages, files and pickles with the published ones."""
