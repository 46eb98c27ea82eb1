"""The invariants of leaves hold in scripted and random schedules, and catch each wrong rule."""

from unittest.mock import ANY

import pytest
from msgspec.structs import replace

from peernode.protocol.antientropy.pre_horizon import PreHorizonEntries
from peernode.protocol.clock import ClusterTime
from peernode.protocol.collections.urgent_header_repair import SupersededHeaders
from peernode.protocol.features.leaves.leaf import leaf_time, mirror, uplink
from peernode.protocol.features.leaves.leaf.mirror import Mirror
from peernode.protocol.features.leaves.leaf.outbox import Outbox
from peernode.protocol.features.leaves.leaf.uplink import Uplink
from peernode.protocol.features.leaves.member import receipts
from peernode.protocol.features.leaves.member.gateway import Gateway
from peernode.protocol.features.leaves.member.intake import Intake
from peernode.protocol.features.leaves.member.receipts import Receipts
from peernode.protocol.features.leaves.member.subscriptions import Subscriptions
from peernode.protocol.features.leaves.ranges import Ranges
from peernode.protocol.gc.orphan_entry_rewrite import OrphanRewriter
from peernode.protocol.recovery.clock_repair import ClockRepair
from peernode.protocol.replica.uncovered_writes import UncoveredWrites

from ..cluster.scripted import keep_lineages
from ..mutation import caught_by, during, mutants_of, noop, wrap
from . import clock_scripts, hub_scripts, scripts
from .runs import play


@pytest.mark.seeds(200, sample=4, pinned=(3, 284, 295, 300, 435, 436, 459, 569, 634, 811))
def test_random_schedule(seed):
    """All invariants hold under random clients and faults."""
    play(seed)


@pytest.mark.parametrize("script", scripts.SCRIPTS, ids=lambda it: it.__name__)
def test_script(script):
    """All invariants hold in the schedules that chance seldom finds."""
    script()


@caught_by(scripts.arbitrary_rows, "writes")
def no_write_check(patch):
    "A member trusts the leaf to respect its grants."
    patch.setattr(Ranges, "may_write", lambda *_: True)


@caught_by(scripts.writes_of_all_kinds, "reads")
def no_read_filter(patch):
    "A member forwards every change."
    patch.setattr(Subscriptions, "_matching", lambda self, _: list(self.by_span.values()))


@caught_by(scripts.lost_grant, "reads")
def stays_connected(patch):
    "A change of grants does not close the link."
    patch.setattr(Gateway, "_check_grants", noop)


@caught_by(scripts.arbitrary_rows, "writes")
def future_accepted(patch):
    "A member takes timestamps from the future."
    patch.setattr(Intake, "timestamp_limit", lambda *_: 1 << 62)


@caught_by(scripts.offline_write_is_older, "last write|no rollback")
def stamped_on_arrival(patch):
    "An upload gets the member's timestamp."
    wrap(
        patch,
        Intake,
        "_merge",
        lambda merge, it, turn, row: merge(it, turn, replace(row, hlc=it._root.clock.tick(turn.now))),
    )


@caught_by(scripts.unanswered_upload_is_purged, "once")
def no_receipt(patch):
    "Only the leaf remembers what was acknowledged."
    patch.setattr(Receipts, "progress_of", lambda *_: {})


@caught_by(scripts.receipt_ahead_of_its_rows, "no rollback")
def receipt_without_vector(patch):
    "A receipt counts on a member that lacks the rows behind it."
    patch.setattr(receipts, "_missing", lambda *_: [])


@caught_by(scripts.receipt_ahead_of_its_rows, "once")
def receipt_not_awaited(patch):
    "A member ignores a receipt whose rows are still on their way."
    during(patch, Receipts, "progress_of", Receipts, "has_ended", lambda *_: True)


@caught_by(scripts.receipt_outlives_its_rows, "last write|no rollback")
def ended_covers_receipt(patch):
    "A receipt counts although the rows behind it were lost."

    def progress_of(original, self, client):
        stored = [receipts._decode(it).progress for it in self._stored(client)]
        return None if original(self, client) is None else next(iter(stored), {})

    wrap(patch, Receipts, "progress_of", progress_of)


@caught_by(scripts.two_members_write_receipts, "once")
def shared_receipt(patch):
    "All members overwrite one receipt."
    patch.setattr(Receipts, "_own_key", lambda _, client: (0, receipts.RECEIPT_PREFIX + client))


