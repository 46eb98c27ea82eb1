"""A shopping list that is edited on several machines, even during a partition. No added item is lost."""

import peernode

LISTS = "lists"
"""A keyspace with the policy `manual`."""


def read(node: peernode.Client, name: str) -> tuple[set[str], str | None]:
    """Return the items of all concurrent versions of a list, and the context for the next write."""
    try:
        found = node.get(name, keyspace=LISTS)
    except peernode.Conflict as conflict:
        versions = [items_of(one["value"] or b"") for one in conflict.siblings]
        return set[str]().union(*versions), conflict.context
    return (items_of(found.value), found.version) if found is not None else (set(), None)


def add(node: peernode.Client, name: str, item: str) -> None:
    """Add an item, and replace the versions that `read` merged. Versions that arrive in between are kept."""
    items, context = read(node, name)
    node.put(name, "\n".join(sorted(items | {item})), keyspace=LISTS, context=context)


def items_of(value: bytes) -> set[str]:
    return set(value.decode().splitlines())
