"""Implements `health`, `sync` and `ok-to-stop` for a member, from what the other members report.

The decisions are made in protocol/features/claims/. This module requests the reports, and waits for the results.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial

import trio

from peernode.protocol.core.rows import Entry
from peernode.protocol.features.claims.stopping import OwnReports, StopVerdict
from peernode.protocol.features.claims.survey import Survey
from peernode.protocol.features.claims.wording import short_list
from peernode.protocol.kv.conflicts.siblings import MergedEntry
from peernode.protocol.kv.keyspace_admin import ID_CHARS_MIN
from peernode.protocol.lifecycle.roster import Attendance
from peernode.protocol.membership.table import Member, MemberState
from peernode.protocol.replica.entry import PackedCollectionEntry
from peernode.protocol.types import NodeId, node_text

from ...api.api import Api
from ...api.callbacks import result_of
from ...api.findings import problem
from ...features.sharding.local_shards import LagTotals
from ...features.surveys import (
    dead_dropped_members,
    metered_names,
    survey_stores,
    surveyed_stop_verdict,
    unconfirmed_peers,
    unreachable_names,
)
from ...limits import CLAIM_POLL_S, DROPPED_NAMED_MAX
from ...responses import NodeFinding, SyncPeer
from .interface import CatchUp, Comparison, KeyCopies, NodeClaims

ISOLATED = (
    "this node is isolated and cannot reach any other member: check this machine's network; "
    "if the other members have new addresses, run: peernode join HOST:PORT"
)
DROPPED = "{name} is dead: it is no longer in the member list, but has neither returned nor been forgotten"
DROPPED_REMEDY = "start {name} again; if it is permanently gone, run: peernode forget {name}"
MORE_DROPPED = "{count} more members are dead, and no longer in the member list"


class MemberClaims(NodeClaims):
    """Says whether a member is connected, in sync and safe to stop."""

    def __init__(self, api: Api) -> None:
        self._api, self._node = api, api.node

    def is_cut_off(self) -> bool:
        return self._node.is_isolated

    def describe_self(self) -> str:
        return "this node"

    def own_attendance(self, recorded: Attendance) -> tuple[Attendance, str]:
        return recorded, "this node" if recorded.is_present else "this node is cut off"

    def uplink_status(self) -> None:
        return None

    def uplink_silent_ms(self) -> None:
        return None

    def findings(self) -> Iterator[NodeFinding]:
        if self.is_cut_off():
            yield problem("members", f"{self._node.config.name} alone", ISOLATED, is_public=True)
        yield from self._dropped_member_findings()
        for keyspace, key in self._node.crowded_counters(self._api.now()):
            counter = f"the counter {key.decode(errors='backslashreplace')!r} in the keyspace {keyspace!r}"
            remedy = "use one counter for each site or each month, and then delete this one"
            text = f"{counter} is at least half full, and will refuse the increments of leaves: {remedy}"
            yield problem("keyspaces", counter, text)

    def _dropped_member_findings(self) -> Iterator[NodeFinding]:
        """Report the dead members that the member list has dropped, but the roster still expects back."""
        names = Counter(row.entry.name for row in self._node.attendance(self._api.now()).values())
        dead = sorted((entry.name, node) for node, entry in dead_dropped_members(self._api).items())
        for name, node in dead[:DROPPED_NAMED_MAX]:
            if names[name] == 1:
                about = name
                text = DROPPED.format(name=name)
                remedy = DROPPED_REMEDY.format(name=name)
            else:
                short_id = node_text(node)[:ID_CHARS_MIN]
                about, text = f"{name} {short_id}", DROPPED.format(name=f"{name} ({short_id})")
                remedy = (
                    f"another member has its name; if that has replaced it, run: peernode forget {short_id}"
                )
            yield problem("members", about, text, remedy, is_public=True)
        if (count := len(dead) - DROPPED_NAMED_MAX) > 0:
            text = MORE_DROPPED.format(count=count)
            yield problem(
                "members", text, text, "to list them, run: peernode members --away 1m", is_public=True
            )

    def completeness(self) -> tuple[str, str]:
        waiting = self._node.claims.first_sync_error
        return self._api.store.queries.completeness.name.lower(), waiting.message if waiting else ""

    def unready_reasons(self) -> list[str]:
        return self._node.claims.unready_reasons()

    def compare(self, on_compared: Callable[[Comparison], None], *, is_passive: bool) -> None:
        node = self._node
        if is_passive and (node.indirect_peers or metered_names(self._api)):
            members = node.members.values()
            unasked = {
                member.node for member in members if node.record.is_metered or member.record.is_metered
            }
            on_compared(self._comparison(node.survey_without_peers(), unasked))
        else:
            survey_stores(self._api, lambda survey: on_compared(self._comparison(survey, set())))

    async def catch_up(self, deadline_s: float) -> CatchUp:
        api, claims = self._api, self._node.claims
        survey: Survey = await result_of(partial(survey_stores, api))
        while claims.members_ahead(survey) and trio.current_time() < deadline_s:  # noqa: ASYNC110
            await trio.sleep(CLAIM_POLL_S)
        reasons = []
        if ahead := claims.members_ahead(survey):
            names = short_list(sorted(map(self._node.label_of, ahead)))
            cause = f", because {reason}" if (reason := api.runtime.disk.measure().unwritable_reason) else ""
            reasons.append(f"this node has not received all writes of {names}{cause}")
        return CatchUp(survey, unreachable_names(api, survey), reasons, bool(ahead))

    async def stop_verdict(self, own: OwnReports) -> StopVerdict:
        return await surveyed_stop_verdict(self._api, own)

    def copies_of(
        self, keyspace: str, entry: Entry, blob_holders: Collection[NodeId] | None, rows_max: int
    ) -> KeyCopies:
        node, queries = self._node, self._api.store.queries
        peers = [member for member in self._other_members() if not member.record.witness]
        writes: Sequence[Entry] | None = entry.siblings if isinstance(entry, MergedEntry) else (entry,)
        if isinstance(entry, PackedCollectionEntry):
            writes = queries.collections.stored_entries((entry.keyspace, entry.key), rows_max)

        def holds(peer: NodeId) -> bool:
            if blob_holders is not None and peer not in blob_holders:
                return False
            if writes is None:  # a large collection is missing on every peer that lacks any write
                return queries.has_acked(peer, entry) and not queries.lag(peer).ahead
            return all(queries.has_acked(peer, row) for row in writes)

        missing = [peer for peer in peers if not holds(peer.node)]
        names = [node.label_of(member.node) for member in missing]
        if blob_holders is not None and node.node_id not in blob_holders:
            names.append(node.config.name)
        all_missing_alive = all(member.state is MemberState.ALIVE for member in missing)
        return {
            "state": "synced" if not names else "syncing" if all_missing_alive else "not synced",
            "missing": sorted(names),
            "holders": sorted(node.label_of(peer.node) for peer in peers if peer not in missing),
        }

    def _other_members(self) -> list[Member]:
        return [
            member for _, member in sorted(self._node.members.items()) if member.state is not MemberState.LEFT
        ]

    def _comparison(self, survey: Survey, unasked: set[NodeId]) -> Comparison:
        in_shards, reasons = LagTotals(self._api), self._node.claims.sync_problems(survey)
        dropped = {node: entry.name for node, entry in dead_dropped_members(self._api).items()}
        if dropped:
            reasons.append(
                f"no report from {short_list(sorted(dropped.values()))}, which may have other writes"
            )
        unlinked = {*survey.unreached} & {*self._node.indirect_peers}
        uncompared = unlinked | (unconfirmed_peers(self._api) & unasked)
        peers: dict[NodeId | None, SyncPeer] = {
            member.node: self._peer_view(member, in_shards, is_compared=member.node not in uncompared)
            for member in self._other_members()
        }
        for node, name in dropped.items():
            peers[node] = SyncPeer(
                name=name, state="dead", behind=0, ahead=0, last_sync_ms=None, percent=None, compared=False
            )
        return Comparison(reasons, peers, uncompared | unasked)

    def _peer_view(self, member: Member, shard_lag: LagTotals, *, is_compared: bool) -> SyncPeer:
        lag = self._api.store.queries.lag(member.node)
        view: SyncPeer = {
            "name": member.record.name,
            "state": member.state.value,
            "behind": lag.behind + shard_lag.behind[member.node],
            "ahead": (lag.ahead if is_compared else 0) + shard_lag.ahead[member.node],
            "last_sync_ms": lag.last_sync_ms,
            "percent": lag.percent,
        }
        if not is_compared:
            view["compared"] = False
        if pending := shard_lag.pending[member.node]:
            view["pending_shards"] = pending
        return view
