"""The `rayqueue` command-line interface. Modules import Ray, pyarrow and rich lazily to keep startup fast."""
