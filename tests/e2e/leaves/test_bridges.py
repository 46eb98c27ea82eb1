"""The bridges work on a leaf, and those beside its members survive whatever it writes."""

import os
from pathlib import Path
from random import Random

import pytest

from peernode.bridges.files.path_versions import DIRECTORY, FILE, LINK, PathState
from peernode.bridges.sql_sync.row_versions import RowBody
from peernode.bridges.versions import DATE, ItemVersion, unpack_version

from ..harness.leaves import await_empty_outbox, invite_leaf
from ..harness.patched_daemon import patched
from .fleets import SCHEMA, TABLES, Fleet, database, files_in, fleet, query

__all__ = ["fleet"]

LOCAL_TABLE = """; CREATE TABLE receipt (shop, id, note, UNIQUE (shop, id) ON CONFLICT REPLACE,
FOREIGN KEY (shop, id) REFERENCES sale ON UPDATE CASCADE ON DELETE CASCADE)"""
UNCHECKED = patched("import peernode.features.leaves.rules as rules; rules.bridge_objection = lambda *_: ''")
"""Makes a leaf upload the values that it should refuse."""


def version(body: object, **fields: object) -> bytes:
    return ItemVersion(os.urandom(8), (), 1, "shop", body)._replace(**fields).packed


@pytest.mark.long
def test_files_converge_after_offline_edits(fleet: Fleet, tmp_path: Path) -> None:
    """Both versions of a large file survive, and a leaf that may only read receives them too."""
    fleet.leaf("shop", "write docs", docs="manual")
    fleet.leaf("kiosk", "read docs")
    office, shop, kiosk = (tmp_path / it for it in ("office", "shop", "kiosk"))
    first, second, third = (Random(it).randbytes(2_500_000) for it in range(3))
    fleet.start("hub", "files", office, "-k", "docs")
    fleet.start("shop", "files", shop, "-k", "docs").wait_for_output("synchronizing")
    fleet.start("kiosk", "files", kiosk, "-k", "docs", "--receive-only")
    (shop / "large").write_bytes(first)
    fleet.wait_for(lambda: files_in(office) == files_in(kiosk) == {"large": first})
    fleet.hub.terminate()
    (shop / "large").write_bytes(second)
    (office / "large").write_bytes(third)
    (shop / "small").write_bytes(b"1")
    fleet.hub.start(listen=fleet.hub.address)
    fleet.wait_for(
        lambda: (
            files_in(office) == files_in(shop) == files_in(kiosk)
            and sorted(files_in(shop).values()) == sorted([second, third, b"1"])
        )
    )


def test_files_of_a_leaf_are_untrusted(fleet: Fleet, tmp_path: Path) -> None:
    """No version leaves the directory, sets an owner or a set-id bit, or stops the bridge or its commands."""
    leaf, root = fleet.leaf("shop", "write docs", prefix=UNCHECKED, docs="manual"), tmp_path / "outer/office"
    root.mkdir(parents=True)
    (root / ".peernodeignore").write_text("secret\n")
    (root / "secret").write_text("1")
    fleet.start("hub", "files", root, "-k", "docs").wait_for_output("synchronizing")
    file = PathState(FILE, b"x", 0o644)
    bodies = {
        "owned": file._replace(user="1", group="1"),
        "setuid": file._replace(mode=0o4755),
        **dict.fromkeys(("../escape", f"{tmp_path}/escape", "up/escape", "self/up/escape"), file),
        **dict.fromkeys(("n" * 300, "d/" * 450 + "f", "d/" * 300 + "f", "\x1b[2J\n"), file),
        "up": PathState(LINK, b".."),
        "self": PathState(LINK, b"."),
        "through": PathState(LINK, b"self/.."),
        "long": PathState(LINK, b"a" * 5000),
        "closed": PathState(DIRECTORY, b"content", 0),
        "future": file._replace(modified_ns=(1 << 63) - 1),
        ".peernodeignore": PathState(DIRECTORY, mode=0o700),
        ".peernodeignore/below": file,
        "d/.peernodeignore": file._replace(content=b"!secret"),
    }
    odd = [{"at_ms": it} for it in ((1 << 64) - 1, -(1 << 63), (1 << 45) - 1, -(1 << 44))]
    odd += [
        {"change": b""},
        {"node": "\0/../\x1b"},
        {"change": b"8 bytes.", "past": (DATE.pack(1 << 62, b"8 bytes."),)},
    ]
    with leaf.connect() as site:
        site.put_many({key: version(it) for key, it in bodies.items()}, keyspace="docs")
        site.put("/forgotten", version(None, at_ms=1 << 44), keyspace="docs")
        for number, fields in enumerate(odd):
            for content in (b"1", b"2"):
                value = version(file._replace(content=content), **fields)
                site.call("kv.put", key=f"odd{number}", value=value, keyspace="docs", context="")
        await_empty_outbox(leaf)
        site.put("zz", version(file), keyspace="docs")
        refused = {it.key.decode().removeprefix("docs/") for it in site.scan(keyspace="local/refused")}
    fleet.wait_for(lambda: "zz" in files_in(root))
    assert refused == {"owned", ".peernodeignore", ".peernodeignore/below", "d/.peernodeignore"}
    with fleet.hub.connect() as owner:  # so no later bridge or command can find them either
        assert not any(owner.get(it, keyspace="docs") for it in ("secret", *refused - {".peernodeignore"}))
    assert (root / ".peernodeignore").read_text() == "secret\n"
    assert not {"owned", "setuid", "up", "through"} & {it.name for it in root.iterdir()}
    assert not [*tmp_path.glob("escape"), *root.parent.glob("escape")]
    for words in (("status",), ("history", root)):
        assert "Traceback" not in fleet.command("hub", "files", *words).stderr
    (root / "new").write_bytes(b"1")
    with leaf.connect() as site:
        fleet.wait_for(lambda: site.get("new", keyspace="docs"))


