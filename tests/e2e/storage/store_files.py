"""Reads, damages and replays the files of a store."""

import sqlite3
from pathlib import Path

from peernode.client import Client, PeernodeError

from ..harness.journal import replay_journal


def try_put(node: Client, key: str, value: str) -> bool:
    """Try one put, and return whether it succeeded. Only `storage_full` is tolerated as an error.

    That error can occur even after space is freed, because a commit in flight may fail this write too.
    """
    try:
        node.put(key, value)
    except PeernodeError as error:
        assert (error.code, error.retryable) == ("storage_full", True)
        return False
    return True


def flip_bit(database: Path, value: bytes) -> None:
    """Flip one bit of a stored value in the database of a stopped daemon."""
    replay_journal(database)
    connection = sqlite3.connect(database)
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    connection.close()
    content = database.read_bytes()
    assert content.count(value) == 1
    database.write_bytes(content.replace(value, bytes([value[0] ^ 1]) + value[1:]))


def contents(client: Client) -> dict[bytes, bytes]:
    return {item.key: item.value for item in client.scan()}