@caught_by(scripts.restored_leaf, "last write|no rollback")
def one_position(patch):
    "A receipt is one position, and lineages are assumed to rise."

    def set_progress(self, progress):
        self.resume_at(max(((lineage, seq) for lineage, (seq, _) in progress.items()), default=(0, 0)))

    patch.setattr(Outbox, "set_progress", set_progress)


@caught_by(scripts.clock_slightly_ahead, "last write|no rollback")
def receipt_skips(patch):
    "A receipt passes over rows that have to wait."
    patch.setattr(Intake, "objection", noop)
    wrap(
        patch,
        Intake,
        "_merge",
        lambda merge, it, turn, row: row.hlc > it.timestamp_limit(turn) or merge(it, turn, row),
    )


@caught_by(scripts.restored_leaf, "last write|no rollback")
def same_lineage(patch):
    "A leaf keeps its lineage at a start."
    keep_lineages(patch)


@caught_by(scripts.member_is_behind, "no rollback")
def member_always_wins(patch):
    "A member's row or its absence replaces rows that the member has not seen."
    patch.setattr(Mirror, "_yields", lambda *_: True)


@caught_by(scripts.only_a_leaf_has_the_write, "converges")
def later_only(patch):
    "A member's row replaces one that it has seen only if it is later."
    wrap(
        patch,
        Mirror,
        "_yields",
        lambda yields, it, key, local, row: (
            mirror.is_later(row, local) if row else yields(it, key, local, row)
        ),
    )


@caught_by(scripts.delete_is_purged_meanwhile, "converges")
def no_digest(patch):
    "A round relies on the heads alone."
    patch.setattr(uplink, "digest_of", lambda *_: ANY)


@caught_by(scripts.only_a_leaf_has_the_write, "converges")
def no_second_pull(patch):
    "A leaf that has kept a row against the member does not compare again."
    patch.setattr(Uplink, "_is_equal", lambda _, connection: connection.is_complete)


@caught_by(scripts.member_has_missed_writes_of_all_kinds, "ahead")
def ahead_is_behind(patch):
    "A leaf that has more than its member does not count as current."
    patch.setattr(Mirror, "_note_kept", lambda self, _: setattr(self, "differs", True))


@caught_by(scripts.member_has_missed_writes_of_all_kinds, "ahead")
def ahead_is_equal(patch):
    "A leaf takes a member that has missed writes for one that holds them."
    patch.setattr(Uplink, "_is_ahead", noop)


@caught_by(scripts.only_a_leaf_has_the_write, "converges")
def never_ended(patch):
    "The lost writes of a member stay unseen for ever."
    patch.setattr(Receipts, "has_ended", lambda *_: False)


@caught_by(scripts.loser_of_an_upload, "converges")
def no_loser_reply(patch):
    "A member does not say against what an upload has lost."
    wrap(patch, Intake, "store", lambda store, *arguments: store(*arguments)[:0])


@caught_by(scripts.write_from_before_the_horizon, "C1")
def no_lift(patch):
    "An upload from before the GC horizon keeps its rank."
    during(
        patch, Intake, "_merge", PreHorizonEntries, "resolve", lambda _, turn, entries, synced_until: entries
    )


@caught_by(scripts.refresh_of_a_purged_value, "once")
def refresh_is_write(patch):
    "A TTL refresh of a deleted value is stored."
    patch.setattr(Outbox, "continues", lambda *_: False)


@caught_by(scripts.refresh_of_an_unsent_value, "last write|no rollback")
def refresh_is_seen(patch):
    "A TTL refresh of an absent key is always discarded."
    patch.setattr(Outbox, "_has_had", lambda *_: True)


@caught_by(scripts.refresh_of_an_unsent_value, "last write|no rollback")
def source_by_position(patch):
    "A refreshed write counts as uploaded once the receipt has passed its number."
    patch.setattr(Outbox, "_has_had", lambda self, origin, seq: (origin[1], seq) <= self.reached)


@caught_by(scripts.offline_delete_gets_old, "once")
def purges_pending(patch):
    "A leaf purges a tombstone that it has not uploaded."
    patch.setattr(Mirror, "must_keep", lambda *_: False)


@caught_by(scripts.lost_grant, "reads")
def keeps_ungranted(patch):
    "A leaf keeps a range whose grant is gone."
    patch.setattr(Mirror, "erase_step", lambda self, _: setattr(self.state, "is_erasing", False))


