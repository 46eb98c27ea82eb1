"""Reads all keys of a node of any release."""

from peernode.client import Client


def scan_all(node: Client, keyspace: str | None = None) -> dict[bytes, tuple[bytes, str]]:
    """Return the value and the version of every key in a keyspace."""
    return {item.key: (item.value, item.version) for item in node.scan(keyspace=keyspace)}
