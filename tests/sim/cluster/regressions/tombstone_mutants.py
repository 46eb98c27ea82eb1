"""The bugs that the schedules of tombstones.py must catch."""

from functools import partial
from types import SimpleNamespace

import msgspec
from msgspec.structs import replace

from peernode.protocol.antientropy import reconcile
from peernode.protocol.antientropy.chunk_merger import EntryMerger
from peernode.protocol.antientropy.peer_watermarks import PeerWatermarks
from peernode.protocol.antientropy.pre_horizon import PreHorizonEntries
from peernode.protocol.antientropy.receiver import SyncReceiver
from peernode.protocol.antientropy.reconcile import Reconciler
from peernode.protocol.antientropy.sender import SyncSender
from peernode.protocol.antientropy.write_readiness import Readiness
from peernode.protocol.gc.orphan_entry_rewrite import OrphanRewriter
from peernode.protocol.hybrid_clock import HybridClock
from peernode.protocol.membership.cluster_view import ClusterView
from peernode.protocol.membership.node_ephemeral_keys import EphemeralOwners
from peernode.protocol.recovery.seq_reuse import SeqReuseRepair
from peernode.protocol.replica.manifest import ManifestBuilder
from peernode.protocol.replica.replica import Replica
from peernode.protocol.replica.snapshot_scan import SnapshotScan

from ...mutation import caught_by, despite, during, noop, wrap
from ..scripted import KEY, KEYSPACE, forget_uncovered_writes, keep_lineages
from ..stand_ins import overriding
from . import rollbacks, tombstones
from .write_order_mutants import omits_sources


@caught_by(tombstones.restored_from_before_delete, "W1")
def sends_no_manifest(patch):
    """A peer that is behind the GC horizon gets no manifest."""
    patch.setattr(SyncSender, "_is_behind_horizon", noop)


@caught_by(rollbacks.write_with_reused_seq, "outcome")
def reused_seqs_are_not_rewritten(patch):
    """Writes under reused sequence numbers keep those numbers, so a manifest removes them."""
    patch.setattr(SeqReuseRepair, "rewrite", noop)


@caught_by(rollbacks.delete_with_reused_seq, "outcome")
def pull_hides_reused_seqs(patch):
    """A node that has reused sequence numbers pulls as if it had the original writes."""
    patch.setattr(SeqReuseRepair, "heads_for", lambda *it: it[-1])


@caught_by(tombstones.refreshed_after_unseen_delete, "C1")
def ignores_gc_horizon(patch):
    """An entry from before the GC horizon is merged like any other."""
    patch.setattr(Replica, "is_pre_horizon", noop)


@caught_by(despite(omits_sources, tombstones.refreshed_after_unseen_delete), "outcome")
def watermark_is_zero(patch):
    """A node assumes that it never had any write of a returning peer."""
    patch.setattr(PeerWatermarks, "synced_until", lambda *_: 0)


@caught_by(tombstones.purged_during_interrupted_sync, "outcome")
def manifest_spares_uncovered_entries(patch):
    """A manifest removes only entries that the receiver's own version vector covers."""

    def up_to_own_heads(original, self, turn, manifest, session, *rest):
        heads = self._replica.versions.vector
        cut = {it: min(head, heads.get(it, 0)) for it, head in session.cut.items()}
        return original(self, turn, manifest, msgspec.structs.replace(session, cut=cut), *rest)

    wrap(patch, Reconciler, "reconcile", up_to_own_heads)
    patch.setattr(Reconciler, "_stranded_seen", lambda *_: {})


@caught_by(tombstones.written_in_isolated_pair, "E2")
def pre_horizon_writes_are_deleted(patch):
    """Every entry from before the GC horizon is deleted, even a write that this node has never seen."""
    patch.setattr(
        PreHorizonEntries, "_resolve_entry", lambda self, turn, entry, _: self.delete_refreshed(turn, entry)
    )


@caught_by(despite(omits_sources, tombstones.written_in_isolated_pair), "E2")
def watermark_of_any_peer(patch):
    """The highest watermark of any peer applies to all peers."""
    patch.setattr(PeerWatermarks, "synced_until", lambda self, _: max(self._watermarks.values(), default=0))


