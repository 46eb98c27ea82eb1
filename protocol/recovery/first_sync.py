"""Rejects requests that a node cannot serve correctly until it has completed a sync with a peer.

A node that is new or has lost its store does not report any key as absent. It also rejects unknown keyspace names,
increments and first writes. So does a node whose data directory is a copy, and a node that has just started and is
connected to a peer.

Only for a node that has merely restarted does the restriction end when its links close: a node that has its store
and reaches no peer may be on one side of a network partition, and continues with the data that it has. In the other
cases the node waits, across restarts, until a sync session from a complete store has finished, or an operator runs
`peernode sync skip`. A copy also stops waiting once it has compared with all members (antientropy/completeness.py).
"""

from enum import Enum
from math import inf

from ..config import Config
from ..core.completeness import Completeness
from ..core.component import Component
from ..core.durability_queue import AwaitedCommit
from ..core.rows import MetaRow
from ..core.turn import Turn
from ..errors import RequestError
from ..links.peer import PeerLink
from ..replica.replica import Replica
from ..replica.store import Store
from ..types import CommitNumber, LinkId

FIRST_SYNC_META_KEY = "first_sync"
COMPARED_META_KEY = "compared"
"""Holds the `RunIdentity.copy_id` under which a store last became complete."""
ROLLED_BACK_ROW = MetaRow(COMPARED_META_KEY, b"rolled back")
"""The metadata row that makes a store count as a copy until it is complete again.

It has that effect because its value equals no `copy_id`.
"""


class FirstSyncCause(Enum):
    """The stored reason why a store awaits its first sync, or `COMPLETE`. Claims read `Completeness` instead."""

    NEW_MEMBER = b"awaited"
    """The node awaits its first sync because it has just joined the cluster."""
    FORMING = b"forming"
    """The node was started from a secret, and its cluster may not exist yet (see lifecycle/formation.py)."""
    NEW_REPLICA = b"filling"
    """The store is a new replica of a shard. Other replicas serve meanwhile, so only a complete sync counts."""
    STATE_LOST = b"forgotten"
    """The node awaits its first sync because it has lost its store."""
    COPIED = b"copied"
    """The node awaits its first sync because its data directory may be an old copy."""
    SALVAGED = b"salvaged"
    """The store is a shard replica that was rebuilt with damaged metadata. On disk, this is recorded as `COPIED`."""
    COMPLETE = b"over"


_COMPLETENESS = dict.fromkeys(FirstSyncCause, Completeness.FILLING) | {
    FirstSyncCause.COPIED: Completeness.COPIED,
    FirstSyncCause.COMPLETE: Completeness.CURRENT,
}


def _unsynced_error(message: str, hint: str) -> RequestError:
    return RequestError("unavailable", message, hint, retryable=True, details=(("unsynced", True),))


JUST_STARTED = _unsynced_error(
    "this node has just started, and has not yet received the keyspaces and writes that it missed",
    "try again in a moment",
)
MISSED_VALUES = _unsynced_error(
    "this node has not yet received the writes that it missed while its disk was full",
    "try again in a moment, or use another member",
)
FIRST_SYNC_PENDING = _unsynced_error(
    "first sync not complete: this node is new, lost its database or was restored from a copy, "
    "and has not yet received keyspaces and keys from a member that has all of them",
    "start such a member and check that the two can connect; "
    "if all others are permanently gone, run: peernode sync skip",
)
NOT_FORMED = _unsynced_error(
    "this node is new, and is still forming or joining its cluster",
    "start the other nodes, and check that they can reach each other through --seed; "
    "`peernode members` lists those that have been found",
)
WITNESS_CANNOT_FORM = RequestError(
    "invalid",
    "a witness cannot form a cluster, because the other nodes cannot fetch their data from it",
    "run `peernode sync skip` on a node that is not a witness",
)


