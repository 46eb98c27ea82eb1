"""The bugs that the schedules of write_order.py must catch."""

from msgspec.structs import replace

from peernode.protocol.antientropy import pre_horizon
from peernode.protocol.antientropy.pre_horizon import PreHorizonEntries
from peernode.protocol.gc import orphan_entry_rewrite
from peernode.protocol.kv.counters import layout
from peernode.protocol.kv.counters.reset import CounterReset
from peernode.protocol.kv.gc_tasks import StrayCounterRowsTask
from peernode.protocol.replica import entry as entry_module
from peernode.protocol.replica import write_provenance
from peernode.protocol.replica.gc_horizon import GcHorizons
from peernode.protocol.replica.replica import Replica
from peernode.protocol.replica.write_provenance import refresh_source

from ...mutation import caught_by, despite, during, noop, wrap
from ..scripted import forget_uncovered_writes
from . import write_order
from .counter_mutants import counter_admits_deleted_value


@caught_by(write_order.deleted_later, "outcome")
@caught_by(write_order.logged_in_again, "outcome")
@caught_by(write_order.earlier_write_returns_first, "outcome")
def inverted_writes_stay(patch):
    """An earlier write that was lifted above the GC horizon keeps winning against later writes."""
    patch.setattr(PreHorizonEntries, "_may_lift", noop)


@caught_by(write_order.earlier_write_returns_first, "outcome")
def refresh_forgets_write_time(patch):
    """The TTL refresh of a lifted entry does not keep the timestamp of the client's write."""

    def as_any_renewal(original, self, turn, full_key, old, *rest):
        if old is None or not old.is_lifted:
            return original(self, turn, full_key, old, *rest)
        value, expires_ms, renews = (*rest, 0)[:3]
        source = refresh_source(old, value, renews)
        return self.put_at(turn, full_key, old, value, self.clock.tick(turn.now), expires_ms, renews, source)

    wrap(patch, Replica, "put_over", as_any_renewal)


@caught_by(write_order.seen_and_deleted, "outcome")
def lifts_deleted_writes(patch):
    """A later write is lifted above an earlier one even if a purged tombstone has superseded it."""
    patch.setattr(PreHorizonEntries, "_may_lift", lambda *_, **__: True)


@caught_by(write_order.restored_from_before_write, "E2")
@caught_by(write_order.refreshed_with_an_emptied_store, "outcome")
@caught_by(write_order.refreshed_by_a_joiner, "outcome")
def omits_sources(patch):
    """Entries do not name their original write, as in versions before 0.3. Only peer watermarks remain."""
    patch.setattr(write_provenance, "pack_source", lambda *_: b"")


@caught_by(despite(counter_admits_deleted_value, write_order.refreshed_behind_a_new_counter), "outcome")
@caught_by(write_order.lifted_copy_from_a_current_peer, "outcome")
def ignores_superseded_source(patch):
    """An entry is merged although its source shows that a purged tombstone has superseded it."""
    patch.setattr(GcHorizons, "was_superseded", noop)


@caught_by(despite(ignores_superseded_source, write_order.lifted_by_node_that_missed_it), "outcome")
def lifted_entry_is_never_pre_horizon(patch):
    """An entry is compared with the GC horizon by its rank, and not by the time of its write."""

    def late_by_rank(original, self, entry, *rest):
        return original(self, entry, *rest) and entry.value_hlc <= self.by_keyspace[entry.keyspace].timestamp

    wrap(patch, GcHorizons, "is_pre_horizon", late_by_rank)


@caught_by(write_order.ended_and_lifted, "outcome")
def tombstone_ties_with_its_write(patch):
    """A tombstone that has the timestamp of a write is not ordered after that write."""
    patch.setattr(entry_module, "client_order", lambda it: it.write_hlc)


@caught_by(write_order.deleted_before_its_adoption, "outcome")
def orphan_rewrite_omits_original(patch):
    """The rewrite of an orphaned entry names only itself as its source."""
    patch.setattr(orphan_entry_rewrite, "orphan_source", lambda _, *dot: write_provenance.pack_source(*dot))