@caught_by(despite(omits_sources, tombstones.isolated_pair_without_watermarks), "E2")
def unsynced_members_have_no_watermark(patch):
    """A member that has never synced with this node is left out of the watermarks."""

    def knowing_no_members(original, *args):
        original(*args[:-1], overriding(args[-1], data_peers=tuple))

    wrap(patch, PeerWatermarks, "__init__", knowing_no_members)


@caught_by(tombstones.refreshed_on_both_sides, "outcome")
def refreshes_are_not_tracked(patch):
    """A TTL refresh during a manifest sync counts as an unseen write, so no manifest is ever accepted."""
    patch.setattr(Reconciler, "on_compared", noop)


@caught_by(tombstones.overwritten_during_resurrection, "outcome")
def lifts_to_the_present(patch):
    """A resurrected entry gets a new timestamp, instead of a rank just above the GC horizon."""

    def as_of_now(self, turn, entry, _):
        self._replica.rewrite(turn, replace(entry, hlc=self._replica.digests.swept_ms + 250 << 16))

    patch.setattr(PreHorizonEntries, "_lift", as_of_now)


@caught_by(tombstones.manifest_arrives_before_pull, "outcome")
def manifest_precedes_pull(patch):
    """A manifest is applied although its sender has not seen all of this node's old entries."""
    patch.setattr(Reconciler, "_first_unseen", noop)


@caught_by(tombstones.refreshed_after_lost_row, "E2")
def every_sender_counts_as_stale(patch):
    """Old entries are judged even if their sender is not behind the GC horizon."""

    def judging_all(original, self, turn, session, *rest):
        session.sender_is_stale = True
        original(self, turn, session, *rest)

    wrap(patch, EntryMerger, "merge", judging_all)


@caught_by(tombstones.refreshed_during_manifest, "outcome")
def refresh_survives_manifest(patch):
    """A key that is refreshed during a manifest sync survives, although the manifest omits it."""
    patch.setattr(Reconciler, "_refreshes_of_deleted", lambda *_: ())


@caught_by(tombstones.refreshed_on_sender_and_receiver, "E2")
def tracks_only_local_refreshes(patch):
    """During a manifest sync, the refreshes that arrive from peers are not tracked."""

    def only_local_refreshes(original, self, entry, current):
        if entry.origin == self._replica.origin:
            original(self, entry, current)

    wrap(patch, Reconciler, "on_compared", only_local_refreshes)


@caught_by(tombstones.refreshed_on_sender, "outcome")
def manifest_omits_replaced_entries(patch):
    """A manifest omits the entries that were replaced during the sync."""
    patch.setattr(ManifestBuilder, "include", lambda *_: True)


@caught_by(tombstones.refreshed_by_new_origin, "E2")
def manifest_omits_successors(patch):
    """A manifest lists an entry that was replaced during the sync, but not its successor."""
    wrap(patch, SnapshotScan, "on_replaced", lambda original, self, old, new: original(self, old, old))


@caught_by(tombstones.refresh_staged_on_sender, "outcome")
def manifest_omits_entries_being_replaced(patch):
    """A manifest omits a stored entry while its successor waits for the disk."""
    patch.setattr(SyncSender, "_entries_in_flux", lambda self: self._replica.staged_entries())


@caught_by(tombstones.manifest_passed_on, "outcome")
def manifest_leaves_horizon(patch):
    """A node that applies a manifest does not adopt the sender's GC horizon."""
    wrap(
        patch, Replica, "advance_gc_horizon", lambda original, *args: args[0]._manifest_cut or original(*args)
    )


@caught_by(tombstones.manifest_passed_on, "S1")
def manifest_leaves_tombstones(patch):
    """An entry that a manifest omits becomes a tombstone under the same sequence number."""

    def as_tombstone(original, self, turn, entry):
        if entry.value is None:
            original(self, turn, entry)
        else:
            tombstone, pending = replace(entry, value=None, expires_ms=0), self.commits.of(turn)
            self.staging.add(tombstone)
            self.record_replacement(pending, tombstone, entry)
            self._stage(turn, pending, [tombstone])

    wrap(patch, Replica, "drop", as_tombstone)


@caught_by(tombstones.purge_due_during_sync, "outcome")
def purges_during_sync(patch):
    """A tombstone is purged although a running sync has yet to deliver it."""
    patch.setattr(SnapshotScan, "needs", noop)


