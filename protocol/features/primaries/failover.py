"""Failover: how a node acquires a keyspace's primary lease, and when it may start serving.

The lease is a row of the keyspace, and the row's timestamp is the fencing token. Every write by the primary is a
transaction that also checks this row. Voters take shared locks for checks, so these writes do not block each other.
A takeover is a compare-and-swap transaction that replaces the row if it still has the old token. Only one of two
candidates can win, and a node that has lost the lease can no longer write, regardless of its own state or clock.
Timeouts only determine when a takeover is attempted.

Before serving, a new primary must *catch up* on everything committed under earlier tokens. Each such commit had a
majority of YES votes, so any majority of the voters includes one that voted for it. A voter responds to the new
primary under two conditions. It has the new token, so it will vote YES on no write under an older one. And no
transaction that checks the lease is in doubt, so it has the outcomes and values of all writes that it voted YES on. A
primary that has the state reported by a majority therefore has every commit.
"""

from ...commit.request_handlers import Transactions
from ...commit.request_types import Continuation, KeyCheck, KeyWrite, TxnCommitted, TxnConflicted, TxnTask
from ...commit.transaction import VoterGroup, majority
from ...config import Config
from ...core.turn import Turn
from ...errors import Outcome
from ...keyspaces.definitions import id_text
from ...keyspaces.primary_lease_record import LEASE_KEY, PrimaryLease, encode
from ...membership.membership import Membership
from ...types import NodeId
from ...wire.fields import Heads
from .lease_view import FencedLease, LeaseView
from .messages import CatchUpRequest, CatchUpResponse, PreVote, PreVoteGranted
from .staleness import Staleness
from .unicast import Unicast


class CatchUp:
    """A new primary's catch-up progress: the version vector reported by each voter so far."""

    def __init__(self, voter_group: VoterGroup, fence: int) -> None:
        self.voter_group, self.fence = voter_group, fence
        self.heads: dict[NodeId, Heads] = {}


