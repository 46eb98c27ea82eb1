"""Reads the older forms in the directory of `sql keep --send-only` (a sender)."""

from pathlib import Path
from typing import Any


def current_fields(stored: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of a state file in their current form.

    A state of 0.6 has the field `was_missing`. Its mark has other values in place of the schema cookie and the size,
    and is recognized by a seventh element that is not 0.
    """
    fields = {name: value for name, value in stored.items() if name != "was_missing"}
    if (mark := fields.get("mark")) and mark[6]:
        fields["mark"] = [*mark[:5], 0, 0, 0, ""]
    return fields


def current_ending(ending: str) -> str:
    """Return the current word for the one that ends the name of a saved version."""
    return "spare" if ending == "larger" else ending


def remove_previous_database(directory: Path) -> None:
    """Delete the whole copy in which 0.6 kept the previous version. Call this once a later one is kept."""
    (directory / "previous.db").unlink(missing_ok=True)
