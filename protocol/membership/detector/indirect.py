"""The states of members in a cluster with members behind NAT, where not every node observes every other.

Only a node that has had a direct link to a member's current run *observes* it. The others report no evidence, and go
by the contacts of their direct peers (relays/routes.py). A member behind NAT cannot be probed, and may have a single
observer, so no quorum can form against it. These rules therefore replace those of quorum.py for such a member, and
for one that this node does not observe. For any other member they only add a way to be declared dead.

- alive: a relay has a healthy link to it.
- stalled: an observer finds that only its process is silent.
- dead: no observer that this node hears has had contact with it for `unlinked_s`, and this node is an observer that
  reaches a majority of the members; or a peer has declared it dead. An observer that is silent itself does not
  count, or two nodes of a site that has lost power would protect each other for ever.
- suspect: otherwise.

A member's `dead_after_s` replaces `unlinked_s` if it is longer. When this node is the one to declare the member dead,
its own `dead_after_s` applies too, because the silence may be an outage of its own link. Time without a majority does
not count (reprieves.py).

The *verdict* that a member is dead spreads to nodes that can never hear the member, and only a newer member record
ends it there. A member that returns is therefore asked to publish a newer record, by each node that has a link to it
and knows of the verdict.

A node that has lost its relay observes no member behind it, and so declares none of them dead.

A hub also judges the sites that it has never heard of, because a live one would dial it. The exception is a hub whose
peers hear a member that the hub has never had a link to, because those sites may use that member instead.
"""

from collections.abc import Iterator
from math import inf

from ...config import Config
from ...types import NodeId
from ..relays.messages import Contact
from ..relays.routes import Routes
from ..table import GONE_STATES, Member, MemberState, MemberTable
from ..topology.dialer import Dialer
from .evidence import Evidence
from .quorum import StateChange
from .reprieves import Reprieves


