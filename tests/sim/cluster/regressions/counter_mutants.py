"""The bugs that the schedules of counters.py must catch."""

from peernode.protocol.antientropy.reconcile import Reconciler
from peernode.protocol.core.rows import Entry
from peernode.protocol.keyspaces.definitions import COUNTERS_KEYSPACE
from peernode.protocol.kv.counters.layout import shares_in
from peernode.protocol.kv.counters.reset import CounterReset
from peernode.protocol.membership.cluster_view import ClusterView
from peernode.protocol.replica import gc_horizon
from peernode.protocol.replica.gc_horizon import GcHorizons
from peernode.protocol.replica.replica import Replica

from ...mutation import caught_by, noop, wrap
from ..stand_ins import overriding
from . import counters


@caught_by(counters.incremented_after_unseen_delete, "outcome")
def any_node_deletes_counter_rows(patch):
    """A node treats the counter rows of other members as if those members had left."""

    def all_have_left(original, *args):
        original(
            *(overriding(it, has_left=lambda node: True) if type(it) is ClusterView else it for it in args)
        )

    wrap(patch, CounterReset, "__init__", all_have_left)


@caught_by(counters.created_with_and_without_ttl, "outcome")
def counter_ttl_is_not_preferred(patch):
    """Of two concurrent creations of a counter, the later one wins even if only the earlier one has a TTL."""
    patch.setattr(Entry, "is_strong_refresh", False)


@caught_by(counters.recreated_after_purge, "outcome")
def tombstone_outranks_new_counter(patch):
    """A tombstone wins against a counter whose author had purged that tombstone."""
    patch.setattr(GcHorizons, "counter_supersedes", noop)


@caught_by(counters.overtaken_by_a_deleted_value, "outcome")
def counter_admits_deleted_value(patch):
    """An entry is never pre-horizon if its key has a local entry, even a counter that started from zero."""

    def late_without_an_entry(original, self, entry, time_ms, look_up):
        has_entry = isinstance(look_up((entry.keyspace, entry.key)), Entry)
        return original(self, entry, time_ms, look_up) and (
            not has_entry or self.is_stale_counter(entry, time_ms)
        )

    wrap(patch, GcHorizons, "is_pre_horizon", late_without_an_entry)


@caught_by(counters.incremented_just_after_delete, "outcome")
def old_delete_outranks_new_counter(patch):
    """The age of a counter's delete is measured when the next counter is created, and not now."""
    wrap(patch, GcHorizons, "counter_supersedes", lambda original, *args: original(*args[:-1], 0))
    patch.setattr(CounterReset, "may_restore", noop)  # a redundant safeguard


@caught_by(counters.adopted_after_its_delete, "outcome")
def counter_rows_are_never_pre_horizon(patch):
    """A counter row that was rewritten as an orphan is merged although it was deleted and purged."""
    wrap(
        patch,
        gc_horizon,
        "is_before_horizon",
        lambda original, it, of: it.keyspace != COUNTERS_KEYSPACE and original(it, of),
    )


@caught_by(counters.incremented_just_after_expiry, "outcome")
def stale_counter_is_always_pre_horizon(patch):
    """An old counter counts as pre-horizon whatever entry its key has."""
    wrap(
        patch,
        GcHorizons,
        "is_pre_horizon",
        lambda original, self, *it: original(self, *it) or self.is_stale_counter(*it[:2]),
    )


@caught_by(counters.recreated_during_partition, "outcome")
def stale_counter_outranks_new_one(patch):
    """During a manifest sync, a new counter loses to the old entry that the manifest is about to remove."""
    patch.setattr(Reconciler, "replace_stale_counters", noop)


@caught_by(counters.incremented_in_expired_window, "outcome")
def counter_rows_outlive_expiry(patch):
    """The increments of an expired counter carry over into the next counter of its key."""
    patch.setattr(CounterReset, "_delete_orphaned_rows", noop)


@caught_by(counters.set_after_an_unseen_increment, "K4")
def reset_is_a_write(patch):
    """A reset row ranks by its own timestamp, and not by the version of the increment row that it cancels."""

    def put(original, self, turn, full_key, value, *rest):
        is_cover = full_key[1].endswith(b"c") and value is not None and len(full_key[1]) == 33
        return original(self, turn, full_key, value, *(rest[:1] if is_cover else rest))

    wrap(patch, Replica, "put", put)


@caught_by(counters.deleted_after_an_unseen_increment, "K4")
def delete_hides_unseen_increments(patch):
    """A counter stays deleted although it has increments that the delete had not seen."""
    patch.setattr(CounterReset, "_restore_hidden", noop)


@caught_by(counters.restarted_behind_an_unseen_delete, "outcome")
def stale_counter_is_never_pre_horizon(patch):
    """An old counter that follows a delete is merged unchanged, and so loses where a later tombstone remains."""
    patch.setattr(GcHorizons, "is_stale_counter", noop)


@caught_by(counters.arrives_before_the_gc_flag, "outcome")
def ignores_gc_keyspaces_of_peer(patch):
    """A new counter replaces an old tombstone only once the entry that enables GC has arrived."""
    wrap(patch, Reconciler, "expect_manifest", lambda original, self, _: original(self, ()))


@caught_by(counters.set_while_a_delete_hides_an_increment, "K4")
def set_cancels_hidden_increments(patch):
    """A set cancels the increments that a delete was hiding from its client."""

    def overwrite(original, self, turn, current, *rest):
        if current.is_deleted_counter:
            self._write_resets(turn, shares_in(self.rows(current)))
        return original(self, turn, current, *rest)

    wrap(patch, CounterReset, "overwrite", overwrite)
