"""Keeps a replica's digests correct: subtracts entries as they expire, and periodically rehashes the whole store.

The scrub of a large store pauses between its steps, unless something waits for it: after damage was found, a commit
has failed or a peer has diverged, and while the row digest is unknown.
Until a scrub has computed the buckets, a repair of divergence compares whole groups of them.
"""

from msgspec.structs import replace

from ..clock import ClusterTime
from ..core.component import Component
from ..core.effects import StoreAltered
from ..core.turn import Turn
from ..keyspaces.definitions import INTERNAL_KEYSPACES
from ..limits import SCRUB_FULL_PACE_ENTRIES_MAX, SCRUB_PAUSE_S
from ..replica.digests import ZERO_TOTALS, DigestTotals
from ..replica.replica import Replica
from ..replica.store import Store

CLOCK_NOISE_MS = 1000
"""A backward step of cluster time that is smaller than this is treated as measurement noise."""

SCRUB_INTERVAL_S = 24 * 3600.0
"""How often the whole store is rehashed, because a disk may lose data while the node runs."""

ROW_DIGEST_STEP_S = 60.0
"""The step by which the reference time of the row digest advances.

That time must pass an entry's expiry before the entry's tombstone is purged.
"""


class Scrubber(Component):
    """Removes expired entries from the store's digests, and verifies the digests against the disk.

    `tombstone_age_s` is the minimum time for which a tombstone is retained.
    """

    def __init__(self, replica: Replica, store: Store, time: ClusterTime, tombstone_age_s: float) -> None:
        self._replica = replica
        self._digests = replica.digests
        self._store = store
        self._time = time
        self._step_ms = int(1000 * min(ROW_DIGEST_STEP_S, tombstone_age_s / 2))
        if self._digests.has_row_digest:
            self._reset_digest_history()
        else:
            self._digests.as_of_ms = self._last_step_ms
        self._pause_until_s = 0.0
        self._next_scrub_s = 0.0
        """When the next scrub is due."""
        self._has_new_damage = False
        self.marks_vanished_rows = True
        """Whether a scrub that finds a discrepancy records that rows have vanished from the disk.

        It is False on a witness, which compares no digests and so could never clear that record.
        """

    @property
    def is_at_rest(self) -> bool:
        """Whether no scrub is running, and no damage calls for one."""
        return self._digests.scrub.is_complete and not self._has_new_damage

    def on_damage(self) -> None:
        """Scrub at full pace from the beginning, once the running pass has ended, which may be past the damage.

        Until then the digests describe what was written, and match those of the peers that could repair it.
        """
        self._digests.hurry_scrub()
        self._has_new_damage = self._digests.scrub.steps > 0

    def scrub_step(self, turn: Turn) -> None:
        """Hash the next part of the store, if a scrub is running or due."""
        digests = self._digests
        if digests.scrub.is_complete:
            if turn.now.mono_s < self._next_scrub_s and not self._has_new_damage:
                return
            digests.restart_scrub(is_urgent=self._has_new_damage)
            self._has_new_damage = False
        if turn.now.mono_s < self._pause_until_s and self._may_pause:
            return
        self._pause_until_s, had_row_digest = turn.now.mono_s + SCRUB_PAUSE_S, digests.has_row_digest
        had_new_damage, had_seq_sum = self._has_new_damage, digests.has_seq_sum
        discrepancy = digests.scrub_step(
            self._store, self._replica.staged_entries(), self._replica.staging.dropped
        )
        self._has_new_damage = had_new_damage  # what this pass has just found needs no further one
        if discrepancy is None:
            return
        self._next_scrub_s = turn.now.mono_s + SCRUB_INTERVAL_S
        self._reset_digest_history()
        is_altered = bool(discrepancy.keys or discrepancy.content_digest)
        has_other_rows = discrepancy.row_digest if had_row_digest else had_seq_sum and discrepancy.seq_sum
        if self.marks_vanished_rows and (is_altered or has_other_rows):
            self._replica.lost_keys.vanished_rows.has_any |= not self._is_due_to_corrupt_rows(discrepancy)
        if not had_seq_sum:
            discrepancy = replace(discrepancy, seq_sum=0)
        # A row digest that a single step recomputes can wait for the next write.
        if is_altered or (discrepancy != ZERO_TOTALS if had_row_digest else digests.scrub.steps > 1):
            self._replica.stage_digests(turn)
        if is_altered:
            note = (
                "the data on disk differs from what was written; "
                "this node will fetch the entries that its peers hold"
            )
            turn.log("store.altered", keys=f"{discrepancy.keys:+}", note=note)
            turn.emit(StoreAltered(discrepancy.keys))

    def _is_due_to_corrupt_rows(self, discrepancy: DigestTotals) -> bool:
        """Return whether the rows that a scrub has missed may all be corrupt ones, whose keys are known."""
        corrupt = self._store.corrupt_keys
        return bool(corrupt) and -discrepancy.keys <= sum(
            keyspace not in INTERNAL_KEYSPACES for keyspace, _ in corrupt
        )

    def tick(self, turn: Turn) -> None:
        self.sweep(self._time.time_ms(turn.now))

    def sweep(self, time_ms: int) -> None:
        """Remove the entries that have expired by `time_ms` from the digests.

        The sweep stops before the first expiry among the entries of commits in flight. If cluster time was
        corrected backwards, entries that are live again are added back.
        """
        digests, in_flight = self._digests, self._digests.in_flight
        time_ms = min([time_ms, *(delta.content_expiry_ms - 1 for delta in in_flight)])
        is_storing = self._replica.in_flight or self._replica.value_purge.is_pending
        if time_ms > digests.swept_ms:
            digests.expire(self._store, time_ms)
        elif time_ms < digests.swept_ms - CLOCK_NOISE_MS and not is_storing:
            digests.revive(self._store, time_ms)
            self._replica.horizons.clamp_dead_since(time_ms)
            if self._last_step_ms < digests.as_of_ms:
                digests.as_of_ms = self._last_step_ms
                if self._replica.horizons.gc_keyspaces:
                    digests.invalidate_row_digest()
        if digests.as_of_ms < self._last_step_ms:
            digests.advance_row_digest(
                self._store, min([self._last_step_ms, *(delta.row_expiry_ms - 1 for delta in in_flight)])
            )
            if self._replica.horizons.gc_keyspaces:
                self._reset_digest_history()

    @property
    def _may_pause(self) -> bool:
        """Whether the scrub is a routine check of a large store, for which nothing waits."""
        digests = self._digests
        is_large = digests.durable.entries > SCRUB_FULL_PACE_ENTRIES_MAX
        return is_large and digests.has_row_digest and not digests.scrub.is_urgent

    @property
    def _last_step_ms(self) -> int:
        return self._digests.swept_ms - self._digests.swept_ms % self._step_ms

    def _reset_digest_history(self) -> None:
        self._replica.digest_history.clear()
        self._replica.digest_history.record_digest(self._digests.durable.row_digest)
