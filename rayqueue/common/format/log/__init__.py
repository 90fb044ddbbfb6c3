"""The files of a log: batches, segments with their indexes, and the checkpoint."""