def cause_rows(cause: FirstSyncCause, copy_id: bytes) -> tuple[MetaRow, ...]:
    """Return the rows that record a cause. A store that becomes complete no longer counts as a copy."""
    row = MetaRow(FIRST_SYNC_META_KEY, cause.value)
    return (row, MetaRow(COMPARED_META_KEY, copy_id)) if cause is FirstSyncCause.COMPLETE else (row,)


class FirstSync(Component):
    """Tracks whether the first sync is complete, and keeps the `StoreCompleteness` up to date."""

    def __init__(self, config: Config, replica: Replica, store: Store, copy_id: bytes = b"") -> None:
        self._copy_id = copy_id
        self.is_from_copy = copy_id != (store.get_meta(COMPARED_META_KEY) or b"")
        """Whether the store, as it was opened, came from a copy of a data directory and had not compared since."""
        self._config = config
        self._replica = replica
        self._cause = FirstSyncCause(store.get_meta(FIRST_SYNC_META_KEY) or FirstSyncCause.COMPLETE.value)
        self._links: set[LinkId] = set()
        self._omitting_links: set[LinkId] = set()
        """The links whose last finished session left out entries, because this node's disk was full."""
        self.wait_until_s = -inf
        """The time until which requests should wait for the first sync.

        It is in the past once the sync is complete, or if no peer is connected.
        """
        self.has_synced_this_run = False
        self.is_informed = False
        """Whether a sync of this run has brought the system keyspace, which is all that a full disk may get."""
        self._informing_commit = AwaitedCommit()
        self._is_partial = False
        """Whether the last session deferred some entries, and has not been accepted as the first sync yet."""
        self._awaited_commit = AwaitedCommit()
        """The commit that contains the last rows of the first sync."""
        self._cause_commit = AwaitedCommit()
        self._is_cause_unstored = False
        """Whether the commit that recorded the cause has failed."""
        self._update_completeness()

    @property
    def is_pending(self) -> bool:
        """Whether this node must still complete a first sync, however long that takes."""
        return self._cause is not FirstSyncCause.COMPLETE

    @property
    def is_new_replica(self) -> bool:
        """Whether the store is a shard replica that has never been complete, and so holds nothing of its own."""
        return self._cause is FirstSyncCause.NEW_REPLICA

    @property
    def is_forming(self) -> bool:
        """Whether this node was started from a secret, and has neither formed a cluster nor synced from one."""
        return self._cause is FirstSyncCause.FORMING

    @property
    def has_lost_state(self) -> bool:
        """Whether peers must not sync from this node: it has lost its store, or may replace a node that has."""
        return self._cause in (FirstSyncCause.STATE_LOST, FirstSyncCause.FORMING)

    def start(self, turn: Turn, reason: FirstSyncCause) -> None:
        """Start waiting for the first sync.

        A reason left over from the previous run is kept, unless the new `reason` is the loss of the store.
        """
        if reason is FirstSyncCause.STATE_LOST or not self.is_pending:
            self._set_cause(turn, reason)

    def accept_copy(self, turn: Turn) -> None:
        """Stop counting the store as a copy, because there is no member to compare it with."""
        turn.stage(MetaRow(COMPARED_META_KEY, self._copy_id))

    def assume(self, cause: FirstSyncCause) -> None:
        """Await the first sync for `cause` until the node stops, without changing what is stored."""
        self._cause = cause
        self._update_completeness()

    def complete(self, turn: Turn, *, has_deferred: bool) -> bool:
        """Complete the first sync as soon as the rows that a finished session has staged are durable.

        `has_deferred` means that entries were skipped, which may arrive in another session. Such a
        session is therefore accepted only after `wait_until_s`. Return whether this call has accepted one.
        """
        if self.has_synced_this_run or self._awaited_commit.is_pending:
            return False
        if has_deferred and self.is_new_replica:
            return False
        self._is_partial = has_deferred and turn.now.mono_s < self.wait_until_s
        if self._is_partial:
            return False
        if self.is_pending:
            self._stage_cause(turn, FirstSyncCause.COMPLETE)
        if turn.rows:
            self._awaited_commit.wait_for(turn.commit_number)
        else:
            self._finish(turn)
        return True

    def on_last_chunk(self, link: LinkId, *, has_omitted: bool) -> None:
        """Record whether a session has staged all entries of a peer, or only those that a full disk takes."""
        if has_omitted:
            self._omitting_links.add(link)
        else:
            self._omitting_links.discard(link)
        self._update_completeness()

    def on_system_keyspace_fetched(self) -> None:
        """Record that a session has staged a peer's system keyspace, although it left out other entries."""
        if staged := self._replica.in_flight:
            self._informing_commit.wait_for(staged[-1].number)
        else:
            self.is_informed = True
            self._update_completeness()

    def on_sync_idle(self, turn: Turn) -> None:
        """Retry completing a first sync that deferred entries. Called when no session is running or queued."""
        if self._is_partial and self._links:
            self.complete(turn, has_deferred=True)

    def skip(self, turn: Turn) -> RequestError | None:
        """Declare the store complete as it is, or return why that is not allowed."""
        if self.is_forming and self._config.is_witness:  # the others would wait for its data forever
            return WITNESS_CANNOT_FORM
        if self.is_pending:
            self._set_cause(turn, FirstSyncCause.COMPLETE)
        return None

    def on_link_up(self, turn: Turn, link: PeerLink) -> None:
        if not self._links and not self.has_synced_this_run:
            self.wait_until_s = turn.now.mono_s + self._config.first_sync_s
        self._links.add(link.id)
        self._update_completeness()

    def on_link_down(self, turn: Turn, link: PeerLink) -> None:
        self._links.discard(link.id)
        self._omitting_links.discard(link.id)
        if not self._links:
            self.wait_until_s, self._is_partial = turn.now.mono_s, False
        self._update_completeness()

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        self._cause_commit.finish(commit_number)
        if self._informing_commit.finish(commit_number):
            self.is_informed = True
            self._update_completeness()
        if self._awaited_commit.finish(commit_number):
            self._finish(turn)
        elif self._replica.staging.committed_blocks:
            self._update_completeness()

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._awaited_commit.cancel()
        self._informing_commit.cancel()
        self._is_cause_unstored |= self._cause_commit.is_pending
        self._cause_commit.cancel()
        self._update_completeness()

    def end_turn(self, turn: Turn) -> None:
        """Add an unstored cause to the next commit. After a restart, rows without it would pass for complete."""
        if self._is_cause_unstored and turn.rows and not self._awaited_commit.is_pending:
            self._set_cause(turn, self._cause)

    def _set_cause(self, turn: Turn, cause: FirstSyncCause) -> None:
        self._cause, self._is_cause_unstored = cause, False
        self._cause_commit.wait_for(turn.commit_number)
        self._stage_cause(turn, cause)
        self._update_completeness()

    def _stage_cause(self, turn: Turn, cause: FirstSyncCause) -> None:
        for row in cause_rows(cause, self._copy_id):
            turn.stage(row)

    def _finish(self, turn: Turn) -> None:
        self.wait_until_s = turn.now.mono_s
        self._cause = FirstSyncCause.COMPLETE
        self._awaited_commit.cancel()
        self.has_synced_this_run = self.is_informed = True
        self._update_completeness()

    def _update_completeness(self) -> None:
        is_early = self._links and not self.is_informed
        # Caches are not told of the rows in a block, so no key is reported as absent while one is staged.
        is_filling = self.is_pending or self._replica.staging.blocks
        pending = NOT_FORMED if self.is_forming else FIRST_SYNC_PENDING if is_filling else None
        is_copy = self._cause in (FirstSyncCause.COPIED, FirstSyncCause.SALVAGED)
        completeness = self._replica.completeness
        completeness.best_state = _COMPLETENESS[self._cause]
        completeness.filling_error = None if is_copy else pending
        completeness.outdated_error = pending or (JUST_STARTED if is_early else None)
        has_missed = self._omitting_links or (self._links and not self.has_synced_this_run)
        completeness.missed_writes_error = completeness.outdated_error or (
            MISSED_VALUES if has_missed else None
        )
