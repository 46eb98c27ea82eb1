"""`backup --identity` and `restore --identity` replace the only hub, and its clients need no new ticket."""

import gzip
import json
import shutil
import sqlite3
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import closing, suppress
from os import urandom
from pathlib import Path

import pytest

import peernode
from peernode import NotAllowed, PeernodeError

from ...waiting import DEADLINE_S, wait_until
from ..access.users import PATIENT, add_user, login_outcome, settled_login_outcome
from ..blob_api.content import files_of, load, store
from ..harness.daemons import Daemon, Daemons, daemons_in, environment
from ..harness.leaves import add_leaf, invite_leaf, start_leaf, uplink_events
from ..harness.ordering import await_first_syncs


def run(daemons: Daemons, *arguments: str | Path, exit_code: int = 0) -> str:
    result = daemons.command(*map(str, arguments), "--timeout", f"{DEADLINE_S}s")
    assert result.returncode == exit_code, result.stderr
    return result.stdout + result.stderr


def replace_hub(daemons: Daemons, hub: Daemon, archive: Path, *options: str) -> str:
    """Destroy `hub`, restore it, and start it at its address. Return the output of `restore`."""
    hub.kill()
    shutil.rmtree(hub.directory)
    output = run(daemons, "restore", "--identity", archive)
    hub.start(*options, listen=hub.address)
    return output


def whoami(ticket: str) -> str:
    with peernode.connect_sync(ticket=ticket, timeout_s=DEADLINE_S) as client:
        return str(client.call("auth.whoami")["user"])


@pytest.mark.fast
def test_restored_hub_is_the_same_cluster(daemons: Daemons, monkeypatch: pytest.MonkeyPatch) -> None:
    """Enrollments, removals, versions, blobs, shards and voters are as they were at the backup."""
    monkeypatch.setenv("PEERNODE_HOME", str(daemons.home / "site"))
    hub, archive = daemons("hub").start("--require-user"), daemons.home / "hub.tar.gz"
    chunks, keyspaces, tickets = [urandom(5000), urandom(70_000)], ("default", "bank", "big"), {}

    with hub.connect() as node:

        def enroll(user: str) -> None:
            add_user(node, user, "write --keyspace default")
            tickets[user] = run(daemons, "invite", "--client", "--user", user, "--quiet").strip()
            assert whoami(tickets[user]) == user

        enroll("kept")
        enroll("removed")
        node.call("user.remove", name="removed", **PATIENT)
        node.call("keyspace.create", name="bank", policy="coordinated")
        node.call("keyspace.create", name="big", shards=2, replicas=1)
        node.call("keyspace.create", name="files", policy="manual")
        store(node, "files", "large", chunks)
        versions = [node.call("kv.put", key="k", value="old", keyspace=it)["version"] for it in keyspaces]
        assert "private key and cluster.key" in run(daemons, "backup", "--identity", archive)
        node.put("k", "lost")
        add_user(node, "late")
    assert archive.stat().st_mode & 0o777 == 0o600
    assert any("audit.admin" in it and "store.copy" in it for it in hub.log.read_text().splitlines())

    output = replace_hub(daemons, hub, archive, "--require-user")

    assert "enrollments and removals after" in output
    assert "peernode run --name hub --require-user" in output
    assert "this data directory is a copy" in hub.log.read_text()
    assert whoami(tickets["kept"]) == "kept"
    with pytest.raises(NotAllowed):
        whoami(tickets["removed"])
    with hub.connect() as node:
        assert [it["name"] for it in node.call("user.list")] == ["kept"]
        wait_until(lambda: not node.call("node.health")["reasons"])
        assert [node.call("kv.get", key="k", keyspace=it)["version"] for it in keyspaces] == versions
        assert load(node, "files", "large") == chunks
        for keyspace in keyspaces:
            node.call("kv.put", key="k", value="new", keyspace=keyspace)


def values_at(daemon: Daemon, keyspace: str, prefix: str = "") -> dict[bytes, bytes] | None:
    """Return the keys of a range with their values, or None while the range is not available."""
    with suppress(PeernodeError), daemon.connect() as node:
        return {it.key: it.value for it in node.scan(prefix, keyspace=keyspace)}
    return None


