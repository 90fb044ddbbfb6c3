"""The version of this release. `pyproject.toml` has the same one."""

__version__ = "0.9.0"