@pytest.mark.long
def test_owners_and_ignore_files_stay_at_a_leaf(fleet: Fleet, tmp_path: Path) -> None:
    """An edit from a leaf keeps the owner of the hub's file, and a site's own rules work without being sent."""
    leaf, office, shop = (
        fleet.leaf("shop", "write docs", docs="manual"),
        tmp_path / "office",
        tmp_path / "shop",
    )
    owner = 1234 if os.geteuid() == 0 else os.geteuid()
    for path in (office / "list", shop / "cache", shop / ".peernodeignore"):
        path.parent.mkdir(exist_ok=True)
        path.write_text("cache\n")
    os.chown(office / "list", owner, -1)
    fleet.start("hub", "files", office, "-k", "docs")
    fleet.start("shop", "files", shop, "-k", "docs")
    fleet.wait_for(lambda: "list" in files_in(shop))
    for source, content in ((shop, b"1"), (office, b"22")):
        (source / "list").write_bytes(content)
        fleet.wait_for(lambda: files_in(office).get("list") == files_in(shop).get("list"))
        assert (office / "list").read_bytes() == content
        assert (office / "list").stat().st_uid == (shop / "list").stat().st_uid == owner
    assert not {"cache", ".peernodeignore"} & {it.name for it in office.iterdir()}
    (office / ".peernodeignore").write_text("cache\nlog\n")
    fleet.wait_for(lambda: (shop / ".peernodeignore").read_text() == "cache\nlog\n")
    assert "skipped" not in fleet.bridges[1].output
    with leaf.connect() as site:
        assert not list(site.scan(keyspace="local/refused"))


def test_refused_sql_changes_are_sent_after_the_grant(fleet: Fleet, tmp_path: Path) -> None:
    """These are a delete, a return to an earlier value, and a new key outside the grants, which keeps its receipt."""
    fleet.leaf("shop", "read db", 'write db ["sale","shop",', db="manual")
    office, shop = database(tmp_path / "office.db", SCHEMA + LOCAL_TABLE), database(tmp_path / "shop.db")
    query(office, "INSERT INTO item VALUES ('cake', 5), ('tea', 3)")
    query(office, "INSERT INTO sale VALUES ('shop', '1', 'tea')")
    query(office, "INSERT INTO receipt VALUES ('shop', '1', 'paid')")
    fleet.start("hub", "sql", "sync", office, *TABLES, "-k", "db")
    fleet.start("shop", "sql", "sync", shop, *TABLES, "-k", "db")
    fleet.wait_for(lambda: len(query(shop, "SELECT id FROM item UNION SELECT id FROM sale")) == 3)
    query(office, "UPDATE item SET price = 4")
    fleet.wait_for(lambda: query(shop, "SELECT price FROM item") == [(4,), (4,)])
    query(shop, "DELETE FROM item WHERE id = 'cake'")
    query(shop, "UPDATE item SET price = 3")
    query(shop, "UPDATE sale SET shop = 'new'")
    fleet.wait_for(lambda: len(query(shop, "SELECT 1 FROM _pn_rows WHERE held LIKE '%grant%'")) == 4)
    invite_leaf(fleet.hub, "shop", "write db")
    fleet.wait_for(lambda: query(office, "SELECT * FROM item") == [("tea", 3)])
    fleet.wait_for(lambda: query(office, "SELECT * FROM receipt") == [("new", "1", "paid")])
    fleet.wait_for(lambda: not query(shop, "SELECT 1 FROM _pn_rows WHERE held IS NOT NULL"))


