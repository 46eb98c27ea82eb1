"""Wrong rules for what a node may claim, each with the schedule and the claim that expose it."""

from msgspec.structs import replace

from peernode.protocol.antientropy import full_disk
from peernode.protocol.antientropy.chunk_merger import ChunkMerger
from peernode.protocol.antientropy.completeness import CompletenessTracker
from peernode.protocol.antientropy.peer_records import SyncPeers
from peernode.protocol.antientropy.pull_session import PullSession
from peernode.protocol.features.claims.stopping import StopCheck
from peernode.protocol.features.claims.verdicts import Claims
from peernode.protocol.features.sharding.forwarding.write_positions import WritePositions
from peernode.protocol.features.sharding.placement.assignments import Assignments
from peernode.protocol.features.sharding.placement.initial_replicas import InitialReplicas
from peernode.protocol.features.sharding.replicas.old_copies import OldCopies
from peernode.protocol.features.sharding.replicas.shard_map import ShardMap
from peernode.protocol.recovery.seq_reuse import SeqReuseRepair
from peernode.protocol.replica.lost_keys import LostKeys

from ..mutation import caught_by, wrap
from . import claim_scenarios as scenarios

# Absent keys, listings and readiness


@caught_by(scenarios.two_new_members, "absence")
def any_source_completes(patch):
    """A session with a member that awaits its own first sync counts as a first sync."""
    patch.setattr(SyncPeers, "counts_as_full_sync", lambda self, session: True)


@caught_by(scenarios.rolling_replacement, "ready")
def ready_without_replicas(patch):
    """A new member is ready as soon as it has the root store."""
    patch.setattr(InitialReplicas, "missing", lambda self: [])


@caught_by(scenarios.rolling_replacement, "progress")
def no_inheritance(patch):
    """A new member does not take over the replicas of the dead member of its name."""
    patch.setattr(Assignments, "replacements", lambda self, definition: {})


@caught_by(scenarios.restored_cluster, "absence")
def copy_asks_one_member(patch):
    """A copy is complete once it has compared with any other copy."""
    wrap(
        patch,
        CompletenessTracker,
        "awaited_members",
        lambda original, self: (
            set()
            if any(it.last_sync_ms is not None for it in self._sync.peers.by_node.values())
            else original(self)
        ),
    )


@caught_by(scenarios.restored_cluster, "withheld")
def copies_wait_forever(patch):
    """Only a complete store completes a copy."""
    patch.setattr(CompletenessTracker, "_complete_copy", lambda self, turn: None)


@caught_by(scenarios.old_copy_of_moved_shard, "absence")
def given_away_copy_serves(patch):
    """A copy serves its keys even if other members have taken its place."""
    patch.setattr(OldCopies, "_has_moved_on", lambda self, replica: False)


@caught_by(scenarios.holder_is_forgotten, "absence")
@caught_by(scenarios.holder_was_forgotten, "absence")
def forgetting_completes_a_copy(patch):
    """A copy need not compare with a member that is forgotten."""
    patch.setattr(OldCopies, "_newly_forgotten", lambda self, replica: set())


@caught_by(scenarios.copy_outlives_a_holder, "placement")
def any_forgotten_holder_is_a_successor(patch):
    """A member that was lost before a copy was made counts as having taken its place."""
    patch.setattr(OldCopies, "store_outlived", lambda self, turn: None)


@caught_by(scenarios.rollback_of_moved_shard, "absence")
def rollback_spares_replicas(patch):
    """The proof of a rollback concerns only the root store."""
    patch.setattr(OldCopies, "note_rollback", lambda self, turn, rows: False)


@caught_by(scenarios.damaged_source, "absence")
def lost_key_is_absent(patch):
    """A key that the source could not send does not exist."""
    patch.setattr(LostKeys, "error_for", lambda self, full_key: None)


@caught_by(scenarios.damaged_source, "listing")
def lost_key_is_not_listed(patch):
    """A listing does not name the keys that the source could not send."""
    patch.setattr(LostKeys, "between", lambda self, *bounds: [])


