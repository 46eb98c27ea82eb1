"""Single-bit corruption that row checksums do not cover: in an index, a page header, the journal or the WAL."""

import json
from contextlib import suppress
from pathlib import Path

import pytest

from peernode.client import Conflict, PeernodeError

from ...soak import bit_flips
from ...soak.bit_flips import CONTENTS
from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.journal import BYPASSES_JOURNAL, KEEPS_JOURNAL
from ..harness.patched_daemon import patched
from ..replication.edited_databases import edit
from .corrupt_nodes import LEAF_OF_TABLE, NO_STARTUP_CHECK, filled_node, flip_in_page_header, hide_keys

SCRUB_ONLY = (
    "from peernode.runtime import integrity_checks as checks; "
    "checks.IntegrityChecker.check_at_startup = lambda self: None\n"
)
NO_AUTOMATIC_CHECKS = f"""{SCRUB_ONLY}
from peernode.protocol.gc.digest_scrub import Scrubber; Scrubber.scrub_step = lambda self, turn: None
"""
"""Disables automatic checks, to simulate corruption that arises at runtime and has not been noticed yet."""

NEVER_CHECKS = (
    "from peernode.runtime import integrity_checks as checks; "
    "checks.IntegrityChecker.request = lambda *_, **__: None"
)

NO_SPACE_FOR_REBUILD = """
from peernode.store import rebuild
open_new = rebuild.open_new
def open_small(*arguments):
    connection = open_new(*arguments)
    connection.execute("PRAGMA max_page_count=20")
    return connection
rebuild.open_new = open_small
"""


def try_scan(daemon: Daemon) -> dict[bytes, bytes] | None:
    with suppress(PeernodeError), daemon.connect() as node:
        return {item.key: item.value for item in node.scan()}
    return None


def test_index_that_hides_keys_is_rebuilt_at_startup(daemons: Daemons) -> None:
    """A corrupt index is rebuilt before requests are served. No data is lost, so it is only logged."""
    a = filled_node(daemons)
    hide_keys(a)
    with a.start().connect() as node:
        assert try_scan(a) == CONTENTS
        refused = node.call_many(("kv.put", {"key": key, "value": "", "if_absent": True}) for key in CONTENTS)
        assert all(isinstance(it, Conflict) for it in refused)
        assert (node.status()["keys"], node.health()["healthy"]) == (len(CONTENTS), True)
    assert "has been rebuilt" in a.log.read_text()


def test_store_is_kept_if_rebuild_lacks_disk_space(daemons: Daemons) -> None:
    """Without space for a rebuild, the daemon exits with an error. It rebuilds once there is space."""
    a = filled_node(daemons)
    hide_keys(a)
    a.launch(prefix=patched(NO_SPACE_FOR_REBUILD))
    assert (a.wait(), "not enough disk space to rebuild it" in a.log.read_text()) == (1, True)
    assert try_scan(a.start()) == CONTENTS


def test_a_large_store_is_checked_while_it_serves(daemons: Daemons) -> None:
    """A database too large to check at startup is checked in the background, and then rebuilt."""
    a = filled_node(daemons)
    hide_keys(a)
    a.launch(prefix=patched(NO_STARTUP_CHECK))
    wait_until(lambda: "has been rebuilt" in a.log.read_text() and try_scan(a) == CONTENTS)


def test_keys_hidden_by_index_are_not_reported_lost(daemons: Daemons) -> None:
    """The scrub finds keys missing, and the integrity check that follows traces that to a corrupt index."""
    a = filled_node(daemons)
    hide_keys(a)
    a.launch(prefix=patched(SCRUB_ONLY))
    wait_until(lambda: "has been rebuilt" in a.log.read_text() and try_scan(a) == CONTENTS)
    with a.connect() as node:
        assert ("store.altered" in a.log.read_text(), "are gone" in str(node.health())) == (True, False)


