"""The URI by which SQLite opens a file with options."""

from pathlib import Path
from urllib.parse import quote


def file_uri(path: Path) -> str:
    """Return the URI of a file. `Path.as_uri` would load an HTTP client, which takes 1 MiB of memory."""
    return f"file://{quote(bytes(path.absolute()))}"
