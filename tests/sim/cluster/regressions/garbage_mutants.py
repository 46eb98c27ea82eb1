"""The bugs that the schedules of garbage.py must catch."""

from peernode.protocol.antientropy.reconcile import Reconciler
from peernode.protocol.kv.gc_tasks import DeadEphemeralKeysTask, StrayCounterRowsTask
from peernode.protocol.membership.table import GONE_STATES
from peernode.protocol.node import Node
from peernode.protocol.replica.digests import StoreDigests
from peernode.protocol.replica.entry import NEVER_MS
from peernode.protocol.replica.pending_writes import PendingCommit

from ...mutation import after_init, caught_by, noop, wrap
from . import garbage


@caught_by(garbage.returned_with_a_deleted_key, "C1")
def manifest_removes_nothing(patch):
    """The entries that a manifest omits stay."""
    patch.setattr(Reconciler, "_remove_entry", noop)


@caught_by(garbage.purged_on_one_node, "C1")
def digests_include_tombstones(patch):
    """Digests include the tombstones of keyspaces in which nodes purge them."""
    wrap(
        patch,
        StoreDigests,
        "__init__",
        lambda original, self, stored, _, progress: original(self, stored, (), progress),
    )


@caught_by(garbage.row_arrives_after_its_counter_is_purged, "E3")
def keeps_stray_counter_rows(patch):
    """The rows of a counter that no longer exists are kept forever."""
    patch.setattr(StrayCounterRowsTask, "_is_stray", noop)


@caught_by(garbage.owner_restarts, "E3")
def keeps_keys_of_ended_runs(patch):
    """The ephemeral keys of a finished process are kept forever."""
    patch.setattr(DeadEphemeralKeysTask, "step", lambda *_: True)


@caught_by(garbage.owner_restarts, "W3")
def shows_keys_of_earlier_runs(patch):
    """Ephemeral keys from any process of a node are visible, even an earlier one, unless the node is down."""

    def ignore_runs(node):
        members = node.components.membership.table.members
        node.components.replica.is_owner_gone = lambda entry: (
            entry.is_ephemeral and entry.node in members and members[entry.node].state in GONE_STATES
        )

    after_init(patch, Node, ignore_runs)


@caught_by(garbage.stored_after_its_expiry, "V2")
def restart_forgets_expired_value(patch):
    """The stored position of the purge does not move back for a value that has already expired."""
    patch.setattr(PendingCommit, "first_expiry_ms", property(lambda _: NEVER_MS, noop))
