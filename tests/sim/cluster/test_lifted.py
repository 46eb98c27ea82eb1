"""Collections under keys whose entry was lifted above the GC horizon (see pre_horizon.py)."""

from collections.abc import Callable

import pytest

from ..mutation import planted
from .hosts import Host
from .regressions.collections import CollectionScript
from .regressions.write_order import lift_a_tombstone, next_seqs
from .regressions.write_order_mutants import omits_sources
from .scripted import CALM_S, KEY, KEYSPACE
from .tombstone_runs import GC_AGE_S


def test_a_collection_replaces_a_lifted_tombstone() -> None:
    """A new collection replaces a tombstone that was rewritten above the GC horizon, and peers rewrite nothing.

    The header has that tombstone's timestamp, and so does the new tombstone after the last member is removed.
    """
    script = CollectionScript()
    lift_a_tombstone(script)
    writer, *others = script.nodes
    before = next_seqs(others)
    for change, is_listed in ((script.add, True), (script.remove, False)):
        change(writer, "x")
        script.advance(CALM_S)
        listed = {host.disk.get(KEYSPACE, KEY).value is not None for host in script.nodes}
        assert (listed, next_seqs(others)) == ({is_listed}, before)


def refresh_as_version_0_2(script: CollectionScript, host: Host) -> None:
    """Refresh the key's TTL as version 0.2 does, without a `source` that identifies the original write."""
    replica = host.node.components.replica
    entry = replica.newest((KEYSPACE, KEY))
    with script.turn(host) as turn, planted(omits_sources):
        assert host.node.components.write_gate.try_open(turn)
        replica.put(turn, (KEYSPACE, KEY), entry.value, entry.expires_ms, entry.value_hlc)
    script.advance(0.2)


@pytest.mark.parametrize(
    ("remove", "left"),
    [(lambda it: it.remove(it.a, "x"), "yz"), (lambda it: it.clear(it.a), "z")],
    ids=["removal", "delete"],
)
def test_a_conversion_without_a_source_undoes_nothing(
    remove: Callable[[CollectionScript], None], left: str
) -> None:
    """Converting a packed set to rows undoes no purged removal, even after a TTL refresh by version 0.2.

    The packed value is the last write before the partition, and its rows have a timestamp one above it.
    """
    script = CollectionScript()
    script.pack(script.a, "xy", then_s=1)
    script.isolate(script.c)
    refresh_as_version_0_2(script, script.c)
    remove(script)
    script.advance(GC_AGE_S + 1.5)
    script.add(script.c, "z")
    script.end_with(left)


def test_a_conversion_of_a_lifted_value_without_a_source_survives() -> None:
    """A packed set that version 0.2 refreshed survives being lifted above the GC horizon and converted to rows.

    The value is older than the partition between `a` and `b`, but only `a` has had it, so `b` must not conclude
    that it was deleted.
    """
    script = CollectionScript()
    a, b, c = script.nodes
    script.isolate(c)
    script.pack(c, "xy")
    refresh_as_version_0_2(script, c)
    script.raise_horizons(a)
    script.isolate(b)
    script.link(a, c)
    script.until(lambda: script.value(a), 30, "it is not lifted")
    script.advance(CALM_S)
    script.add(a, "z")
    script.raise_horizons(b)
    script.end_with("xyz")