class Failover:
    """Acquires the lease of a keyspace whose primary is lost, and catches up before serving as primary."""

    def __init__(
        self,
        config: Config,
        leases: LeaseView,
        staleness: Staleness,
        transactions: Transactions,
        membership: Membership,
        unicast: Unicast,
    ) -> None:
        self._config = config
        self._leases = leases
        self._staleness = staleness
        self._unicast = unicast
        self._transactions, self._membership = transactions, membership
        self._voter_sets, self._committed_store = transactions.voter_sets, transactions.committed_store
        self._serving_fences: dict[int, int] = {}
        """For each keyspace, the fencing token under which this node serves, or last served, as primary."""
        self._catch_ups: dict[int, CatchUp] = {}
        self._claiming: set[int] = set()
        """The keyspaces for which this node's transaction to acquire the lease is in flight."""
        self._lost_since_s: dict[int, float] = {}
        """For each keyspace whose primary appears lost, the monotonic time at which this node first noticed."""
        self._pre_votes: dict[int, tuple[int, set[NodeId]]] = {}
        """For each keyspace, the fencing token of the suspected primary and the voters that agree that it is lost."""

    def fence(self, keyspace: int) -> int | None:
        """Return the fencing token under which this node executes a keyspace's writes.

        Returns None if this node is not the primary, or is still catching up.
        """
        current = self._leases.get(keyspace)
        is_serving = current is not None and self._serving_fences.get(keyspace) == current.fence
        return current.fence if current is not None and is_serving and self._leases.is_own(current) else None

    @property
    def is_busy(self) -> bool:
        """Whether a takeover or catch-up is in progress, so that `poll` should be called again soon."""
        return bool(self._catch_ups or self._lost_since_s)

    def poll(self, turn: Turn, keyspace: int) -> None:
        """Catch up if this node has newly acquired a keyspace's lease, or campaign if the primary is lost."""
        current = self._leases.get(keyspace)
        if not self._leases.is_own(current):
            self._catch_ups.pop(keyspace, None)
        if current is not None and self._leases.is_own(current):
            self._lost_since_s.pop(keyspace, None)
            if self._serving_fences.get(keyspace) != current.fence:
                self._catch_up(turn, keyspace, current.fence)
        elif self.is_primary_lost(turn, keyspace, current):
            self._campaign(turn, keyspace, current)
        else:
            self._lost_since_s.pop(keyspace, None)

    def is_primary_lost(self, turn: Turn, keyspace: int, current: FencedLease | None) -> bool:
        """Return whether a keyspace's primary is missing, has exited, or has been unresponsive too long.

        A primary that cannot reach a majority of the voters also stops responding.
        """
        if current is None or self._leases.is_holder_gone(current):
            return True
        silence_s = self._staleness.silence_s(keyspace, turn.now)
        member, now_s = self._membership.table.members.get(current.lease.node), turn.now.mono_s
        if member is not None and not self._membership.is_reachable(member.node, now_s):
            # It may have fallen silent before polling began.
            active = self._membership.dialer.active_link(member.node)
            silence_s = max(silence_s, now_s - (active.last_rx_s if active else member.last_seen_s))
        return silence_s > self._config.primary_silent_s

    # Acquiring the lease

    def _campaign(self, turn: Turn, keyspace: int, current: FencedLease | None) -> None:
        """Try to take over from a lost primary, once this voter's delay has passed.

        The voters' delays are staggered, so that usually only one acts. If the primary may still be running, a
        majority must first agree in a pre-vote that it is lost.
        """
        me, now_s = self._leases.own.node, turn.now.mono_s
        voter_group = (keyspace, self._voter_sets.epoch(keyspace))
        is_ineligible = self._membership.is_leaving or self._config.is_witness
        if is_ineligible or not self._voter_sets.is_active_voter(voter_group) or keyspace in self._claiming:
            return
        voters = self._voter_sets.voters(voter_group)
        reachable = [voter for voter in voters if voter == me or self._membership.has_live_link(voter, now_s)]
        metered = {
            candidate.voter.node for candidate in self._membership.voter_candidates() if candidate.is_metered
        }
        reachable.sort(key=metered.__contains__)
        since_s = self._lost_since_s.setdefault(keyspace, now_s)
        if len(reachable) < majority(
            len(voters)
        ) or now_s < since_s + self._config.failover_stagger_s * reachable.index(me):
            return
        if current is None or self._leases.is_holder_gone(current):
            self._claim_lease(turn, keyspace, current)
            return
        self._pre_votes[keyspace] = (current.fence, {me})
        for voter in voters:
            if voter != me:
                self._unicast.send(turn, voter, PreVote(keyspace, current.fence))
        self._count_pre_votes(turn, keyspace, current)

    def on_pre_vote(self, turn: Turn, sender: NodeId, request: PreVote) -> None:
        current = self._leases.get(request.keyspace)
        is_fence_current = current is None or current.fence <= request.fence
        if is_fence_current and self.is_primary_lost(turn, request.keyspace, current):
            self._unicast.send(turn, sender, PreVoteGranted(request.keyspace, request.fence))

    def on_pre_vote_granted(self, turn: Turn, sender: NodeId, grant: PreVoteGranted) -> None:
        current = self._leases.get(grant.keyspace)
        (fence, voters) = self._pre_votes.get(grant.keyspace, (0, set()))
        if (
            current is not None
            and current.fence == fence == grant.fence
            and grant.keyspace in self._lost_since_s
        ):
            voters.add(sender)
            self._count_pre_votes(turn, grant.keyspace, current)

    def _count_pre_votes(self, turn: Turn, keyspace: int, current: FencedLease) -> None:
        """Claim the lease if a majority of the voters agrees that the primary is lost."""
        voters = self._voter_sets.voters((keyspace, self._voter_sets.epoch(keyspace)))
        if len(self._pre_votes[keyspace][1].intersection(voters)) >= majority(len(voters)):
            self._claim_lease(turn, keyspace, current)

    def _claim_lease(self, turn: Turn, keyspace: int, current: FencedLease | None) -> None:
        if keyspace in self._claiming:
            return
        self._claiming.add(keyspace)
        self._pre_votes.pop(keyspace, None)

        def done(turn: Turn, outcome: Outcome) -> None:
            self._claiming.discard(keyspace)
            if isinstance(outcome, TxnCommitted):
                turn.log("primary.taken_over", keyspace=id_text(keyspace))
                self.poll(turn, keyspace)
            elif isinstance(outcome, TxnConflicted):
                for full_key, newer in outcome.current:
                    self._transactions.apply_committed(turn, full_key, newer.timestamp, newer.value)

        timeout_s = self._config.primary_silent_s
        self._transactions.begin(
            turn, lease_transfer_task(keyspace, current, self._leases.own, Continuation(done), timeout_s)
        )

    # Catching up before serving

    def _catch_up(self, turn: Turn, keyspace: int, fence: int) -> None:
        """Request earlier commits from the voters, and start serving as primary once caught up."""
        voter_group = (keyspace, self._voter_sets.epoch(keyspace))
        catch_up = self._catch_ups.get(keyspace)
        if catch_up is None or (catch_up.voter_group, catch_up.fence) != (voter_group, fence):
            catch_up = self._catch_ups[keyspace] = CatchUp(voter_group, fence)
            self._staleness.reset_silence(keyspace, turn.now)
        me, voters = self._leases.own.node, self._voter_sets.voters(voter_group)
        local_response = self.catch_up_response(voter_group, fence) if me in voters else None
        if local_response is not None:
            catch_up.heads[me] = local_response.heads
        if not self._try_serve(turn, catch_up):
            for voter in voters:
                if voter not in catch_up.heads and voter != me:
                    self._unicast.send(turn, voter, CatchUpRequest(voter_group, fence))

    def _try_serve(self, turn: Turn, catch_up: CatchUp) -> bool:
        """Start serving as primary if this node has the state of a voter majority. Return whether it does."""
        keyspace = catch_up.voter_group[0]
        voters = self._voter_sets.voters(catch_up.voter_group)
        caught_up_with = [
            voter
            for voter, heads in catch_up.heads.items()
            if voter in voters and self._committed_store.covers(heads)
        ]
        if not voters or len(caught_up_with) < majority(len(voters)):
            return False
        del self._catch_ups[keyspace]
        self._serving_fences[keyspace] = catch_up.fence
        turn.log("primary.serves", keyspace=id_text(keyspace), fence=f"{catch_up.fence:x}")
        return True

    def catch_up_response(self, voter_group: VoterGroup, fence: int) -> CatchUpResponse | None:
        """Return this voter's state for the new primary that has the fencing token `fence`.

        Returns None if the voter cannot respond yet, for example because it lacks the new lease or because writes
        under a lease are still in doubt.
        """
        current = self._leases.get(voter_group[0])
        has_fence = current is not None and current.fence >= fence
        is_in_doubt = self._transactions.commit.voter.records.is_prepared_on((voter_group[0], LEASE_KEY))
        if not has_fence or is_in_doubt or self._voter_sets.epoch(voter_group[0]) != voter_group[1]:
            return None
        uncovered = (
            self._committed_store.uncovered_entries(voter_group[0])
            if self._voter_sets.is_active_voter(voter_group)
            else None
        )
        if uncovered is None:
            return None
        return CatchUpResponse(
            voter_group,
            fence,
            self._committed_store.heads(),
            [(entry.key, entry.hlc, entry.value) for entry in uncovered],
        )

    def on_catch_up_request(self, turn: Turn, sender: NodeId, request: CatchUpRequest) -> None:
        response = self.catch_up_response(request.voter_group, request.fence)
        if response is not None:
            self._unicast.send_when_durable(turn, sender, response)

    def on_catch_up_response(self, turn: Turn, sender: NodeId, response: CatchUpResponse) -> None:
        catch_up = self._catch_ups.get(response.voter_group[0])
        if (
            catch_up is None
            or (catch_up.voter_group, catch_up.fence) != (response.voter_group, response.fence)
            or sender in catch_up.heads
        ):
            return
        for key, timestamp, value in response.values:
            self._transactions.apply_committed(turn, (response.voter_group[0], key), timestamp, value)
        catch_up.heads[sender] = response.heads
        self._try_serve(turn, catch_up)

    def on_commit_failed(self) -> None:
        """Stop serving as primary until caught up again, since the failed disk commit may have lost values."""
        self._serving_fences.clear()
        self._catch_ups.clear()

    def on_durable(self, turn: Turn) -> None:
        """Check whether newly durable entries complete a catch-up, and start serving as primary if so."""
        for catch_up in list(self._catch_ups.values()):
            self._try_serve(turn, catch_up)


def lease_transfer_task(
    keyspace: int, current: FencedLease | None, new_lease: PrimaryLease, ref: object, timeout_s: float
) -> TxnTask:
    """Return a compare-and-swap transaction that replaces the lease `current` with `new_lease`."""
    full_key = (keyspace, LEASE_KEY)
    check = KeyCheck(full_key, "absent") if current is None else KeyCheck(full_key, "version", current.fence)
    return TxnTask(ref, (check,), (KeyWrite(full_key, encode(new_lease)),), timeout_s)
