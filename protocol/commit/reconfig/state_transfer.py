"""State transfer: a new voter catches up from the previous epoch's voters before it votes.

The voters of an epoch agree on the next voters in a *reconfiguration*, which is a transaction of that epoch. There is
therefore only one next voter set, and the transaction can be recovered like any other. Once a voter has learned of
the next voter set, it casts no more YES votes and serves no more reads in the old epoch. It still takes part in the
ballots of earlier transactions.

A newly appointed voter sends `StateRequest` to the previous voters. Each responds once none of the transactions
that it voted YES on is in doubt. The response lists the commits of which it still has records, and describes its
data: its version vector, whose entries arrive through anti-entropy, plus all stored entries that the vector does
not cover. (A sync session stores entries that the vector covers only when the session completes, which may never
happen.)

The new voter starts voting when it has the state of a majority of the previous voters. That is sufficient. Every
commit of the old epoch had YES votes from a majority, so one of those voters has responded, and by then it had the
outcome and thus the values. A transaction that has not committed by then never will, because the responding
majority votes NO. A voter that was replaced before it had caught up has cast no YES votes and may also respond: a
caught-up majority agreed on the reconfiguration, and one of its members responds as well. Reads of the old epoch
may still complete, but they were already in flight when the first transaction of the new epoch began.

A voter that already votes in the new epoch is *active*. It has the complete state, so its response alone is
sufficient. A new voter that starts late therefore needs none of the old voters, a majority of which may be gone by
then. For the same reason, an active voter treats every transaction still in doubt in the old epoch as aborted. Had
the transaction committed, the active voter would have its record, because a commit is retained until every node
that may be in doubt about it has the outcome.

A witness gets no manifests and has no floor, so it may lack deletes whose tombstones are purged. In such a keyspace,
one response must come from a full replica that has caught up.

After a *forced* reconfiguration no majority of the old voters exists. The new voters then take the state of those
old voters that are reachable.
"""

from bisect import bisect_right
from collections.abc import Callable

from ...config import Config
from ...core.turn import Turn
from ...limits import TRANSFER_COMMITS_MAX, TXN_RECORDS_MAX
from ...types import FullKey, NodeId
from ...wire.fields import Heads
from ..interfaces import CommittedStore, Timers, UnreadableEntry, VoterConfig
from ..messages import StateRequest, StateResponse, Values
from ..outbox import StepOutbox
from ..records import TxnRecords
from ..transaction import TxnHeader, TxnId, VoterGroup, majority

Commits = list[tuple[TxnHeader, bool]]
"""Committed transactions, each with a flag for whether all its participants have acknowledged the outcome."""


class TransferSource:
    """The progress of a state transfer from one voter.

    `after` is the id of the last commit received. `heads` is the voter's version vector, or None until its final
    page arrives.
    """

    def __init__(self) -> None:
        self.after: TxnId | None = None
        self.heads: Heads | None = None
        self.is_active = self.lacks_deletes = self.has_all_deletes = False


class StateTransfer:
    """This node's progress in catching up for one voter group, from the old and the other new voters."""

    def __init__(self, old: tuple[NodeId, ...], new: tuple[NodeId, ...], started_s: float) -> None:
        self.old_voters, self.started_s = old, started_s
        self.sources = {voter: TransferSource() for voter in sorted({*old, *new})}