# Health and the primary


@caught_by(scenarios.full_primary, "primary")
def full_disk_stays_primary(patch):
    """The primary is chosen from the shard directory alone, which a full disk cannot change."""
    patch.setattr(ShardMap, "cannot_store", lambda self, node: False)


@caught_by(scenarios.full_member_is_drained, "placement")
def full_disk_is_sent_all_entries(patch):
    """A pull brings values too, whose failed commit takes the rows of the shard directory with it."""
    patch.setattr(full_disk.FullDiskFilter, "fits", lambda self, entry: True)
    patch.setattr(PullSession, "storable", lambda self, replica, entries: entries)


@caught_by(scenarios.full_member_is_drained, "backup")
def partial_session_adopts_cut(patch):
    """A session that left out values for a full disk covers them in the version vector."""
    wrap(
        patch,
        ChunkMerger,
        "merge_chunk",
        lambda original, self, turn, session, chunk: original(
            self, turn, session, replace(chunk, has_omitted=False)
        ),
    )


@caught_by(scenarios.lagging_primary, "primary")
def assignment_picks_primary(patch):
    """The first assigned replica is the primary even if it is behind."""
    patch.setattr(ShardMap, "_rank", lambda self, shard, node: 0)


@caught_by(scenarios.separated_replicas, "healthy")
def reachable_is_connected(patch):
    """Replicas that this node reaches are assumed to reach each other."""
    patch.setattr(ShardMap, "disconnected", lambda self, shard: [])


@caught_by(scenarios.slow_catch_up, "healthy")
def never_behind(patch):
    """A restarted node is healthy as soon as it is connected."""
    patch.setattr(CompletenessTracker, "lag_reason", "")


@caught_by(scenarios.continuous_writes, "flapping")
def any_lag_counts(patch):
    """A store is behind whenever it lacks an announced write."""

    def measure_lag(self, now_s):
        self._is_lagging = any(
            self._lacks(origin, it.head) for origin, it in self._sync.missing_heads.items()
        )

    patch.setattr(CompletenessTracker, "_measure_lag", measure_lag)


# Claims that rest on a survey


@caught_by(scenarios.separated_replicas, "in sync")
def only_own_shards_compared(patch):
    """The shards that a node does not hold are in sync."""
    wrap(
        patch,
        Claims,
        "_is_shard_in_sync",
        lambda original, self, survey, shard: (
            shard not in self._local.replicas or original(self, survey, shard)
        ),
    )


@caught_by(scenarios.resumed_from_a_snapshot, "withheld")
def lowered_head_stays(patch):
    """A node that has pulled with a lowered head does not tell its peer the real one afterwards."""
    patch.setattr(
        SeqReuseRepair, "on_resynced", lambda self, turn, peer, link: self.peers_to_resync.discard(peer)
    )


@caught_by(scenarios.separated_replicas, "backup")
def backup_reads_primary(patch):
    """A backup takes what the primary of a shard has."""
    patch.setattr(Claims, "heads_to_read", lambda self, survey, shard: [])


@caught_by(scenarios.slow_catch_up, "backup")
def backup_does_not_wait(patch):
    """A backup takes what the root store has."""
    patch.setattr(Claims, "members_ahead", lambda self, survey: [])


@caught_by(scenarios.only_complete_member, "leave")
def anyone_may_leave(patch):
    """A node may leave whatever the other members hold."""
    patch.setattr(StopCheck, "leave_refusal", lambda self, own, survey: None)


@caught_by(scenarios.unreplicated_write, "ok to stop")
def current_copy_suffices(patch):
    """A node may stop if another copy is current, even if that lacks the latest writes."""
    patch.setattr(StopCheck, "_are_held", lambda self, store, own, others: True)


@caught_by(scenarios.write_at_lost_primary, "wait")
def last_write_stands_for_all(patch):
    """WAIT asks only about the last write to each shard, whichever replica made the earlier ones."""
    wrap(patch, WritePositions, "rounds", lambda original, self: original(self)[:1])
