"""Makes an installed package look too old."""

from __future__ import annotations

from pathlib import Path


def add_old_version(directory: Path, name: str) -> Path:
    """Writes the metadata of an old version, which counts if the directory is early on `sys.path`. Returns its path."""
    info = directory / f"{name}-0.0.1.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 0.0.1\n")
    return info
