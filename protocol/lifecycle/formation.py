"""Forms one cluster from nodes that were started with the same secret, like Consul's `bootstrap_expect`.

Such nodes share a cluster id without having met. Two groups of them could therefore each act as the whole cluster,
and grant the same lock. To prevent that, a new node starts in the state *forming*: it serves no sync, creates no
keyspace and is not ready (see recovery/first_sync.py). Its member record announces the state, which ends in one of
two ways:

- The node completes a sync from a member that is not forming. This is how it joins an existing cluster.
- The expected number of members are alive, and every member that the node has heard of is forming. No cluster exists
  yet, so there is nothing to fetch.

The second rule also waits until every seed has been tried and all neighbors report the same member list. A node that
has heard of an existing cluster thus tells the others before they count it, and a record that a stopped node left
behind is not counted. A witness never uses the second rule, because no member could complete a sync from it.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from ..antientropy.receiver import SyncReceiver
from ..config import Config
from ..core.component import Component, MessageHandler
from ..core.turn import Turn
from ..errors import RequestError
from ..links.peer import PeerLink
from ..membership.membership import Membership
from ..membership.record import Heartbeat, MemberRecord
from ..membership.table import Member, MemberState
from ..recovery.first_sync import FIRST_SYNC_PENDING, NOT_FORMED, FirstSync
from ..types import CommitNumber, LinkId, NodeId, Payload
from .known_peers import KnownPeers


class ClusterFormation(Component):
    """Decides when a new cluster is complete, and suspends pulls from peers that are still forming."""

    def __init__(
        self,
        config: Config,
        membership: Membership,
        known_peers: KnownPeers,
        first_sync: FirstSync,
        sync: SyncReceiver,
        links: Mapping[LinkId, PeerLink],
    ) -> None:
        self._config = config
        self._membership = membership
        self._known_peers = known_peers
        self._first_sync = first_sync
        self._sync = sync
        self._links = links
        self._table_digests: dict[LinkId, bytes] = {}
        """The digest of the member list in the last heartbeat on each link, recorded while this node is forming."""
        self.has_formed_cluster = False
        """Whether this run found all expected members to be new, instead of fetching the data of a cluster."""

    def waiting_error(self, own_id: NodeId) -> RequestError:
        """Explain what this node, which is forming, is waiting for."""
        if existing := self._existing_members():
            reason = (
                f"it has not yet received the cluster's data from a member such as {existing[0].record.name}"
            )
            return replace(NOT_FORMED, message=f"this node is new: {reason}", hint=FIRST_SYNC_PENDING.hint)
        if not (expected := self._config.expected_members):
            return replace(
                NOT_FORMED,
                message="this node is new, and has not reached a member of an existing cluster",
                hint="check --seed; to form a new cluster of N nodes, start all of them with --expect N",
            )
        progress = f"{1 + len(self._alive_peers())} of {expected} expected nodes are alive"
        hint = NOT_FORMED.hint
        if expected <= 1 + len(self._alive_peers()):
            progress, hint = self._explain_delay()
        elif aliases := ", ".join(self._known_peers.aliases_of(own_id)):
            hint += (
                f"; the node at {aliases} has this node's id: if that is another machine, "
                "the data directory was cloned, so restart each clone with an empty one"
            )
        return replace(NOT_FORMED, message=f"the cluster is still forming: {progress}", hint=hint)

    def _explain_delay(self) -> tuple[str, str]:
        """Return why the cluster has not formed although enough nodes are alive, and a remedy."""
        if self._config.is_witness:
            return (
                "this witness is waiting for a full member to form it",
                "start the other nodes with the same --expect, and run `peernode health` on one of them",
            )
        if not self._known_peers.has_tried_all_seeds:
            return "the seeds are being checked for an existing cluster", "try again in a moment"
        return (
            "enough nodes are alive, but not all of them are connected to each other",
            "`peernode doctor` tests their connections",
        )

    def message_handlers(self) -> Mapping[type[Payload], MessageHandler]:
        return {MemberRecord: lambda turn, _, envelope, __: self._update_pulls(turn, envelope.author)}

    def on_link_up(self, turn: Turn, link: PeerLink) -> None:
        self._update_pulls(turn, link.peer)

    def on_link_down(self, turn: Turn, link: PeerLink) -> None:
        self._table_digests.pop(link.id, None)

    def on_heartbeat(self, turn: Turn, link: PeerLink, heartbeat: Heartbeat) -> None:
        if self._first_sync.is_forming:
            self._table_digests[link.id] = heartbeat.table

    def tick(self, turn: Turn) -> None:
        if self._first_sync.is_forming and self._is_complete(turn.now.mono_s):
            self.has_formed_cluster = True
            self._first_sync.complete(turn, has_deferred=False)

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if self._membership.record.forming and not self._first_sync.is_forming:
            self._membership.publish_record(turn, forming=False)
            if self.has_formed_cluster:
                turn.log("cluster.formed", members=str(1 + len(self._alive_peers())))

    def _is_complete(self, now_s: float) -> bool:
        """Return whether all nodes of a new cluster are present."""
        peers, membership = self._alive_peers(), self._membership
        neighbors = filter(membership.dialer.overlay.is_neighbor, peers)
        return (
            0 < self._config.expected_members <= 1 + len(peers)
            and not self._config.is_witness
            and not self._existing_members()
            and self._known_peers.has_tried_all_seeds
            and all(membership.has_live_link(node, now_s) for node in neighbors)
            and all(
                self._table_digests.get(link.id) == membership.table.digest
                for link in self._links.values()
                if link.peer in peers or link.peer not in membership.table.members
            )
        )

    def _alive_peers(self) -> list[NodeId]:
        return [
            node
            for node, member in self._membership.table.members.items()
            if member.state is MemberState.ALIVE
        ]

    def _existing_members(self) -> list[Member]:
        """Return the members, reachable or not, whose records prove that the cluster has been formed."""
        table = self._membership.table
        return [
            member
            for member in (*table.members.values(), *table.forgotten.values())
            if not member.record.forming
        ]

    def _update_pulls(self, turn: Turn, node: NodeId) -> None:
        member = self._membership.table.members.get(node)
        active = self._membership.dialer.active_link(node)
        if member is not None and active is not None:
            self._sync.set_suspended(turn, self._links[active.link], is_suspended=member.record.forming)