@pytest.mark.long(except_for=["backup"])
@pytest.mark.parametrize("command", [("backup",), ("kv", "export")], ids=" ".join)
def test_possibly_incomplete_backup_is_not_written(daemons: Daemons, command: tuple[str, ...]) -> None:
    """A backup or export of a corrupt database writes no file. After the rebuild, a retry has all keys."""
    a, file = filled_node(daemons), daemons.home / "all.jsonl"
    hide_keys(a)
    a.start(prefix=patched(NO_AUTOMATIC_CHECKS))
    result = daemons.command(*command, str(file))
    assert (result.returncode, file.exists()) == (1, False), result.stderr + a.log.read_text()
    assert "this node's list of keys may be incomplete: the node's database is corrupt" in result.stderr
    wait_until(lambda: try_scan(a) == CONTENTS)
    assert daemons.command(*command, str(file)).returncode == 0
    assert sum("key" in json.loads(line) for line in file.read_text().splitlines()) == len(CONTENTS)


def test_missing_rows_are_reported(daemons: Daemons) -> None:
    """Rows lost from both table and indexes fail a backup, until an operator has accepted the loss."""
    a = filled_node(daemons)
    edit(a.directory / "store.sqlite", "DELETE FROM entry WHERE rowid <= 7")
    a.start(prefix=patched(NO_AUTOMATIC_CHECKS))
    result = daemons.command("backup", "-")
    assert (result.returncode, result.stdout, "7 keys are missing" in result.stderr) == (1, "", True)
    a.terminate()
    with a.start().connect() as node:
        wait_until(lambda: "7 keys are gone from the disk" in str(node.health()))
    result = daemons.command("backup", "-")
    assert (result.returncode, "7 keys are gone from the disk" in result.stderr) == (1, True)
    assert "key/1500" in result.stdout
    daemons.command("health", "--seen")
    assert daemons.command("backup", "-").returncode == 0


def test_backup_fails_while_vanished_rows_await_a_member(daemons: Daemons) -> None:
    """The member that has the rows is down. The backup succeeds once it has restored them."""
    a, b = daemons.start("ab")
    with a.connect() as node:
        node.put_many({"kept": "1", "vanishes": "2"}, acks=1)
    b.terminate()
    a.terminate()
    edit(a.directory / "store.sqlite", "DELETE FROM entry WHERE key = CAST('vanishes' AS BLOB)")
    with a.start().connect() as node:
        wait_until(lambda: "entries are gone" in str(node.health()))
    result = daemons.command("--node", "a", "backup", "-")
    assert (result.returncode, "entries are gone" in result.stderr, "kept" in result.stdout) == (
        1,
        True,
        True,
    )
    b.start("--seed", a.address)
    with a.connect() as node:
        wait_until(lambda: "entries are gone" not in str(node.health()))
    result = daemons.command("--node", "a", "backup", "-")
    assert (result.returncode, "vanishes" in result.stdout) == (0, True)


def test_loss_is_reported_after_crash_before_integrity_check(daemons: Daemons) -> None:
    """A detected loss survives a crash, although the updated digests would hide it from the next run."""
    a = filled_node(daemons)
    edit(a.directory / "store.sqlite", "DELETE FROM entry WHERE rowid <= 7")
    with a.start(prefix=patched(NEVER_CHECKS)).connect() as node:
        wait_until(lambda: "store.altered" in a.log.read_text())
        node.put("stores", "the digests")
    a.kill()
    with a.start().connect() as node:
        assert "7 keys are gone from the disk" in str(node.health())


@pytest.mark.fast
def test_keys_on_lost_page_are_not_treated_as_absent(daemons: Daemons) -> None:
    """Reads, dependent writes and watches fail for keys on a corrupt page, but the keys can be deleted."""
    a = filled_node(daemons)
    flip_in_page_header(a, LEAF_OF_TABLE, 0, 1)
    with a.start().connect() as node:
        key, damaged = "key/1500", list[bytes]()
        intact = {item.key for item in node.scan(damaged=damaged)}
        assert (intact | set(damaged), len(damaged) < 100) == (set(CONTENTS), True)
        for operation in (
            lambda: node.get(key),
            lambda: node.put(key, "other", if_absent=True),
            lambda: node.incr(key),
            lambda: node.touch(key, 60),
            lambda: node.watch("key/"),
        ):
            with pytest.raises(PeernodeError, match="damaged"):
                operation()
        assert "entries are corrupt on disk" in str(node.health())
        wait_until(lambda: node.status()["markers"] is not None, what="the scrub, which misses them")
        assert all(node.delete(key) for key in damaged)
        node.call("store.seen")
        assert node.health()["reasons"] == []