@caught_by(tombstones.manifest_interrupted, "outcome")
def partial_manifest_removes_entries(patch):
    """Entries are removed before the whole manifest has arrived."""

    def removing_before_manifest_ends(original, self, turn, link, chunk):
        original(self, turn, link, chunk)
        held = self._replica.newest((KEYSPACE, KEY))
        if (
            chunk.manifest_parts
            and held is not None
            and not self._running[link].manifest.lists(held.origin, held.seq)
        ):
            self._replica.drop(turn, held)

    wrap(patch, SyncReceiver, "on_chunk", removing_before_manifest_ends)


@caught_by(tombstones.ephemeral_key_after_partition, "outcome")
def dead_owner_counts_as_exited(patch):
    """The ephemeral keys of a node are deleted as soon as it is declared dead."""
    patch.setattr(EphemeralOwners, "has_owner_exited", EphemeralOwners.is_hidden)


@caught_by(tombstones.orphan_rewritten, "outcome")
def orphans_are_never_rewritten(patch):
    """An entry behind a permanent sequence gap stays there."""
    patch.setattr(OrphanRewriter, "_may_rewrite", noop)


@caught_by(tombstones.orphan_rewritten_by_one_holder, "H1")
def orphan_rewrite_keeps_timestamp(patch):
    """The rewrite of an orphaned entry ties with the original."""

    def with_its_timestamp(original, self, turn, entry):
        original(self, turn, replace(entry, hlc=entry.hlc - 1, refreshes=0))

    wrap(patch, Replica, "rewrite", with_its_timestamp)


@caught_by(despite(forget_uncovered_writes, tombstones.orphan_sent_to_paused_node), "outcome")
def accepts_stale_chunk(patch):
    """A chunk is accepted however long ago it was requested."""

    def never_stuck(original, self, turn, *rest):
        for session in self._running.values():
            session.requested_s = turn.now.mono_s
        original(self, turn, *rest)

    wrap(patch, SyncReceiver, "on_chunk", never_stuck)


@caught_by(tombstones.written_with_slow_clock, "outcome")
def clock_ignores_gc_horizon(patch):
    """A node's clock does not advance to the GC horizon that it receives."""
    patch.setattr(HybridClock, "try_observe", noop)


@caught_by(tombstones.old_version_arrives_during_manifest, "E2")
def losing_version_implies_delete(patch):
    """A manifest is expected to list every version that arrived, even those that this node never stored."""
    wrap(
        patch,
        reconcile,
        "_covers_held_version",
        lambda original, vector, dots: original(vector, dict.fromkeys(dots, True)),
    )


@caught_by(tombstones.written_in_isolated_pair, "E2")
def deletes_every_pre_horizon_refresh(patch):
    """A TTL refresh from before the GC horizon is deleted even if this node never had its value."""
    patch.setattr(PreHorizonEntries, "_has_seen", lambda self, entry, parted: entry.refreshed_hlc > 0)


@caught_by(tombstones.relisted_after_a_failed_commit, "E2")
def deletes_listed_refresh(patch):
    """Only the remembered versions of a refreshed key are looked up in the manifest, and not the stored one."""

    def refreshes_of_deleted(original, self, state):
        remembered = {dot for dots in self._refresh_dots.values() for dot in dots}
        manifest = SimpleNamespace(lists=lambda *dot: dot in remembered and state.manifest.lists(*dot))
        return original(self, replace(state, manifest=manifest))

    wrap(patch, Reconciler, "_refreshes_of_deleted", refreshes_of_deleted)


@caught_by(rollbacks.rolled_back_while_the_only_holder_is_down, "token")
@caught_by(partial(rollbacks.rolled_back_while_the_only_holder_is_down, restarts=True), "token")
@caught_by(rollbacks.both_founders_are_rolled_back, "S1")
def keeps_lineage(patch):
    """A restarted node reuses sequence numbers that an absent peer holds."""
    keep_lineages(patch)


@caught_by(rollbacks.rolled_back_while_the_only_holder_is_down, "token")
def waives_tokens_while_a_member_is_down(patch):
    """The writes that a restarted node lacks count as lost, although an absent member may hold them."""
    during(patch, Readiness, "has_all_of_run", ClusterView, "data_peers", lambda _: [])
