"""Tests of the switch to collection rows, before which a store looks for none."""

import pytest

from peernode.protocol.collections.format_upgrade import SWITCH_FULL_KEY
from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE

from .rig import FULL_KEY, Site, add, expire, overwrite, remove


def test_other_writes_do_not_switch() -> None:
    """Strings, and commands that change no collection, do not switch the cluster to the row format."""
    site = Site()
    site.run(remove(b"x"), expire(site.time_ms + 9), overwrite(b"text"))
    assert not site.collections.has_rows


def test_a_failed_first_write_does_not_switch() -> None:
    """A first collection write whose commit fails leaves the store as it was."""
    site = Site()
    site.handle(add(b"x"))
    site.fail()
    assert not site.collections.has_rows


def test_the_switch_is_permanent() -> None:
    """It takes effect once a collection write is staged, and outlasts a delete and a restart."""
    site = Site()
    site.handle(add(b"x"))
    assert site.collections.has_rows
    site.run(overwrite(None))
    assert Site(disk=site.disk, run=2).collections.has_rows


@pytest.mark.parametrize(
    "keyspace", [SWITCH_FULL_KEY[0], MEMBERS_KEYSPACE, FULL_KEY[0]], ids=["record", "row", "header"]
)
def test_any_collection_entry_switches(keyspace: int) -> None:
    """The record of the switch, a row and a header can arrive in any order, and each is enough."""
    site, other = Site("a"), Site("b")
    other.run(add(b"x"))
    site.merge([it for it in other.disk.entries.values() if it.keyspace == keyspace])
    site.commit()
    assert site.collections.has_rows and Site("a", site.disk, run=2).collections.has_rows


def test_a_header_whose_commit_fails_does_not_switch() -> None:
    """A replicated collection header switches the node to the row format permanently only once it is stored."""
    site, other = Site("a"), Site("b")
    other.run(add(b"x"))
    site.merge([other.disk.get(*FULL_KEY)])
    assert site.collections.has_rows
    site.fail()
    assert not site.collections.has_rows
    site.merge([other.disk.get(*FULL_KEY)])
    site.commit()
    assert Site("a", site.disk, run=2).collections.has_rows
