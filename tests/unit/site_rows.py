"""The rows that describe a leaf and its bridges."""

from typing import Any


def shop_bridges(user: str, till: str = "till/{}", **sender: object) -> list[dict[str, Any]]:
    """Return the bridges of a shop that has the current prices."""
    idle = {"state": "idle", "equal": None}
    return [
        idle | {"command": "files", "place": "/srv/shared", "keyspace": "shared", "equal": True},
        idle | {"command": "sql keep", "place": "/srv/till.db", "keyspace": till.format(user)} | sender,
    ]


def leaf_row(user: str, bridges: list[dict[str, Any]], **fields: object) -> dict[str, Any]:
    """Return the row of a leaf, which is fine unless `fields` say otherwise."""
    fine = {"connected": True, "current": True, "site_problems": [], "problem_ms": 0}
    described = {"name": user, "member": "a", "version": "0.6.0", "tags": {}, "bridges": bridges}
    return {"user": user} | fine | described | fields
