"""A worker of a stage, which reads its input, calls the function and commits the results."""