@caught_by(scripts.write_after_a_lost_grant, "last write|no rollback")
@caught_by(hub_scripts.restored_hub_lacks_a_grant, "last write|no rollback")
def silent_refusal(patch):
    "A leaf discards the writes that it may no longer upload."
    patch.setattr(Mirror, "_set_aside", noop)


@caught_by(scripts.clock_far_ahead, "converges")
def no_clock_repair(patch):
    "A leaf does not rewrite its future timestamps."
    patch.setattr(ClockRepair, "begin", noop)


@caught_by(clock_scripts.hub_was_ahead_and_long_away, "one time|last write")
def stale_time_ignored(patch):
    "A leaf never follows a time that is behind its member's timestamps."
    patch.setattr(leaf_time, "_is_clock_behind", lambda *_: True)


@caught_by(clock_scripts.hub_resumes_after_a_power_cut, "own time")
def stale_time_followed(patch):
    "A leaf follows a member that its own clock shows to be behind."
    patch.setattr(leaf_time, "_is_clock_behind", lambda *_: False)


@caught_by(clock_scripts.hub_boots_at_its_shutdown_time, "own time")
def unknowingly_stale_time_followed(patch):
    "A leaf goes back behind a time on which its clock and its member's have agreed."
    patch.setattr(ClusterTime, "confirm", noop)


@caught_by(clock_scripts.leaf_resumes_at_a_time_that_was_ahead, "one time")
def resumed_time_proves(patch):
    "A leaf takes the time at which it has resumed for that of its own clock."

    def confirm(original, time, now, *, is_synchronized):
        original(time, now, is_synchronized=is_synchronized or time.is_resumed)

    wrap(patch, ClusterTime, "confirm", confirm)


@caught_by(clock_scripts.hub_is_set_while_connected, "one time")
def jump_not_announced(patch):
    "A member tells its time only when it is asked."
    patch.setattr(Gateway, "_announce_time", noop)


@caught_by(clock_scripts.leaf_replaces_a_future_value, "last write|no rollback")
def repaired_below_the_member(patch):
    "A leaf rewrites its timestamps to the time, although the member's are later."
    wrap(patch, Gateway, "_clock_state", lambda state, *arguments: replace(state(*arguments), last_ms=0))
    patch.setattr(leaf_time, "_is_clock_behind", lambda *_: False)


@caught_by(clock_scripts.hub_is_ahead_of_a_ttl, "last write")
def purges_by_unconfirmed_time(patch):
    "A leaf purges values by a time that its member does not trust yet."
    wrap(
        patch,
        Gateway,
        "_clock_state",
        lambda state, *arguments: replace(state(*arguments), is_confirmed=True),
    )


@caught_by(clock_scripts.members_retract_an_upload, "last write|no rollback")
def uploads_rewritten(patch):
    "A leaf also rewrites the timestamps of the rows that it has uploaded."
    patch.setattr(Outbox, "uploaded_after", lambda *_: [])


@caught_by(clock_scripts.member_repairs_an_old_total_last, "last write")
def old_total_taken(patch):
    "A leaf takes back an earlier total of its own increments, because a member has given it a later timestamp."
    patch.setattr(Mirror, "_is_old_total", noop)


@caught_by(scripts.addition_to_an_emptied_set, "last write")
def header_repaired_later(patch):
    "A member leaves an uploaded addition to the delayed repair of headers."
    patch.setattr(SupersededHeaders, "finish_adoption", noop)


@caught_by(scripts.addition_to_an_emptied_set, "last write")
def additions_hidden(patch):
    "A leaf takes the tombstone of a header while its own additions wait."
    patch.setattr(Mirror, "_has_additions", noop)


@caught_by(hub_scripts.restore_strands_writes, r"converges: \w+ holds an entry beyond a gap")
def orphans_stay(patch):
    "No member rewrites the entries beyond a permanent gap."
    patch.setattr(OrphanRewriter, "_may_rewrite", noop)


@caught_by(hub_scripts.stranded_writes_are_purged, "once")
def stranded_is_lost(patch):
    "A leaf takes every write beyond its member's heads for one that the members have lost."
    patch.setattr(UncoveredWrites, "seqs", lambda *_: [])


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant(mutant):
    """Each wrong rule violates the invariant that it should."""
    mutant.assert_caught()