def test_sql_sync_on_prefixes(fleet: Fleet, tmp_path: Path) -> None:
    """A change outside the grants is held, and made-up rows neither stall the hub nor reach another shop's rows."""
    grants = 'read db ["item",', "read db /forgotten", 'write db ["sale","shop",'
    leaf = fleet.leaf("shop", *grants, prefix=UNCHECKED, db="manual")
    office, shop = database(tmp_path / "office.db", SCHEMA + LOCAL_TABLE), database(tmp_path / "shop.db")
    query(office, "INSERT INTO item VALUES ('tea', 3)")
    query(office, "INSERT INTO sale VALUES ('other', '1', 'secret')")
    fleet.start("hub", "sql", "sync", office, *TABLES, "-k", "db")
    fleet.start("shop", "sql", "sync", shop, *TABLES, "-k", "db")
    fleet.wait_for(lambda: query(shop, "SELECT * FROM item") == [("tea", 3)])
    query(shop, "UPDATE item SET price = 0")
    query(shop, "INSERT INTO sale VALUES ('third', '1', 'forged'), ('shop', '1', 'tea')")
    sales = [("other", "1", "secret"), ("shop", "1", "tea")]
    fleet.wait_for(lambda: query(office, "SELECT * FROM sale ORDER BY 1") == sales)
    fleet.wait_for(
        lambda: len(query(shop, "SELECT 1 FROM _pn_rows WHERE held LIKE '%lacks the grant: write%'")) == 2
    )
    values = [
        version(RowBody({"shop": "other", "id": "1", "note": "forged"}, "last")),
        version(RowBody({b"note": 1, "note": 2}, "manual")),
        version(RowBody({"note": (1 << 64) - 1}, "last")),
        version(RowBody({"note) --": 1, "note": "'; DROP TABLE item; --"}, "last"), at_ms=(1 << 64) - 1),
        version(RowBody(None, "last", (b'moved to ["item","tea"]',))),
    ]
    with leaf.connect() as site:
        for number, value in enumerate(values):
            for sibling in (version(RowBody(None, "last"), at_ms=0), value):
                site.call(
                    "kv.put", key=f'["sale","shop","x{number}"]', value=sibling, keyspace="db", context=""
                )
        for _ in range(3):
            value = version(RowBody(None, "last", (b"",) * 100_000))
            site.call("kv.put", key='["sale","shop","y"]', value=value, keyspace="db", context="")
    await_empty_outbox(leaf)
    query(shop, "INSERT INTO sale VALUES ('shop', '2', 'cake')")
    fleet.wait_for(
        lambda: query(office, "SELECT * FROM sale ORDER BY 1, 2") == [*sales, ("shop", "2", "cake")]
    )
    assert query(office, "SELECT * FROM item") == [("tea", 3)]
    assert not query(shop, "SELECT * FROM sale WHERE shop = 'other'")
    fleet.bridges.pop().kill()
    query(office, "INSERT INTO receipt VALUES ('other', '1', 'paid'), ('shop', '1', 'forged')")
    with leaf.connect() as site:
        old = unpack_version(site.get('["sale","shop","1"]', keyspace="db").value)
        body = RowBody(None, "last", (b'moved to ["sale","other","1"]',))
        moved = ItemVersion(b"8 bytes.", (old.change,), old.at_ms + 1, "shop", body).as_edit_of("thief", old)
        site.put('["sale","shop","1"]', moved.packed, keyspace="db")
        site.put('["sale","shop","3"]', version(RowBody({"note": "last"}, "last")), keyspace="db")
    fleet.wait_for(lambda: query(office, "SELECT * FROM sale WHERE id = '3'"))
    assert query(office, "SELECT note FROM receipt ORDER BY shop") == [("paid",), ("forged",)]


@pytest.mark.long
def test_a_replacement_leaf_recovers_a_sent_database(fleet: Fleet, tmp_path: Path) -> None:
    """Without its keyspace or its grant, the sender names the commands that a member has to run."""
    leaf = fleet.leaf("shop", "write till", "write undefined", till="lww")
    path = database(tmp_path / "till.db", "CREATE TABLE t (a); INSERT INTO t VALUES (randomblob(3000000))")
    for name in ("undefined", "ungranted"):
        refusal = fleet.command("shop", "sql", "keep", path, "--send-only", "-k", name)
        assert refusal.returncode == 7 and f"keyspace create {name} --policy lww" in refusal.stderr
        assert f"user grant shop write --keyspace {name}" in refusal.stderr
    fleet.start("hub", "sql", "keep", copy := tmp_path / "copy.db", "--receive-only", "-k", "till")
    sender = fleet.start("shop", "sql", "keep", path, "--send-only", "-k", "till")
    fleet.wait_for(lambda: "receiving a read-only copy" in fleet.bridges[0].output)
    query(path, "INSERT INTO t VALUES ('later')")
    fleet.wait_for(lambda: query(copy, "SELECT count(*) FROM t") == [(2,)])
    sender.kill()
    leaf.kill()
    fleet.leaf("replacement", "write till")
    recovery = fleet.command("replacement", "sql", "recover", "-k", "till", "--to", tmp_path / "new.db")
    assert recovery.returncode == 0, recovery.stderr
    assert query(tmp_path / "new.db", "SELECT * FROM t") == query(path, "SELECT * FROM t")
