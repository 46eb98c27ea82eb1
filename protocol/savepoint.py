"""Savepoints: undo the writes that a turn has staged since a given point, as SQL's ROLLBACK TO does.

A frontend uses one to discard the writes of a request that it has to stop halfway. Nothing leaves a turn before the
turn ends, so neither the disk nor a peer has seen these writes. The rollback works on the staged entries
themselves, so it includes the internal rows that a write adds. As after a failed commit, their sequence numbers and
timestamps are not reused.

Between a savepoint and its rollback, the turn may only handle requests that are answered within the turn or with
its commit, and that change nothing but the replica's own entries. The caches of collections and counters learn
of a rollback as of any other change, from the logs in `StagedEntries`.
"""

from .core.rows import Entry, MetaRow
from .core.turn import Turn
from .replica.pending_writes import PendingCommit
from .replica.replica import DIGESTS_META_KEY, Replica


class Savepoint:
    """A point in a turn to which staged writes can be rolled back.

    It is valid until that turn ends. Savepoints may be nested.
    """

    def __init__(self, turn: Turn, replica: Replica) -> None:
        self.turn, self._replica = turn, replica
        replica.skip_timestamp(turn)
        self._turn_lengths = len(turn.rows), len(turn.effects), len(turn.after_commit)
        self._staged_coverage = replica.versions.staged_coverage.get(replica.origin)
        commit = replica.commits.open
        self._commit_coverage = commit.covered.get(replica.origin) if commit else None
        self._commit_lengths = (
            (len(commit.entries), len(commit.own_entries), len(commit.displaced_entries))
            if commit
            else (0, 0, 0)
        )

    def roll_back(self) -> list[Entry]:
        """Discard the rows, effects and replies since the savepoint. Return the discarded entries."""
        turn, commit = self.turn, self._replica.commits.open
        rows, effects, after_commit = self._turn_lengths
        del turn.rows[rows:], turn.effects[effects:], turn.after_commit[after_commit:]
        if commit is None:
            return []
        entries, own, vanished = self._commit_lengths
        discarded = commit.entries[entries:]
        del commit.entries[entries:], commit.own_entries[own:], commit.displaced_entries[vanished:]
        self._restore_coverage(commit)
        self._restore_entries(discarded)
        # The commit may be empty now. It must still happen, because it releases the bytes that it has reserved.
        turn.stage(MetaRow(DIGESTS_META_KEY, self._replica.digests.encode()))
        return discarded

    def _restore_coverage(self, commit: PendingCommit) -> None:
        origin = self._replica.origin
        for coverages, before in (
            (self._replica.versions.staged_coverage, self._staged_coverage),
            (commit.covered, self._commit_coverage),
        ):
            if before is None:
                coverages.pop(origin, None)
            else:
                coverages[origin] = before

    def _restore_entries(self, discarded: list[Entry]) -> None:
        """Restore the entries that the discarded ones had replaced, both among staged entries and in the digests."""
        replica, track = self._replica, self._replica.progress.track
        newest = {(entry.keyspace, entry.key): entry for entry in track(discarded)}
        commits = replica.in_flight
        earlier = {
            full_key: entry
            for commit in commits
            for entry in commit.entries
            if (full_key := (entry.keyspace, entry.key)) in newest
        }
        dropped = {entry for commit in commits for entry in commit.dropped}
        replica.staging.discard(list(newest.values()))
        for entry in earlier.values():
            if entry not in dropped:
                replica.staging.add(entry)
        replica.digests.removed += newest.values()
        replica.digests.added += filter(None, map(replica.newest, track(newest)))