def test_leaves_send_again_what_the_restored_hub_lacks(daemons: Daemons) -> None:
    """A leaf's later writes and deletes return, prices end equal, and a removed leaf stays removed."""
    hub, archive = daemons("hub").start("--require-user"), daemons.home / "hub.tar"
    with hub.connect() as owner:
        owner.put_many({"tea": "2", "milk": "1"}, keyspace="prices")
        owner.put("opened", "1", keyspace="sales")
        shop, stolen = (add_leaf(daemons, hub, it, "read prices", f"write sales {it}/") for it in ("a", "b"))
        wait_until(lambda: values_at(shop, "sales", "a/") == values_at(stolen, "sales", "b/") == {})
        owner.call("user.remove", name="b", **PATIENT)
        with shop.connect() as till:
            till.put_many({"a/changed": "old", "a/voided": "old"}, keyspace="sales")
            wait_until(lambda: len(values_at(hub, "sales", "a/")) == 2)
            run(daemons, "backup", "--identity", archive, "--node", "hub")
            till.put_many({"a/changed": "new", "a/later": "new"}, keyspace="sales")
            till.delete("a/voided", keyspace="sales")
        sales = {b"a/changed": b"new", b"a/later": b"new"}
        owner.put_many({"tea": "3", "rum": "9"}, keyspace="prices")
        prices = {b"tea": b"3", b"milk": b"1", b"rum": b"9"}
        wait_until(lambda: values_at(hub, "sales", "a/") == sales and values_at(shop, "prices") == prices)
    stolen.kill()
    assert "leaf" in run(daemons, "backup", "--identity", f"{archive}.leaf", "--node", "a", exit_code=2)

    replace_hub(daemons, hub, archive, "--require-user")

    wait_until(lambda: values_at(hub, "sales", "a/") == sales, what="the sales to be sent again")
    prices = {b"tea": b"2", b"milk": b"1"}
    wait_until(lambda: values_at(shop, "prices") == values_at(hub, "prices") == prices, what="equal prices")
    start_leaf(stolen)
    assert "uplink.connected" not in wait_until(lambda: uplink_events(stolen))[0]


def test_counters_and_late_leaves_survive_two_restores(daemons: Daemons) -> None:
    """Increments count once, and a leaf that enrolled after the backup brings its writes with a new ticket."""
    hub, archive = daemons("hub").start(), daemons.home / "hub.tar"
    with hub.connect() as owner:
        owner.put("opened", "1", keyspace="sales")
    shop = add_leaf(daemons, hub, "a", "write sales a/")
    wait_until(lambda: values_at(shop, "sales", "a/") == {})
    with shop.connect() as till:
        till.call("kv.incr", key="a/count", keyspace="sales")
        wait_until(lambda: values_at(hub, "sales", "a/") == {b"a/count": b"1"})
        run(daemons, "backup", "--identity", archive, "--node", "hub")
        till.call("kv.incr", key="a/count", keyspace="sales")
    late = add_leaf(daemons, hub, "b", "write sales b/")
    wait_until(lambda: values_at(late, "sales", "b/") == {})
    with late.connect() as till:
        till.put("b/sale", "v", keyspace="sales")
    sales = {b"opened": b"1", b"a/count": b"2", b"b/sale": b"v"}
    wait_until(lambda: values_at(hub, "sales") == sales)

    for _ in range(2):
        late.kill()
        replace_hub(daemons, hub, archive)
        start_leaf(late, "--ticket", invite_leaf(hub, "b", "write sales b/"))
        wait_until(lambda: values_at(hub, "sales") == sales, what="the sales to be sent again")
    assert values_at(shop, "sales", "a/") == {b"a/count": b"2"}


def test_surviving_member_supplies_later_removals(daemons: Daemons) -> None:
    """The restored node admits no user until it has heard from the other member, and then has its writes."""
    (hub, other), archive = daemons.start(["hub", "other"]), daemons.home / "hub.tar"
    await_first_syncs(hub, other)
    (hub.directory / "cluster.key").unlink()
    with hub.connect() as node:
        password = add_user(node, "app")
        assert "but not cluster.key" in run(daemons, "backup", "--identity", archive, "--node", "hub")
        node.call("kv.put", key="later", value="v", acks=1)
        node.call("user.remove", name="app", **PATIENT)
    other.kill()

    output = replace_hub(daemons, hub, archive)

    assert "peernode sync skip" in output
    assert "cluster.key is not in the backup" in output
    assert login_outcome(hub, password) == "unavailable"
    other.start()
    assert settled_login_outcome(hub, password) == "not_allowed"
    with hub.connect() as node:
        assert node.call("kv.get", key="later")["value"] == b"v"


@pytest.mark.long
def test_hub_that_has_replaced_another_is_restored(daemons: Daemons) -> None:
    """A hub that once joined through another member waits for it, and `restore` names the way out."""
    (first, hub), archive = daemons.start(["first", "hub"]), daemons.home / "hub.tar"
    await_first_syncs(first, hub)
    first.terminate()
    wait_until(lambda: hub.state_of("first") == "left")
    run(daemons, "forget", "first")
    with hub.connect() as node:
        password = add_user(node, "app")
    run(daemons, "backup", "--identity", archive)
    hub.kill()
    shutil.rmtree(hub.directory)

    assert "peernode sync skip" in run(daemons, "restore", "--identity", archive)
    hub.launch()
    wait_until(lambda: daemons.command("sync", "skip").returncode == 0)
    assert settled_login_outcome(hub, password) == "app"


