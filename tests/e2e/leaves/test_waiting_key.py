"""An edit whose earlier version only a dead member has delays no other key of its leaf."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ...waiting import wait_until
from ..harness.daemons import Daemon, Daemons
from ..harness.leaves import add_leaf, await_uplink, await_values, start_leaf, values_of
from ..harness.ordering import await_in_sync, await_keyspaces
from .fleets import Fleet, files_in, fleet  # noqa: F401 (a fixture)
from .unsent_sales import GRANT, SALES, assert_counted_as_unsent, await_all_sent

DOCS = "docs"


def second_hub_and_leaf(daemons: Daemons, first: Daemon) -> tuple[Daemon, Daemon]:
    with first.connect() as office:
        office.create_keyspace(DOCS, "manual")
    leaf = add_leaf(daemons, first, "shop", GRANT, f"write {DOCS}")
    second = daemons("second").start("--seed", first.address)
    await_keyspaces([second], DOCS)
    await_in_sync(leaf)
    return second, leaf


@contextmanager
def known_only_to(first: Daemon, second: Daemon, leaf: Daemon) -> Iterator[None]:
    """Let only `first` and the leaf learn of the block's writes. Then `first` dies, and `second` serves the leaf."""
    await_in_sync(first)
    second.terminate()
    yield
    await_in_sync(leaf)
    first.kill()
    leaf.terminate()
    second.start(listen=second.address)
    await_uplink(start_leaf(leaf, "--seed", second.address))


@pytest.mark.long
def test_other_keys_pass_a_waiting_edit(daemons: Daemons) -> None:
    """The rest of its commit waits with it. The leaf names the key, and the edit later replaces its predecessor."""
    first = daemons("first").start()
    second, leaf = second_hub_and_leaf(daemons, first)
    with leaf.connect() as site:
        site.put("void", "tea", keyspace=SALES)
    await_in_sync(leaf)
    with known_only_to(first, second, leaf), first.connect() as office:
        office.put("menu", "tea", keyspace=DOCS)
    with leaf.connect() as site, second.connect() as office:
        context = wait_until(lambda: site.get("menu", keyspace=DOCS)).version
        commit = [{"key": "index", "value": "menu"}, {"key": "menu", "value": "cake", "context": context}]
        site.call("kv.mput", items=commit, keyspace=DOCS)
        site.put("note", "closed", keyspace=DOCS)
        site.delete("void", keyspace=SALES)
        site.put("sale", "tea", keyspace=SALES)
        await_values(second, SALES, {"sale": b"tea"})
        assert values_of(second, DOCS) == {"note": b"closed"}
        docs = {"menu": b"cake", "index": b"menu", "note": b"closed"}
        assert values_of(leaf, DOCS) == docs
        wait_until(lambda: "menu" in str(site.health()["reasons"]), what="health to name the key")
        wait_until(lambda: not any(it["current"] for it in office.call("leaf.list")["items"]))
    assert_counted_as_unsent(daemons, leaf)
    first.start(listen=first.address)
    leaf.kill()
    start_leaf(leaf)
    for daemon in (first, second, leaf):
        await_values(daemon, DOCS, docs)
    await_all_sent(leaf)


def test_a_delete_of_a_bridge_does_not_overtake_a_waiting_edit(fleet: Fleet, tmp_path: Path) -> None:  # noqa: F811
    """A draft is copied over a file and then removed, so the office must keep the draft until it has that file."""
    second, leaf = second_hub_and_leaf(fleet.daemons, fleet.hub)
    office, shop = tmp_path / "office", tmp_path / "shop"
    shop.mkdir()
    (shop / "draft").write_bytes(b"cake")
    fleet.start("shop", "files", shop, "-k", DOCS)
    fleet.wait_for(lambda: "draft" in values_of(second, DOCS))
    with known_only_to(fleet.hub, second, leaf):
        editor = fleet.start("hub", "files", tmp_path / "editor", "-k", DOCS)
        editor.wait_for_output("synchronizing")
        (tmp_path / "editor/menu").write_bytes(b"tea")
        fleet.wait_for(lambda: files_in(shop).get("menu") == b"tea")
        fleet.bridges.pop().kill()
    fleet.start("second", "files", office, "-k", DOCS)
    stored = values_of(second, DOCS)
    for key, change in (("menu", lambda it: it.write_bytes(b"cake")), ("draft", Path.unlink)):
        before = values_of(leaf, DOCS)[key]
        change(shop / key)
        fleet.wait_for(lambda key=key, before=before: values_of(leaf, DOCS).get(key) not in (None, before))
    (shop / "note").write_bytes(b"closed")
    fleet.wait_for(lambda: files_in(office) == {"draft": b"cake", "note": b"closed"})
    assert values_of(second, DOCS)["draft"] == stored["draft"]
    fleet.hub.start(listen=fleet.hub.address)
    fleet.wait_for(lambda: files_in(office) == files_in(shop) == {"menu": b"cake", "note": b"closed"})
    await_all_sent(leaf)
