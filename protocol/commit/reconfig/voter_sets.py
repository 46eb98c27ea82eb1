"""This node's view of the voters of each keyspace and epoch, and of whether it may vote itself."""

from collections.abc import Iterable

import msgspec

from ...core.rows import RecordRow
from ...core.turn import Turn
from ...keyspaces.definitions import id_text
from ...keyspaces.epochs import NextVoters
from ...keyspaces.index import Keyspaces
from ...keyspaces.voter_identity import FIRST_EPOCH, VoterId
from ...recovery.write_gate import WriteGate
from ...types import NodeId
from ..transaction import VoterGroup

ACTIVE_VOTER_RECORD = "seat"
"""The kind of stored record that marks a voter group for which this node has completed its state transfer."""


class VoterSets:
    """Looks up the voters of each keyspace and epoch. Implements `VoterConfig`.

    `stored_keys` are the keys of the persisted records of kind `ACTIVE_VOTER_RECORD`.
    """

    def __init__(
        self, me: NodeId, keyspaces: Keyspaces, write_gate: WriteGate, stored_keys: Iterable[bytes]
    ) -> None:
        self._me = me
        self._keyspaces = keyspaces
        self._write_gate = write_gate
        self._epochs = keyspaces.epochs
        self._activated: set[VoterGroup] = set()
        self.load(stored_keys)

    def load(self, stored_keys: Iterable[bytes]) -> None:
        """Replace the in-memory set of activated voter groups with the persisted one."""
        self._activated = {_decoder.decode(key) for key in stored_keys}

    @property
    def version(self) -> object:
        """A value that changes whenever the results of the other methods may have changed."""
        gate = self._write_gate
        return self._keyspaces.version, len(self._activated), gate.store_id, gate.is_confirmed

    def epoch(self, keyspace: int) -> int:
        """Return the latest locally known epoch (voter configuration number) of a keyspace."""
        return self._epochs.current(keyspace)

    def voters(self, voter_group: VoterGroup) -> tuple[NodeId, ...]:
        """Return the sorted node ids of a group's voters, or () if its keyspace or epoch is unknown."""
        return tuple(voter.node for voter in self.configured_voters(voter_group))

    def is_active_voter(self, voter_group: VoterGroup) -> bool:
        """Return whether this node may vote in a group now.

        It must be a configured voter and, after the first epoch, have completed the state transfer from the
        previous voters.
        """
        return self.is_configured_voter(voter_group) and (
            voter_group[1] == FIRST_EPOCH or voter_group in self._activated
        )

    def is_configured_voter(self, voter_group: VoterGroup) -> bool:
        """Return whether this node is listed as a voter of a group and its store is confirmed intact.

        That is sufficient to take part in the recovery of transactions.
        """
        me = VoterId(self._me, self._write_gate.store_id)
        return self._write_gate.is_confirmed and me in self.configured_voters(voter_group)

    @property
    def is_voter_anywhere(self) -> bool:
        """Whether this node is a configured voter in the current epoch of any keyspace."""
        current = {(definition.id, self.epoch(definition.id)) for definition in self._keyspaces.all()}
        return any(map(self.is_configured_voter, current))

    def pending_groups(self) -> list[VoterGroup]:
        """Return the current voter groups in which this node needs a state transfer before it can vote."""
        return [
            voter_group
            for voter_group in self._epochs.reconfigured()
            if voter_group not in self._activated
            and self.is_configured_voter(voter_group)
            and self.configured_voters((voter_group[0], voter_group[1] - 1))
        ]

    def activate(self, turn: Turn, voter_group: VoterGroup) -> None:
        """Record that the state transfer for a group is complete. This node may vote once that is durable."""
        self._activated.add(voter_group)
        turn.log("voter.ready", keyspace=id_text(voter_group[0]), epoch=str(voter_group[1]))
        turn.stage(RecordRow(ACTIVE_VOTER_RECORD, msgspec.msgpack.encode(voter_group), b""))

    def is_forced(self, voter_group: VoterGroup) -> bool:
        """Return whether a group's voters were installed by force, without the previous voters' consent."""
        change = self._epochs.voter_change(*voter_group)
        return change is not None and change.forced is not None

    def is_active_in_later_epoch(self, voter_group: VoterGroup) -> bool:
        """Return whether this node votes in a later epoch, and so has every commit of `voter_group`.

        Returns False if a later epoch was installed by force, because commits may then have been lost.
        """
        return any(map(self.is_active_voter, self._epochs.after(voter_group))) and not self.is_abandoned(
            voter_group
        )

    def replacements(self, voter_group: VoterGroup) -> tuple[NodeId, ...]:
        """Return the keyspace's current voters if the epoch of `voter_group` has ended, otherwise ()."""
        keyspace, epoch = voter_group
        current = self.epoch(keyspace)
        return self.voters((keyspace, current)) if current > epoch else ()

    def lost_voters(self, voter_group: VoterGroup) -> set[NodeId]:
        """Return the earlier voters that were declared lost when `voter_group` was installed by force.

        The set is empty if the group was not installed by force.
        """
        change = self._epochs.voter_change(*voter_group)
        lost = change.forced.lost if change is not None and change.forced is not None else ()
        return {voter.node for voter in lost}

    @property
    def has_abandoned_groups(self) -> bool:
        """Whether the voters of any group have been replaced by force (see `is_abandoned`)."""
        return any(self.is_forced(voter_group) for voter_group in self._epochs.all())

    def is_abandoned(self, voter_group: VoterGroup) -> bool:
        """Return whether a group was replaced by force, so its in-doubt transactions cannot be resolved."""
        return any(map(self.is_forced, self._epochs.after(voter_group)))

    def is_automatic(self, voter_group: VoterGroup) -> bool:
        """Return whether a group's voters were chosen automatically rather than by an operator."""
        return self._epochs.is_automatic(*voter_group)

    def latest_change(self, keyspace: int) -> NextVoters | None:
        """Return the voter change that started a keyspace's current epoch, or None in the first epoch."""
        return self._epochs.voter_change(keyspace, self.epoch(keyspace))

    def configured_voters(self, voter_group: VoterGroup) -> tuple[VoterId, ...]:
        """Return a group's voters, each with its store id, or () if the group is unknown."""
        keyspace, epoch = voter_group
        first = self._keyspaces.first_voters(keyspace)
        if epoch == FIRST_EPOCH or not first:
            return first
        change = self._epochs.voter_change(keyspace, epoch)
        return change.voters if change is not None else ()


_decoder = msgspec.msgpack.Decoder(VoterGroup)
