"""Finds what the ban of a member leaves open: cluster secrets that its machine may know, and nodes that used them.

A ban excludes one key, but a machine with a cluster secret can join again under a new one. The members cannot tell
such a node from a legitimate one, so this module only supplies evidence for the operator.

A ban lists the secrets in use and the nodes that they had admitted, so no clock decides which nodes came later.
Clocks matter only for a secret that no member had used yet: its certificate says when it was created.
"""

from ..config import Config
from ..identity.certificates import created_ms_of, secret_of
from ..membership.admission.revocation import BanStatement, Revocations, Revoked
from ..membership.membership import Membership
from ..types import IssuerEdge, Keys, NodeId

EdgesByNode = dict[NodeId, list[IssuerEdge]]
"""For each member, the (member, inviter) pairs that its certificates record."""


class Bans:
    """Relates the revocations of members to the certificates in the member table. It changes nothing."""

    def __init__(self, config: Config, keys: Keys, membership: Membership, revocations: Revocations) -> None:
        self._config, self._keys = config, keys
        self._membership, self._revocations = membership, revocations

    def is_banned(self, node: NodeId) -> bool:
        """Return whether a node is revoked, itself or with the member that admitted it."""
        return node in self._membership.dialer.banned or self._revocations.find(node) is not None

    def banned_names(self) -> set[str]:
        return {ban.name for ban in self._of_members()}

    def revocations_of(self, node: NodeId) -> list[Revoked]:
        """Return the revocations of a node, and those of the members that it admitted."""
        return [
            revoked
            for statement, revoked in self._revocations.statements
            if statement.node == node or node in self._inviters_of(NodeId(statement.node))
        ]

    def live_secrets(self) -> dict[NodeId, int]:
        """Return the unretired secrets that this node has seen, each with the time of its creation or 0."""
        table = self._membership.table
        records = [
            self._membership.record,
            *(member.record for member in (table.members | table.forgotten).values()),
        ]
        below_root = {der for record in records for der in record.credential[-2:-1]}
        secrets = {secret: created_ms_of(der) for der in below_root if (secret := secret_of(der))}
        if self._config.secret_id:
            secrets[NodeId(self._config.secret_id)] = self._config.secret_created_ms
        return {node: secrets[node] for node in sorted(secrets) if self._revocations.find(node) is None}

    def exposed_secrets(self) -> dict[NodeId, list[BanStatement]]:
        """Return the live secrets that are older than a ban, each with those bans."""
        if not (bans := self._of_members()):
            return {}
        later_bans = {
            secret: [ban for ban in bans if self._is_older(secret, created_ms, ban)]
            for secret, created_ms in self.live_secrets().items()
        }
        return {secret: later for secret, later in later_bans.items() if later}

    def admitted_by_secret(self, secret: NodeId) -> dict[NodeId, str]:
        """Map each node that joined with a secret to the name of a member that was banned before, or to ""."""
        bans = [
            (statement.name, statement.known and set(statement.known))
            for statement in self.exposed_secrets().get(secret, ())
        ]

        def earlier_ban(node: NodeId) -> str:
            member = self._membership.table.find(node)
            name = member.record.name if member is not None else ""
            # A stored ban may list no nodes, which leaves only the name as evidence.
            return next(
                (
                    banned
                    for banned, known in bans
                    if (name == banned if known is None else node not in known)
                ),
                "",
            )

        return {node: earlier_ban(node) for node in sorted(admitted_by(secret, self.issuer_edges()))}

    def secrets_and_their_nodes(self, edges_by_node: EdgesByNode) -> list[NodeId]:
        """Return what a new ban lists as `known`."""
        secrets = self.live_secrets()
        return [
            *secrets,
            *sorted({node for node_id in secrets for node in admitted_by(node_id, edges_by_node)}),
        ]

    def issuer_edges(self) -> EdgesByNode:
        """Return the edges of this node, and of all listed and forgotten members that are not banned."""
        keys, membership = self._keys, self._membership
        credentials = {keys.node_id: keys.credential}
        for member in (*membership.table.members.values(), *membership.table.forgotten.values()):
            if member.node not in membership.dialer.banned:
                credentials[member.node] = tuple(member.record.credential)
        return {node: keys.issuer_edges(node, credential) for node, credential in credentials.items()}

    def _of_members(self) -> list[BanStatement]:
        """Return the revocations, except for those of secrets and of remote clients."""
        find, statements = self._membership.table.find, self._revocations.statements
        return [
            statement
            for statement, _ in statements
            if statement.known is not None or find(NodeId(statement.node)) is not None
        ]

    def _is_older(self, secret: NodeId, created_ms: int, ban: BanStatement) -> bool:
        if ban.known is not None:
            return secret in ban.known or created_ms <= ban.at_ms
        return 0 < created_ms <= ban.at_ms or secret in self._inviters_of(NodeId(ban.node))

    def _inviters_of(self, node: NodeId) -> set[NodeId]:
        if (member := self._membership.table.find(node)) is None:
            return set()
        return {inviter for _, inviter in self._keys.issuer_edges(node, tuple(member.record.credential))}


def admitted_by(node: NodeId, edges_by_node: EdgesByNode) -> set[NodeId]:
    return {child for edges in edges_by_node.values() for child, parent in edges if parent == node}