def test_damaged_data_is_named(daemons: Daemons) -> None:
    """A damaged chunk or row makes the backup exit with 1, and the restore says that it is incomplete."""
    hub, archive, chunk = daemons("hub").start(), daemons.home / "hub.tar", urandom(5000)
    with hub.connect() as node:
        store(node, "default", "large", [chunk])
        node.put("small", "v")
        node.call("store.check", fresh=True)
    files_of(hub, chunk)[0].write_bytes(bytes(len(chunk)))
    with closing(sqlite3.connect(hub.directory / "store.sqlite")) as database, database:
        database.execute("UPDATE entry SET value = x'39' WHERE key = ?", (b"small",))

    output = run(daemons, "backup", "--identity", archive, exit_code=1)

    assert "failed large: its large value is damaged" in output
    assert "failed store.sqlite: it has damaged rows" in output
    assert "incomplete" in run(daemons, "restore", "--identity", archive, "--data-dir", daemons.home / "new")


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemons]:
    """A running node, with its archive in the file `hub.tar` of the home directory."""
    with daemons_in(tmp_path_factory.mktemp("identity")) as daemons:
        daemons("hub").start()
        run(daemons, "backup", "--identity", daemons.home / "hub.tar")
        yield daemons


def with_file(archive: bytes, name: str, kind: bytes = tarfile.REGTYPE) -> bytes:
    """Insert an empty file after the manifest."""
    header = tarfile.TarInfo(name)
    header.type = kind
    return archive[:1024] + header.tobuf() + archive[1024:]


def flipped(content: bytes, offset: int) -> bytes:
    return content[:offset] + bytes([content[offset] ^ 1]) + content[offset + 1 :]


DAMAGE = {
    "empty": lambda archive: b"",
    "cut in the manifest": lambda archive: archive[:520],
    "cut in a file": lambda archive: archive[: len(archive) // 2],
    "cut before the checksum": lambda archive: archive[:-2048],
    "cut and compressed": lambda archive: gzip.compress(archive)[:-200],
    "a bit of the name": lambda archive: flipped(archive, archive.index(b'"hub"') + 1),
    "a bit of a header": lambda archive: flipped(archive, 1030),
    "a bit of the database": lambda archive: flipped(archive, len(archive) // 2),
    "a path outside": lambda archive: with_file(archive, "../../outside"),
    "a link": lambda archive: with_file(archive, "seeds", tarfile.SYMTYPE),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_damaged_archive_restores_nothing(saved: Daemons, tmp_path: Path, damage: str) -> None:
    """No file of a truncated or altered archive stays on the disk."""
    (archive := tmp_path / "bad").write_bytes(DAMAGE[damage]((saved.home / "hub.tar").read_bytes()))
    assert "damaged" in run(
        saved, "restore", "--identity", archive, "--data-dir", tmp_path / "new", exit_code=2
    )
    assert {it.name for it in tmp_path.rglob("*")} <= {"bad", "new", "lock"}


def test_mistaken_restores_are_refused(saved: Daemons, tmp_path: Path) -> None:
    """Neither a running nor a stopped node is overwritten, and each kind of backup needs its own command."""
    archive, plain, new = saved.home / "hub.tar", tmp_path / "all.jsonl", tmp_path / "new"
    assert "another daemon runs" in run(saved, "restore", "--identity", archive, exit_code=2)
    restored = json.loads(run(saved, "restore", "--identity", archive, "--data-dir", new, "--json"))
    assert (restored["name"], restored["data_dir"]) == ("hub", str(new))
    assert all(it.stat().st_mode & 0o077 == 0 for it in new.rglob("*"))
    assert "not empty" in run(saved, "restore", "--identity", archive, "--data-dir", new, exit_code=6)
    assert "restore --identity" in run(saved, "restore", archive, exit_code=2)
    run(saved, "backup", plain)
    assert "without --identity" in run(saved, "restore", "--identity", plain, exit_code=2)


def test_redirected_output_becomes_private(saved: Daemons, tmp_path: Path) -> None:
    """A file that the shell has created loses its permissions, and can be restored from a pipe."""
    command, env = [sys.executable, "-P", "-m", "peernode"], environment(saved.home)
    with (archive := tmp_path / "public").open("wb") as file:
        archive.chmod(0o644)
        subprocess.run([*command, "backup", "--identity", "-"], stdout=file, env=env, check=True)
    assert archive.stat().st_mode & 0o777 == 0o600
    restore = [*command, "restore", "--identity", "-", "--data-dir", str(tmp_path / "new")]
    subprocess.run(restore, input=archive.read_bytes(), env=env, check=True)


def test_copy_is_for_one_owner_at_a_time(saved: Daemons) -> None:
    """No grant allows a copy. It is deleted when its connection closes, and no second one is made before that."""
    hub = saved.all[0]
    with hub.connect() as owner, hub.connect() as user:
        user.call("auth.login", password=add_user(owner, "ops", "admin --all-keyspaces", "admin --status"))
        with pytest.raises(NotAllowed):
            user.call("store.copy")
        copy = Path(owner.call("store.copy")["database"].decode())
        with pytest.raises(PeernodeError, match="another backup"):
            owner.call("store.copy")
        assert copy.exists()
    wait_until(lambda: not copy.parent.exists())