def store_set_and_stop(daemon: Daemon, acks: int = 0) -> bytes:
    """Store a set that contains key/1500, stop the daemon, and return the set's value."""
    members = [{"name": b"key/%d" % number, "value": b""} for number in range(1000, 2000)]
    with daemon.connect() as node:
        node.call("kv.put_members", key="tags", type="set", members=members, acks=acks)
        value = node.get("tags").value
    daemon.terminate()
    return value


def value_of_set(daemon: Daemon) -> bytes | None:
    with suppress(PeernodeError), daemon.connect() as node:
        return node.get("tags").value
    return None


def test_set_members_on_lost_page_are_not_treated_as_absent(daemons: Daemons) -> None:
    """Reading a set with corrupt rows fails until it is deleted. The delete also removes those rows."""
    a = daemons("a").start()
    store_set_and_stop(a)
    flip_in_page_header(a, LEAF_OF_TABLE, 0, 1)
    with a.start().connect() as node:
        with pytest.raises(PeernodeError, match="damaged"):
            node.get("tags")
        result = daemons.command("backup", "-")
        assert (result.returncode, "failed tags: the key is damaged" in result.stderr) == (1, True)
        assert "sets or sorted sets are corrupt" in str(node.health())
        wait_until(lambda: node.status()["markers"] is not None, what="the scrub")
        assert node.delete("tags")
        node.call("kv.put_members", key="tags", type="set", members=[{"name": "new"}])
        assert b"key/" not in node.get("tags").value
        wait_until(lambda: node.health()["reasons"] == [], what="the damaged rows to be swept")


def test_set_members_on_lost_page_are_repaired_from_peer(daemons: Daemons) -> None:
    """Reads of a corrupt set fail until a peer has repaired it, so a partial set is never returned."""
    a = daemons("a").start()
    b = daemons("b").start("--seed", a.address)
    daemons.await_links()
    whole = store_set_and_stop(b, acks=1)
    flip_in_page_header(b, LEAF_OF_TABLE, 0, 1)
    b.start()
    assert wait_until(lambda: value_of_set(b), what="the set to be repaired") == whole
    assert "has been rebuilt" in b.log.read_text()


def test_missing_set_members_are_reported(daemons: Daemons) -> None:
    """`health` reports set members lost from both table and indexes, which only the digest reveals."""
    a = daemons("a").start()
    store_set_and_stop(a)
    edit(a.directory / "store.sqlite", "DELETE FROM entry WHERE rowid BETWEEN 100 AND 107")
    with a.start().connect() as node:
        wait_until(lambda: "sorted sets may be lost" in str(node.health()))


@pytest.mark.long(except_for=[".journal-1"])
@pytest.mark.parametrize("suffix", [".journal-1", "-wal"])
def test_single_node_reports_lost_commits(daemons: Daemons, suffix: str) -> None:
    """Lost commits are logged once, and `health` reports them across restarts until `health --seen`."""
    a = filled_node(daemons)
    with a.start(prefix=patched(BYPASSES_JOURNAL if suffix == "-wal" else KEEPS_JOURNAL)).connect() as node:
        for number in range(100):
            node.put(f"last/{number}", "answered")
    a.kill()
    file = a.directory / f"store.sqlite{suffix}"
    content = bytearray(file.read_bytes())
    content[content.index(b"last/0")] ^= 1
    file.write_bytes(content)
    for _ in range(2):
        a.start()
        result = daemons.command("health")
        assert (result.returncode, "the last 100 commits are gone" in result.stdout) == (8, True)
        a.kill()
    assert a.log.read_text().count("store.loss") == 1
    assert a.log.read_text().count("journal=corrupt") == (suffix != "-wal")
    a.start()
    assert daemons.command("health", "--seen").stdout == "healthy\n"
    a.kill()
    a.start()
    assert daemons.command("health").returncode == 0


@pytest.mark.long
@pytest.mark.parametrize("has_peer", [False, True])
def test_any_bit_flip_is_repaired_or_reported(tmp_path: Path, has_peer: bool) -> None:
    """Run a small sample of the cases of `python -m tests.soak.bit_flips`."""
    assert not [it for it in bit_flips.run_flips(tmp_path, 4, 1, has_peer=has_peer) if it.startswith("WRONG")]
