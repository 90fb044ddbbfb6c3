"""The processes of a cluster and their deployment on Ray. This directory is installed as `rayqueue.actors`."""

if __name__ == "actors":
    # A second name would load a second copy of each module, whose classes would not match those in pickles.
    raise ImportError("Import this package as `rayqueue.actors`, not as `actors`.")
