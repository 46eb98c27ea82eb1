"""Ephemeral keys that live as long as one run (process lifetime) of the node that wrote them, such as a service
address.

Every node hides such an entry as soon as the owning run is dead, has left or was replaced by a later run, and shows
it again if that run returns. Nothing has to be written when a node dies. Entries of an unknown run are hidden too.

Silence alone does not get a member declared dead without a quorum, which a two-node cluster never has. An entry may
therefore also specify after how many seconds of its owner's silence it is hidden. Each node measures that time
itself. The owner publishes the shortest such timeout in its member record, and pings often enough for it in every
network profile.
"""

from collections.abc import Callable, Iterable
from math import inf

from ..core.component import Component
from ..core.rows import Entry
from ..core.turn import Turn
from ..expiry_encoding import ephemeral_expiry, pack_run_and_silence, unpack_run_and_silence
from ..limits import SILENCE_S_MAX
from ..network_profile import PING_S
from ..types import Instant, NodeId
from ..wire.fields import COUNTER_MAX
from .membership import Membership
from .table import GONE_STATES, Member, MemberState

LivenessByNode = dict[NodeId, int]
"""For each live node, its run id and its seconds of silence, packed into one integer."""

SILENCE_REVIEW_S = 30.0
"""How often a node that pings more often for its ephemeral keys checks whether those keys still exist."""


class EphemeralOwners(Component):
    """Decides whether ephemeral entries are visible, based on the liveness of the nodes that own them.

    `me` is this node's id and run. `scan_ephemeral(low, high)` returns the entries with `low < expires_ms <= high`.
    """

    def __init__(
        self,
        me: tuple[NodeId, int],
        membership: Membership,
        scan_ephemeral: Callable[[int, int], Iterable[Entry]],
        now: Instant,
    ) -> None:
        self._me = me
        self._membership, self._table = membership, membership.table
        self._scan_ephemeral = scan_ephemeral
        self._started_s = self._now_s = now.mono_s

    def tick(self, turn: Turn) -> None:
        self._now_s = turn.now.mono_s

    def is_hidden(self, entry: Entry) -> bool:
        """Return whether `entry` is ephemeral and its owner is gone or has been silent for too long."""
        return entry.is_ephemeral and not _is_visible(entry, self._liveness_of(entry.node))

    def has_owner_exited(self, entry: Entry) -> bool:
        """Return whether the process that owns an ephemeral entry can never return: it left, or was restarted.

        Being declared dead is not enough, because the owner may only be partitioned.
        """
        run, _ = entry.run_and_silence
        if entry.node == self._me[0]:
            return run < self._me[1]
        member = self._table.find(entry.node)
        return member is not None and (
            run < member.run or (run == member.run and member.state is MemberState.LEFT)
        )

    def liveness(self) -> dict[NodeId, int]:
        """Return a snapshot of the run id and the seconds of silence of every live node."""
        others = {
            node: _encode_liveness(member, self._silence_s(member))
            for node, member in self._table.members.items()
        }
        return dict([self._me]) | {node: liveness for node, liveness in others.items() if liveness}

    def changed_between(self, before: LivenessByNode, after: LivenessByNode) -> list[Entry]:
        """Return the ephemeral entries that are visible under exactly one of two liveness snapshots."""
        changed = {node for node, _ in before.items() ^ after.items()}
        transitions = [
            [unpack_run_and_silence(by_node.get(node, 0)) for by_node in (before, after)] for node in changed
        ]
        if not transitions:
            return []
        above, last = ephemeral_expiry(0, 0) - 1, COUNTER_MAX
        if all(old[0] == new[0] for old, new in transitions):  # only the silence times differ
            silences = [silence_s for pair in transitions for _, silence_s in pair]
            above, last = (ephemeral_expiry(0, each + 1) - 1 for each in (min(silences), max(silences)))
        candidates = self._scan_ephemeral(above, last)
        return [
            entry
            for entry in candidates
            if entry.node in changed
            and _is_visible(entry, before.get(entry.node, 0)) != _is_visible(entry, after.get(entry.node, 0))
        ]

    def shortest_own_silence_s(self) -> float:
        """Return the shortest silence timeout of the stored keys that this run owns, or infinity."""
        entries = self._scan_ephemeral(ephemeral_expiry(0, 1) - 1, COUNTER_MAX)
        own = (
            entry
            for entry in entries
            if entry.is_ephemeral and (entry.node, entry.run_and_silence[0]) == self._me
        )
        return next((entry.run_and_silence[1] for entry in own), inf)

    def _liveness_of(self, node: NodeId) -> int:
        if node == self._me[0]:
            return self._me[1]
        member = self._table.members.get(node)
        return _encode_liveness(member, self._silence_s(member)) if member is not None else 0

    def _silence_s(self, member: Member) -> int:
        silence_s = self._now_s - max(self._membership.silent_since_s(member), self._started_s)
        if member.state is MemberState.ALIVE and silence_s < max(member.record.silence_s, 2 * PING_S):
            return 0  # the gap between two pings hides no key, and must not wake the watchers
        return max(0, min(SILENCE_S_MAX, int(silence_s)))


class SilencePublisher(Component):
    """Keeps `MemberRecord.silence_s` up to date."""

    def __init__(self, membership: Membership, owners: EphemeralOwners) -> None:
        self._membership, self._owners = membership, owners
        self._stored_s, self._review_at_s = inf, -inf

    def tick(self, turn: Turn) -> None:
        membership = self._membership
        if membership.record.silence_s and turn.now.mono_s >= self._review_at_s:
            self._review_at_s = turn.now.mono_s + SILENCE_REVIEW_S
            # A recent key may not be stored yet.
            self._stored_s = min(membership.requested_silence_s, self._owners.shortest_own_silence_s())
            membership.requested_silence_s = inf
        shortest_s = min(self._stored_s, membership.requested_silence_s)
        silence_s = 0 if shortest_s == inf else int(shortest_s)
        if silence_s != membership.record.silence_s and not membership.is_leaving:
            turn.log("node.silence", shortest_s=str(silence_s))
            membership.publish_record(turn, silence_s=silence_s)


def _encode_liveness(member: Member, silence_s: int) -> int:
    """Pack a member's run id and seconds of silence into one integer. Return 0 if it is dead or has left."""
    return 0 if member.state in GONE_STATES else pack_run_and_silence(member.run, silence_s)


def _is_visible(entry: Entry, liveness: int) -> bool:
    (owner_run, silence_max_s), (run, silence_s) = entry.run_and_silence, unpack_run_and_silence(liveness)
    return run == owner_run and (silence_max_s == 0 or silence_s < silence_max_s)
