"""The bugs that the schedules of replication.py must catch."""

from peernode.protocol.antientropy.chunk_merger import ChunkMerger
from peernode.protocol.antientropy.divergence import DivergenceDetector
from peernode.protocol.antientropy.session_scheduler import SessionScheduler
from peernode.protocol.kv.watcher import Watcher
from peernode.protocol.membership.detector.observer import Observer
from peernode.protocol.membership.membership import Membership
from peernode.protocol.node import Node
from peernode.protocol.replica.digest_history import DigestHistory
from peernode.protocol.replica.replica import Replica
from peernode.protocol.replica.vector_checkpoints import VectorCheckpoints
from peernode.protocol.replica.version_vector import VersionVector

from ...mutation import after_init, caught_by, during, noop, wrap
from ..scripted import keep_lineages
from . import replication


@caught_by(replication.written_on_both_sides, r"S\d")
def last_arrival_wins(patch):
    """The entry that arrives last wins, whatever its version."""
    patch.setattr(Replica, "newest", noop)
    patch.setattr(Replica, "newest_many", lambda self, _, keys: [None] * len(keys))


@caught_by(replication.written_during_a_sync, "S2")
def sync_adopts_current_vector(patch):
    """A sync ends by adopting the peer's current version vector, not that of the transferred snapshot."""

    def complete(original, self, turn, session):
        session.cut = session.cut | self._peers.heads.get(session.node, {})
        original(self, turn, session)

    wrap(patch, ChunkMerger, "_complete", complete)


@caught_by(replication.restarted_with_a_slow_clock, "S5")
def restart_forgets_clock(patch):
    """The hybrid logical clock forgets all issued and observed timestamps at a restart."""
    after_init(patch, Node, lambda node: setattr(node.components.clock, "last", 0))


@caught_by(replication.crashed_after_an_ack_from_memory, "S1")
def reuses_lost_seqs(patch):
    """The sequence numbers of writes that were acknowledged from memory and lost in a crash are reused."""
    keep_lineages(patch)


@caught_by(replication.last_link_closes_between_heartbeats, "L1")
def closed_link_leaves_heartbeat_overdue(patch):
    """The reports that follow from closing a link are due at once, but are not sent in that turn."""
    patch.setattr(Membership, "evaluate_after_disconnect", Membership.evaluate)


@caught_by(replication.written_on_both_sides, "S5")
def never_pulls(patch):
    """No sync session is ever started."""
    patch.setattr(SessionScheduler, "start_next", noop)


@caught_by(replication.held_behind_a_gap, "C1")
def reordering_counts_as_divergence(patch):
    """Entries that arrived out of order are mistaken for a divergence between replicas."""
    patch.setattr(DigestHistory, "record_entry", noop)
    patch.setattr(DivergenceDetector, "_is_confirmed", lambda *_: True)


@caught_by(replication.watched_across_a_restart, "W1")
def catch_up_stops_at_gap(patch):
    """A watcher catches up only to the version vector, and misses entries beyond a sequence gap."""

    def unread_ranges(original, self):
        return [(it, known, self._replica.versions.vector.get(it, 0)) for it, known, _ in original(self)]

    wrap(patch, Watcher, "_unread_ranges", unread_ranges)


@caught_by(replication.watched_across_a_rollback, "W1")
def resumes_after_rollback(patch):
    """A later write takes the number of one that a watcher has read, and that a disk rollback has lost."""
    keep_lineages(patch)


@caught_by(replication.checkpoint_arrives_first, "S6")
def covers_checkpoint_on_receipt(patch):
    """A node claims a vector checkpoint on receipt, without having the writes that it lists."""
    during(patch, VectorCheckpoints, "_try_cover", VectorCheckpoints, "head_of", lambda *_: 1 << 62)


@caught_by(replication.rolled_back_while_a_peer_commits, "rollback")
def reports_only_stored_seqs(patch):
    """A node tells a restarted peer only of the writes that are stored, and not of the staged ones."""

    def max_seqs_of(self, node):
        return [(origin[1], head) for origin, head in sorted(self.vector.items()) if origin[0] == node]

    patch.setattr(VersionVector, "max_seqs_of", max_seqs_of)


@caught_by(replication.rolled_back_behind_a_gap, "rollback")
def reports_no_seqs_behind_gaps(patch):
    """A node tells a restarted peer only of the writes that its version vector covers."""
    patch.setattr(VersionVector, "max_seq_of", VersionVector.staged_head)


@caught_by(replication.interrupted_after_a_deferred_entry, "S2")
def resumes_beyond_deferred_entries(patch):
    """The resume point of a sync advances past the entries that it has deferred."""

    def save_resume_point(original, self, turn, session, *rest):
        has_deferred, session.has_deferred = session.has_deferred, False
        original(self, turn, session, *rest)
        session.has_deferred = has_deferred

    wrap(patch, ChunkMerger, "_save_resume_point", save_resume_point)


@caught_by(replication.isolated_nodes_reconnect_in_turn, "V2")
def suspicions_outlast_isolation(patch):
    """Nodes keep the suspicions that they formed while isolated, and act on them when they reconnect."""

    def check_isolation(self, turn):
        self.is_isolated = self._appears_isolated(turn.now.mono_s)

    patch.setattr(Observer, "check_isolation", check_isolation)
