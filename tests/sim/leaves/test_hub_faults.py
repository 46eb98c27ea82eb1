"""The invariants catch each wrong rule for the faults of members, and for keys that wait."""

import pytest
from msgspec.structs import replace

from peernode.protocol.features.leaves.leaf import uplink
from peernode.protocol.features.leaves.leaf.comparison import Comparison
from peernode.protocol.features.leaves.leaf.mirror import Mirror
from peernode.protocol.features.leaves.leaf.outbox import Outbox
from peernode.protocol.features.leaves.leaf.refused import RefusedWrites
from peernode.protocol.features.leaves.leaf.resupply import Resupply
from peernode.protocol.features.leaves.leaf.waiting_keys import WaitingKeys
from peernode.protocol.features.leaves.member.uploads import Uploads
from peernode.protocol.features.leaves.messages import Compared

from ..mutation import caught_by, mutants_of, noop, wrap
from . import hub_scripts as scripts


@caught_by(scripts.member_lacks_a_grant, "only copy")
def never_retried(patch):
    "A refused write stays refused when its grant returns."
    patch.setattr(RefusedWrites, "retry", noop)


@caught_by(scripts.refused_writes_are_whole, "only copy")
def ttl_dropped(patch):
    "A refused write is retried without its TTL."
    wrap(
        patch,
        Outbox,
        "requeue",
        lambda requeue, it, turn, entry, **options: requeue(
            it, turn, replace(entry, expires_ms=0) if entry.has_expiry else entry, **options
        ),
    )


@caught_by(scripts.restored_hub_lacks_a_grant, "only copy")
def refused_counts_as_sent(patch):
    "The claims of a leaf ignore its refused writes."
    patch.setattr(RefusedWrites, "count", lambda *_: 0)


@caught_by(scripts.refused_write_precedes_a_purged_delete, "once")
def retried_before_the_horizon(patch):
    "A refused write is retried whatever its age."
    wrap(patch, Resupply, "begin", lambda begin, resupply, turn, _: begin(resupply, turn, {}))


@caught_by(scripts.restored_hub_has_lost_its_changes, "last write|no rollback")
def lost_rows_dropped(patch):
    "A leaf drops the rows that a restored member has lost."
    patch.setattr(Mirror, "may_supply", lambda *_: False)


@caught_by(scripts.restored_leaf_has_a_refused_write, "last write|no rollback")
def receipt_of_a_copy_trusted(patch):
    "A restored leaf takes all that its original's receipt has passed for uploaded."
    patch.setattr(Resupply, "repeat", lambda *_: [])


@caught_by(scripts.only_hub_is_damaged, "only copy")
def damage_not_repaired(patch):
    "A leaf does not return a row that its member cannot read."
    patch.setattr(Comparison, "_return", noop)


@caught_by(scripts.new_cluster, "moved")
def uploads_to_a_new_cluster(patch):
    "A leaf takes a new cluster for one that has lost its writes."
    wrap(patch, Mirror, "set_grants", lambda original, *it, **_: original(*it, is_other_cluster=False))


@caught_by(scripts.new_user, "moved")
def uploads_as_a_new_user(patch):
    "A leaf ignores a change of its user."
    wrap(
        patch,
        Mirror,
        "set_grants",
        lambda original, it, opened, *rest, **options: original(
            it, replace(opened, user="a"), *rest, **options
        ),
    )


@caught_by(scripts.new_cluster, "moved")
def differences_vanish(patch):
    "A leaf erases the keys of its earlier cluster without a trace."
    patch.setattr(RefusedWrites, "keep_state", noop)


@caught_by(scripts.member_lacks_a_version, "passes")
@caught_by(scripts.member_lacks_room_for_a_blob, "passes")
def waits_in_line(patch):
    "A key that waits holds up all later ones."
    patch.setattr(WaitingKeys, "put_off", lambda *_: False)


@caught_by(scripts.member_lacks_room_for_a_blob, "passes")
def commit_divided(patch):
    "A row passes another of its commit."
    patch.setattr(WaitingKeys, "hold_back", lambda *_: False)


@caught_by(scripts.leaf_restarts_while_a_key_waits, "passes")
def current_while_waiting(patch):
    "A leaf does not tell its member that a key waits."
    patch.setattr(uplink, "Compared", lambda missed, *_: Compared(missed))


@caught_by(scripts.member_lacks_a_grant, "writes")
def blob_not_awaited(patch):
    "A member takes a row before its blob."
    patch.setattr(Uploads, "_missing_blob", noop)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant(mutant):
    """Each wrong rule violates the invariant that it should."""
    mutant.assert_caught()
