"""Extras, light clients and their requirements."""