@caught_by(despite(forget_uncovered_writes, write_order.deleted_after_its_adoption), "outcome")
def orphan_rewrite_omits_itself(patch):
    """The rewrite of an orphaned entry names only the original write as its source."""
    patch.setattr(orphan_entry_rewrite, "orphan_source", lambda entry, *_: write_provenance.source_of(entry))


@caught_by(write_order.lifted_and_adopted, "outcome")
def orphan_rewrite_forgets_write_time(patch):
    """The rewrite of a lifted entry takes its rank as the time of the write."""

    def at_its_rank(original, self, turn, entry):
        original(self, turn, replace(entry, hlc=max(entry.hlc, entry.value_hlc)))

    wrap(patch, Replica, "rewrite", at_its_rank)


@caught_by(write_order.lifted_entry_arrives_while_unwritable, "outcome")
def unwritable_node_merges_by_rank(patch):
    """A node that may not write yet decides an inverted pair by rank."""

    def or_by_rank(original, self, turn, session):
        for entry in () if original(self, turn, session) else list(self._replica.set_aside):
            self._replica.merge(turn, entry.origin, [entry], include_covered=True)
        return True

    wrap(patch, PreHorizonEntries, "resolve_set_aside", or_by_rank)


@caught_by(write_order.reset_arrives_before_counter_row, "outcome")
def early_reset_row_is_stray(patch):
    """A reset row is deleted as stray although the row that it cancels has yet to arrive."""
    during(patch, StrayCounterRowsTask, "step", Replica, "is_durable", lambda *_: True)
    patch.setattr(CounterReset, "awaits_increments", noop)  # a redundant safeguard


@caught_by(write_order.refreshed_behind_a_new_counter, "outcome")
def stale_refresh_deletes_new_counter(patch):
    """The tombstone that ends a stale TTL refresh replaces a counter that has since started from zero."""
    patch.setattr(PreHorizonEntries, "_restarted_counter", noop)
    patch.setattr(CounterReset, "may_restore", noop)  # a redundant safeguard


@caught_by(write_order.refreshed_after_a_delete, "E6")
def refresh_is_a_write(patch):
    """A TTL refresh ranks like a new write of the value."""

    def as_a_write(original, entry, ends_ms):
        return original(entry, ends_ms) if entry.is_counter else (entry.value, ends_ms, 0)

    wrap(patch, layout, "refresh_fields", as_a_write)


@caught_by(write_order.expires_after_it_is_lifted, "E7")
def lifting_drops_ttl(patch):
    """An entry loses its expiry when it is lifted above the GC horizon."""

    def without_its_expiry(original, self, turn, entry, rank):
        original(self, turn, replace(entry, expires_ms=0) if not entry.is_counter else entry, rank)

    wrap(patch, PreHorizonEntries, "_lift", without_its_expiry)


@caught_by(write_order.resurrected_beside_a_tombstone, "S5")
def resurrects_without_lifting(patch):
    """An unseen write from before the GC horizon is merged at its old rank."""

    def without_lifting(original, self, turn, entry, parted):
        if self._is_live(entry) and not self._has_seen(entry, parted):
            self._replica.merge(turn, entry.origin, [entry])
        else:
            original(self, turn, entry, parted)

    wrap(patch, PreHorizonEntries, "_resolve_entry", without_lifting)


@caught_by(write_order.counted_over_a_lifted_tombstone, "outcome")
def counter_ties_with_lifted_tombstone(patch):
    """A counter that has the timestamp of a lifted tombstone counts as the earlier write."""

    def client_order(entry):
        return entry.write_hlc, entry.value is None and not entry.expires_ms

    for module in (entry_module, pre_horizon):
        patch.setattr(module, "client_order", client_order)


@caught_by(write_order.lifted_over_an_earlier_write, "outcome")
def earlier_entry_admits_deleted_write(patch):
    """A write counts as superseded only if its key has no local entry."""

    def was_superseded(original, self, entry, look_up, *evidence):
        return look_up((entry.keyspace, entry.key)) is None and original(self, entry, look_up, *evidence)

    wrap(patch, GcHorizons, "was_superseded", was_superseded)
