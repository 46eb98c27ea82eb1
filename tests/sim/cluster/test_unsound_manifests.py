"""A node that has silently lost a row sends no manifest that would erase the intact copy (replica/manifest.py)."""

from functools import partial
from itertools import count

import pytest
from msgspec.structs import replace

from peernode.protocol.antientropy.sender import SyncSender
from peernode.protocol.replica.digests import StoreDigests
from peernode.protocol.replica.manifest import ManifestBuilder

from ..mutation import caught_by, mutants_of, noop, planted, scripts_of, wrap
from .checks import require
from .scripted import KEY, KEYSPACE, ScriptedCluster
from .stranded_writes import started

SETTLE_S = 40.0


def with_absent_node() -> ScriptedCluster:
    """Return a cluster in which all nodes have `KEY`, and the last one has missed the purged delete of another."""
    cluster = started(3)
    source, _, away = cluster.nodes
    cluster.put(source)
    cluster.put(source, b"gone")
    cluster.fill(source, 60)
    cluster.advance(1)
    cluster.isolate(away)
    cluster.delete_and_purge(source, b"gone")
    cluster.advance(2)
    return cluster


def row_is_lost(*, is_renumbered: bool = False) -> None:
    """The damage follows the last scrub, and the absent node first reaches only the damaged one."""
    cluster = with_absent_node()
    source, _, away = cluster.nodes
    cluster.isolate(source)
    entry = source.disk.get(KEYSPACE, KEY)
    cluster.checks.altered(source, (KEYSPACE, KEY))
    source.disk.lose((KEYSPACE, KEY))
    if is_renumbered:
        source.disk._put(replace(entry, seq=entry.seq + 1))
    cluster.link(source, away)
    cluster.advance(SETTLE_S)
    require(cluster.value(away) == b"v", "erased: the manifest removes an intact row")
    if not is_renumbered:
        cluster.heal()
        cluster.advance(SETTLE_S)
        assert (cluster.visible_values(), cluster.visible_values(b"gone")) == ({b"v"}, {None})


def sender_keeps_writing() -> None:
    """Keys are added, replaced and deleted, locally and by a peer, while an intact store is listed."""

    def suspect_loss(_):
        require(False, "alarm: an intact store counts as damaged")

    with planted(lambda patch: patch.setattr(StoreDigests, "suspect_loss", suspect_loss)):
        cluster = with_absent_node()
        source, other, away = cluster.nodes
        cluster.lose_batches(away)  # gossip would repeat the delete
        cluster.hold_pulls(away, 5)  # both nodes dial, and the second link would end the session
        cluster.link(source, away)
        cluster.advance(4)
        steps = count()
        for _ in range(2_000):
            if cluster.value(away, b"gone") is None:
                break
            if any(it.manifest and it.manifest.check for it in source.node.components.replica.scans.values()):
                step = next(steps)
                write = partial(cluster.delete if step % 5 == 0 else cluster.put, (source, other)[step % 2])
                write(b"other/%d" % (70 - step % 70))
            cluster.advance(0.002)
        require(cluster.value(away, b"gone") is None, "the manifest is not applied")


def sender_keeps_overwriting_a_key() -> None:
    """No round trip of the session passes without a write."""
    cluster = with_absent_node()
    source, _, away = cluster.nodes
    cluster.lose_batches(away)
    cluster.link(source, away)
    for _ in range(4_000):
        if cluster.value(away, b"gone") is None:
            return
        if source.node.components.replica.scans:
            cluster.put(source)
        cluster.advance(0.002)
    require(False, "starved: the manifest never ends")


def test_a_row_with_an_altered_sequence_number_erases_nothing():
    """The number of rows is the same."""
    row_is_lost(is_renumbered=True)


@caught_by(row_is_lost, "erased")
def trusts_its_disk(patch):
    """A manifest is sent unless a scrub has found damage."""
    patch.setattr(SyncSender, "_is_sound", lambda *_: True)


@caught_by(sender_keeps_writing, "alarm")
def expects_replaced_rows(patch):
    """An entry that is replaced before the manifest reaches it counts as lost."""
    patch.setattr(ManifestBuilder, "on_changed", noop)


@caught_by(sender_keeps_overwriting_a_key, "starved")
def ends_only_when_idle(patch):
    """The last chunk has no parts, so it waits for a round trip in which no entry is replaced."""

    def send(original, self, turn, link, session, chunk):
        original(self, turn, link, session, replace(chunk, last=False) if chunk.manifest_parts else chunk)

    wrap(patch, SyncSender, "_send", send)


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("schedule", scripts_of(MUTANTS))
def test_schedule_passes_without_mutants(schedule):
    """Only a damaged store holds back its manifest."""
    schedule()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant makes its schedule violate its invariant."""
    mutant.assert_caught()