class IndirectRules:
    """Revises the decisions of the quorum rules. `deadline_s` is when a revision may change by itself."""

    def __init__(self, config: Config, dialer: Dialer, table: MemberTable, routes: Routes) -> None:
        self._config = config
        self._dialer = dialer
        self._table = table
        self._routes = routes
        self._reprieves = Reprieves(config, table)
        self._majority_since_s, self._majority_until_s = inf, -inf
        self._alive_count = 0
        self._is_hub = False
        """Whether a member behind NAT has dialed this node, so that all such members can be expected to.

        One that this node can dial does not count, because it may be in the same site.
        """
        self._chain_until_s = -inf
        self.deadline_s = inf

    def begin_evaluation(self, now_s: float) -> None:
        expected = [member for member in self._table.members.values() if member.state not in GONE_STATES]
        alive_count = sum(member.state is MemberState.ALIVE for member in expected)
        has_majority = 2 * (1 + alive_count) > 1 + len(expected)
        if self._majority_since_s < inf:
            self._majority_until_s = now_s
        elif has_majority or alive_count > self._alive_count:
            self._reprieves.on_return(self._majority_until_s, now_s)
        self._alive_count = alive_count
        self._majority_since_s = min(self._majority_since_s, now_s) if has_majority else inf
        self.deadline_s = inf
        is_chain = any(map(self._may_hide_members, self._table.members.values()))
        self._chain_until_s = inf if is_chain else min(self._chain_until_s, now_s + self._config.unlinked_s)
        self._is_hub = (
            not self._routes.is_behind_nat
            and any(
                member.record.is_behind_nat
                and not member.is_dialable
                and self._dialer.direct_link(member.node)
                for member in expected
            )
            and not self._waits_until(self._chain_until_s, now_s)
        )

    def on_local_pause(self, lag_s: float, now_s: float) -> None:
        for member in self._table.members.values():
            member.heard_until_s += lag_s
        self._reprieves.on_local_pause(lag_s, now_s)

    def was_declared_dead(self, member: Member) -> bool:
        """Return whether the member's current run was declared dead, and non-observers may have heard of that."""
        is_dead = member.state is MemberState.DEAD or member.declared_dead == member.record_version
        return self._routes.has_nat and (
            is_dead or Contact.DEAD in self._routes.contacts_with(member).values()
        )

    def own_contacts(self, now_s: float) -> Iterator[tuple[Member, Contact]]:
        """Yield what this node knows at first hand, for its direct peers."""
        for member in self._table.members.values():
            if (contact := self._own_contact(member, now_s)) is not None:
                yield member, contact

    def revise(self, decided: StateChange, now_s: float, *, has_echo: bool) -> StateChange:
        """Return a member's state, given that of the quorum rules. `has_echo` is whether a peer hears the member."""
        member, contacts = decided.member, self._routes.contacts_with(decided.member)
        own = self._own_contact(member, now_s)
        is_heard = has_echo or not {Contact.LINKED, Contact.STALLED}.isdisjoint(contacts.values())
        member.heard_until_s = inf if is_heard else min(member.heard_until_s, now_s)
        if own is Contact.LINKED:
            return decided
        if (relay := self._dialer.overlay.routes.get(member.node)) is not None:
            return StateChange(member, MemberState.ALIVE, f"via {self._name(relay)}")
        has_quorum_rule = self._routes.observes(member) and not member.record.is_behind_nat
        if has_quorum_rule and decided.state is MemberState.DEAD:
            return decided
        if not is_heard and own is not Contact.STALLED and (reason := self._death(member, contacts, now_s)):
            return StateChange(member, MemberState.DEAD, reason)
        return decided if has_quorum_rule else self._doubt(member, contacts, own, now_s)

    def _own_contact(self, member: Member, now_s: float) -> Contact | None:
        active, suspicion = self._dialer.direct_link(member.node), member.suspicion
        if member.state is MemberState.LEFT:
            return None
        if active is not None and active.run == member.run and suspicion is None:
            return Contact.LINKED
        if member.state is MemberState.DEAD:
            return Contact.DEAD
        if suspicion is not None and suspicion.confirmed_evidence(now_s) is Evidence.STALLED:
            return Contact.STALLED
        is_waiting = self._can_judge(member) and now_s < self._overdue_s(member)
        return Contact.LOST if is_waiting else None

    def _can_judge(self, member: Member) -> bool:
        """Return whether this node may take the member's silence as evidence that it has failed.

        A hub that has restarted has had no link to a member that died meanwhile, but a live one would dial it. That
        does not hold in a chain, where a live member may have links only to members that this node has none to.
        """
        return member.direct_run == member.run or (self._is_hub and member.heard_until_s == -inf)

    def _may_hide_members(self, member: Member) -> bool:
        """Return whether further members may be reachable through `member` without this node knowing of them.

        This is so if only peers have heard the member, because this node then does not learn of its contacts. A hub
        counts even while it is down, because its sites are still there.
        """
        is_gone = member.state in GONE_STATES if member.record.is_behind_nat else member.record.departed
        return member.heard_until_s > -inf and not member.direct_run and not is_gone

    def _overdue_s(self, member: Member) -> float:
        is_closed = member.suspicion is not None and member.suspicion.evidence is Evidence.CLOSED
        return -inf if is_closed else self._reprieves.due_s(member)

    def _waits_until(self, due_s: float, now_s: float) -> bool:
        if now_s < due_s:
            self.deadline_s = min(self.deadline_s, due_s)
        return now_s < due_s

    def _death(self, member: Member, contacts: dict[NodeId, int], now_s: float) -> str:
        """Return why a member that no peer hears is dead, or "" if it is not."""
        if member.state is MemberState.DEAD:
            return member.reason
        can_judge = self._can_judge(member)
        if can_judge and self._waits_until(self._overdue_s(member), now_s):
            return ""
        # Right after a member has refuted its death, a peer's verdict is the one that it has refuted.
        if Contact.LOST in contacts.values() or self._waits_until(
            member.refuted_s + self._config.unlinked_s, now_s
        ):
            return ""
        if judges := sorted(self._name(node) for node in contacts if contacts[node] == Contact.DEAD):
            return f"declared dead by {', '.join(judges)}"
        if not can_judge or now_s < self._majority_since_s:
            return ""
        if member.suspicion is not None and member.suspicion.evidence is Evidence.CLOSED:
            return member.suspicion.reason
        if self._waits_until(self._reprieves.silent_since_s(member) + self._config.outage_s, now_s):
            return ""
        unlinked_s = max(self._reprieves.tolerated_s(member), self._config.outage_s)
        return f"it did not reconnect to {self._config.name} within {unlinked_s:g} s"

    def _doubt(
        self, member: Member, contacts: dict[NodeId, int], own: Contact | None, now_s: float
    ) -> StateChange:
        """Return the state of a member that has no working path, and is not dead."""

        def names(contact: Contact) -> str:
            return ", ".join(sorted(self._name(node) for node in contacts if contacts[node] == contact))

        own_reason = member.suspicion.reason if member.suspicion is not None and own is not None else ""
        if own is Contact.STALLED or names(Contact.STALLED):
            return StateChange(
                member, MemberState.STALLED, own_reason or f"stalled: {names(Contact.STALLED)}"
            )
        # A record may arrive before the contacts that follow from it, and a link may be replaced at once.
        heard_s = member.heard_until_s if member.heard_until_s < inf else -inf
        until_s = max(member.last_seen_s, heard_s) + self._config.relink_s
        if member.state is MemberState.ALIVE and self._waits_until(until_s, now_s):
            return StateChange(member, MemberState.ALIVE, member.reason)
        if linked := names(Contact.LINKED):
            reason = f"heard by {linked}, but no member can relay to it"
        elif lost := names(Contact.LOST):
            reason = f"it has lost its link to {lost}"
        else:
            reason = "no member that this node reaches has a link to it"
        return StateChange(member, MemberState.SUSPECT, "; ".join(filter(None, (own_reason, reason))))

    def _name(self, node: NodeId) -> str:
        return self._table.members[node].record.name
