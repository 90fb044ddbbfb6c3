"""Prints records as text and parses them again, for the command line, the console and the dead letters of a stage."""
