"""When a node's database is altered externally, the divergence is detected and the replicas converge."""

from pathlib import Path
from random import Random

import pytest

from peernode.client import Client

from ...waiting import wait_until
from ..harness.clusters import value
from ..harness.daemons import daemons_in
from .edited_databases import edit

EDITS = """
DELETE FROM entry WHERE key = CAST('lost' AS BLOB);
UPDATE entry SET value = CAST('2' AS BLOB) WHERE key = CAST('changed' AS BLOB);
UPDATE entry SET value = CAST('2' AS BLOB) WHERE key = CAST('deleted' AS BLOB);
"""
FIX_CHECKSUMS = """
UPDATE entry SET checksum = (SELECT entry_checksum(keyspace, key, node, lineage, seq, hlc, expires, value)
                             FROM origin WHERE id = entry.origin);
"""


def contents(client: Client) -> tuple[bytes | None, ...]:
    return tuple(value(client, key) for key in ("lost", "changed", "deleted"))


@pytest.mark.long(except_for=["damaged"])
@pytest.mark.parametrize(
    ("edits", "changed"), [(EDITS, b"1"), (EDITS + FIX_CHECKSUMS, b"2")], ids=["damaged", "sealed"]
)
def test_edited_database_is_detected_and_repaired(tmp_path: Path, edits: str, changed: bytes) -> None:
    """A removed row is restored, all nodes agree on an altered value, and a deleted key stays deleted."""
    with daemons_in(tmp_path) as daemons:
        a = daemons("a").start()
        b, c = (daemons(name).start("--seed", a.address) for name in "bc")
        with a.connect() as client:
            client.put("deleted", "1")
            client.delete("deleted")
            for key in ("lost", "changed"):
                client.put(key, "1", acks=2)
        assert b.terminate() == 0
        edit(b.directory / "store.sqlite", edits)
        b.start()
        with b.connect() as client:
            wait_until(lambda: "this node held different entries" in str(client.health()))
        for daemon in (a, b, c):
            with daemon.connect() as client:
                wait_until(lambda c=client: contents(c) == (b"1", changed, None))
        assert "content.differs" in b.log.read_text()


@pytest.mark.parametrize("flips", [1, 100])
def test_flipped_bits_are_repaired_and_never_served(tmp_path: Path, flips: int) -> None:
    """After random bit flips in a database, no wrong value is served or replicated, and all keys return."""
    random = Random(flips)
    expected = {f"k{number}".encode(): f"{number} ".encode() * 20 for number in range(500)}
    with daemons_in(tmp_path) as daemons:
        a = daemons("a").start()
        b = daemons("b").start("--seed", a.address)
        with a.connect() as node:
            node.put_many(expected, acks=1)
        b.terminate()
        database = b.directory / "store.sqlite"
        content = bytearray(database.read_bytes())
        for _ in range(flips):
            content[random.randrange(len(content))] ^= 1 << random.randrange(8)
        database.write_bytes(content)
        b.start()

        def served(client: Client) -> dict[bytes, bytes]:
            damaged: list[bytes] = []
            scanned = {item.key: item.value for item in client.scan(damaged=damaged)}
            assert scanned.items() <= expected.items()
            return scanned

        with a.connect() as one, b.connect() as other:
            wait_until(lambda: served(other) == expected)
            assert served(one) == expected
