"""Reads the older forms in the `_pn_*` tables of `sql sync`.

They are converted as they are read, because `sql status` and `sql verify` must not write to the user's database.
The phrases here are the stored ones, so they stay as they are when a current message is reworded.
"""

import json


def table_names(state: dict[str, str]) -> list[str]:
    """Return the tables that the bridge has last synchronized. A state of 0.2 names them only in `columns/TABLE`."""
    if "tables" in state:
        return list(json.loads(state["tables"]))
    return [name.removeprefix("columns/") for name in state if name.startswith("columns/")]


def hold_kind(reason: str) -> str:
    """Return the kind of a sentence that `sql sync` has stored with a held row, or any other reason unchanged."""
    if reason.startswith("it has returned to an earlier content without a trigger"):
        return "reverted"
    return "vanished" if reason.startswith("it disappeared without a DELETE that a trigger saw") else reason
