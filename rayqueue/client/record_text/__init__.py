"""Prints, exports and parses records, for the command line, the console and the dead letters of a stage."""