class StateTransferManager:
    """Serves state transfers to new voters, and catches this node up when it is appointed as a voter.

    `recover` is called for an in-doubt transaction that delays a response to a new voter. `on_decided` is called
    when a transfer reveals whether a transaction committed. `abandon_unrecoverable` drops the transactions that can
    no longer be resolved.
    """

    def __init__(
        self,
        config: Config,
        committed_store: CommittedStore,
        voter_config: VoterConfig,
        outbox: StepOutbox,
        timers: Timers,
        records: TxnRecords,
        recover: Callable[[Turn, TxnHeader], None],
        abandon_unrecoverable: Callable[[Turn], None],
        on_decided: Callable[[Turn, TxnHeader, bool], None],
    ) -> None:
        self._config = config
        self._committed_store = committed_store
        self._voter_config = voter_config
        self._outbox = outbox
        self._timers, self._records = timers, records
        self._recover = recover
        self._abandon_unrecoverable = abandon_unrecoverable
        self._on_decided = on_decided
        self.polls_when_idle = True
        """Whether new appointments are found by a timer. An owner that knows of them calls `poll` instead."""
        self.is_polling = False
        self._transfers: dict[VoterGroup, StateTransfer] = {}
        self._paged_commits: dict[int, Commits] = {}
        """For each keyspace, the snapshot of commits being sent in pages.

        It is kept until a requester gets the last page.
        """

    def poll(self, turn: Turn) -> None:
        """Start or retry this node's state transfers, and activate it as a voter where one is complete.

        Reschedules itself while a transfer runs, and otherwise only if `polls_when_idle`.
        """
        pending_groups = self._voter_config.pending_groups()
        self._transfers = {
            voter_group: transfer
            for voter_group, transfer in self._transfers.items()
            if voter_group in pending_groups
        }
        for voter_group in pending_groups:
            transfer = self._transfers.get(voter_group)
            if transfer is None:
                old = self._voter_config.voters(previous_group(voter_group))
                new = self._voter_config.voters(voter_group)
                transfer = self._transfers[voter_group] = StateTransfer(old, new, turn.now.mono_s)
            if self._is_complete(turn, voter_group, transfer):
                del self._transfers[voter_group]
                self._voter_config.activate(turn, voter_group)
                self._outbox.note_staged(turn)
                self._abort_earlier_epochs(turn, voter_group)
                continue
            for voter, source in transfer.sources.items():
                if source.heads is None:
                    self._outbox.send(voter, StateRequest(voter_group, source.after))
        if self._voter_config.has_abandoned_groups:
            self._abandon_unrecoverable(turn)
        self.is_polling = bool(self._transfers) or self.polls_when_idle
        if self.is_polling:
            delay_s = (
                self._config.state_transfer_retry_s if self._transfers else self._config.reconfig_check_s
            )
            self._timers.after(turn.now, delay_s, self.poll, coarse=True)

    def on_commit_failed(self) -> None:
        """Restart all state transfers after a failed disk commit, which may have lost received state."""
        self._transfers.clear()

    def _abort_earlier_epochs(self, turn: Turn, new_group: VoterGroup) -> None:
        """Abort the transactions that this node voted on and that are in doubt in earlier epochs.

        This is safe because the completed transfer for `new_group` contained every commit of the keyspace's earlier
        epochs.
        """
        for header in [record.header for record in self._records.in_doubt() if record.has_voted]:
            old = [
                voter_group
                for voter_group in header.voter_groups
                if voter_group[0] == new_group[0] and voter_group[1] < new_group[1]
            ]
            if any(map(self._voter_config.is_active_in_later_epoch, old)):
                self._on_decided(turn, header, False)

    def on_state_request(self, turn: Turn, sender: NodeId, step: StateRequest) -> None:
        """Send a new voter the next page of state. If this node is not ready, do nothing: the voter retries."""
        is_active = self._voter_config.is_active_voter(step.voter_group)
        if not is_active and not self._is_drained(turn, step.voter_group):
            return
        keyspace = step.voter_group[0]
        page, cursor = self._commit_page(keyspace, step.after)
        if cursor is not None:
            self._outbox.send_when_durable(
                sender, StateResponse(step.voter_group, page, cursor, [], [], is_active)
            )
            return
        store = self._committed_store
        if (uncovered := store.uncovered_entries(keyspace)) is not None:
            values = [(entry.key, entry.hlc, entry.value) for entry in uncovered]
            has_voted = is_active or self._voter_config.is_active_voter(previous_group(step.voter_group))
            response = StateResponse(
                step.voter_group,
                page,
                None,
                store.heads(),
                values,
                is_active,
                closed=store.floors.closed(*step.voter_group),
                lacks_deletes=self._config.is_witness and store.purges_tombstones(keyspace),
                has_all_deletes=has_voted and not self._config.is_witness,
            )
            self._outbox.send_when_durable(sender, response)

    def _is_drained(self, turn: Turn, new_group: VoterGroup) -> bool:
        """Return whether this node, as a voter of the epoch before `new_group`, can hand over its state.

        It must have learned of the new epoch, and the outcome of every transaction that it voted YES on. Starts
        recovery of any such transaction that is still in doubt.
        """
        old = previous_group(new_group)
        if self._voter_config.epoch(new_group[0]) < new_group[
            1
        ] or not self._voter_config.is_configured_voter(old):
            return False
        in_doubt = self._prepared_in_doubt(old)
        for header in in_doubt:
            self._recover(turn, header)
        return not in_doubt

    def _prepared_in_doubt(self, voter_group: VoterGroup) -> list[TxnHeader]:
        """Return the in-doubt transactions of a voter group on which this node voted YES."""
        return [
            record.header
            for record in self._records.in_doubt()
            if record.is_prepared and voter_group in record.header.voter_groups
        ]

    def on_state_response(self, turn: Turn, sender: NodeId, step: StateResponse) -> None:
        transfer = self._transfers.get(step.voter_group)
        source = transfer.sources.get(sender) if transfer is not None else None
        if source is None or source.heads is not None or len(self._records) >= TXN_RECORDS_MAX:
            return
        for header, is_acknowledged in step.commits:
            record = self._records.get(header.txid)
            if record is None:
                self._records.import_commit(turn, header, is_acknowledged=is_acknowledged)
            elif record.outcome is None:
                self._on_decided(turn, header, True)
        source.after = step.cursor
        if step.cursor is not None:
            self._outbox.send(sender, StateRequest(step.voter_group, step.cursor))
            return
        self.apply_values(turn, step.voter_group[0], step.values)
        self._committed_store.floors.close(turn, step.voter_group[0], step.closed)
        source.heads, source.is_active = step.heads, step.is_active
        source.lacks_deletes, source.has_all_deletes = step.lacks_deletes, step.has_all_deletes

    def apply_values(self, turn: Turn, keyspace: int, values: Values) -> None:
        """Stage those of another voter's values that are newer than the local ones."""
        for key, timestamp, value in values:
            self._apply_value(turn, (keyspace, key), timestamp, value)

    def _apply_value(self, turn: Turn, full_key: FullKey, timestamp: int, value: bytes | None) -> None:
        try:
            newest = self._committed_store.newest(full_key)
        except UnreadableEntry:
            return  # the corrupt entry may be newer, so keep it and abstain on this key
        if newest is None or newest.hlc < timestamp:
            self._committed_store.record(turn, full_key, value, timestamp)
            self._outbox.note_staged(turn)

    def _is_complete(self, turn: Turn, voter_group: VoterGroup, transfer: StateTransfer) -> bool:
        reported_heads = {
            voter: source.heads for voter, source in transfer.sources.items() if source.heads is not None
        }
        caught_up_with = {
            voter for voter, heads in reported_heads.items() if self._committed_store.covers(heads)
        }
        sources = [transfer.sources[voter] for voter in caught_up_with]
        has_deletes = any(source.has_all_deletes for source in sources) or not any(
            source.lacks_deletes for source in sources
        )
        if has_deletes and any(source.is_active for source in sources):
            return True
        if not self._voter_config.is_forced(voter_group):
            return has_deletes and len(caught_up_with.intersection(transfer.old_voters)) >= majority(
                len(transfer.old_voters)
            )
        expected = reported_heads.keys() | (
            set(transfer.old_voters) - self._voter_config.lost_voters(voter_group)
        )
        has_waited = turn.now.mono_s >= transfer.started_s + self._config.forced_transfer_s
        return has_waited and not any(map(self._outbox.can_reach, expected - caught_up_with))

    def _commit_page(self, keyspace: int, after: TxnId | None) -> tuple[Commits, TxnId | None]:
        """Return the page of a keyspace's commits that follows the id `after`, and the next cursor.

        The cursor is None on the last page. Pages come from a snapshot. A transaction that commits during paging
        either had no vote from this node in the previous epoch, or does not need to be transferred.
        """
        if after is None or keyspace not in self._paged_commits:
            self._paged_commits[keyspace] = sorted(self._records.commits_of(keyspace), key=_txid_of)
        commits = self._paged_commits[keyspace]
        start = 0 if after is None else bisect_right(commits, after, key=_txid_of)
        page = commits[start : start + TRANSFER_COMMITS_MAX]
        if start + len(page) < len(commits):
            return page, _txid_of(page[-1])
        del self._paged_commits[keyspace]
        return page, None


def _txid_of(commit: tuple[TxnHeader, bool]) -> TxnId:
    return commit[0].txid


def previous_group(voter_group: VoterGroup) -> VoterGroup:
    """Return the voter group of the same keyspace in the preceding epoch."""
    return voter_group[0], voter_group[1] - 1
