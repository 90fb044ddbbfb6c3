"""The conversion between Python values and Arrow columns."""
