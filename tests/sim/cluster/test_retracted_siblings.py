"""The clock repair of a leaf, or of a member of 1.0, neither loses nor revives a version of a key with siblings."""

import pytest
from msgspec.structs import replace

from peernode.protocol.clock import ClusterTime, timestamp_ms
from peernode.protocol.kv.conflicts import siblings
from peernode.protocol.kv.conflicts.resolution import SiblingWrites

from ..mutation import caught_by, mutants_of, noop, scripts_of
from .checks import require
from .hosts import Host
from .old_retractions import retract
from .sibling_purge_runs import values_of
from .sibling_scripts import KEY, Script


def repair_clock(cluster: Script, host: Host, cutoff: int) -> None:
    """Let a node find that its timestamps above `cutoff` are in the future."""
    with cluster.turn(host) as turn, pytest.MonkeyPatch.context() as patch:
        patch.setattr(ClusterTime, "time_ms", lambda self, now: timestamp_ms(cutoff))
        retract(host.node.components, turn, cutoff)


def shown_by_all(cluster: Script) -> set[frozenset[bytes]]:
    cluster.heal()
    cluster.advance(6)
    return {values_of(cluster.clients.read(host, KEY)) for host in cluster.nodes}


def earlier_version_is_deleted() -> None:
    """A node reuses its row and repairs its clock, while a peer deletes the version that the row had before."""
    cluster = Script()
    author, peer, _ = cluster.nodes
    cutoff = cluster.timestamp(0)
    cluster.advance(0.5)
    cluster.write(author)
    cluster.isolate(author)
    cluster.remove(peer)
    cluster.write(author)
    written = values_of(cluster.clients.read(author, KEY))
    repair_clock(cluster, author, cutoff)
    require(shown_by_all(cluster) == {written}, "lost: the rewritten version is gone")


def rewritten_version_is_replaced() -> None:
    """A peer replaces the version of a reused row, and its author repairs its clock without knowing that."""
    cluster = Script()
    author, peer, _ = cluster.nodes
    cutoff = cluster.timestamp(0)
    cluster.write(author)
    cluster.write(author)
    cluster.isolate(author)
    cluster.write(peer)
    written = values_of(cluster.clients.read(peer, KEY))
    repair_clock(cluster, author, cutoff)
    require(shown_by_all(cluster) == {written}, "revival: the replaced version is a sibling")


@caught_by(earlier_version_is_deleted, "G2")
def version_is_only_rewritten_in_place(patch):
    """The corrected timestamp ranks below the entry that has erased the row's earlier version."""
    patch.setattr(SiblingWrites, "duplicate_if_reused", noop)


@caught_by(rewritten_version_is_replaced, "G1")
def duplicate_outlives_its_original(patch):
    """A duplicate counts as a write that no client has seen."""
    decode = siblings.decode
    patch.setattr(siblings, "decode", lambda row: (it := decode(row)) and replace(it, original=None))


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("schedule", scripts_of(MUTANTS))
def test_schedule_passes_without_mutants(schedule):
    """All nodes show the one value that no client has replaced."""
    schedule()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant makes its schedule violate its invariant."""
    mutant.assert_caught()
