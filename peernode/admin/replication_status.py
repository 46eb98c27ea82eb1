"""Replication status methods.

`sync.status` and `sync.keys` report replication lag per member and per key. `sync.skip` stops waiting for the
initial sync when no peer is left to sync from.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial
from typing import Annotated, Literal, TypedDict

import msgspec

from peernode.protocol.core.blob_format import reference_in
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.features.claims.survey import Survey
from peernode.protocol.features.leaves.messages import Standing
from peernode.protocol.inputs import SkipFirstSync
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.kv.conflicts.siblings import MergedEntry
from peernode.protocol.kv.reads import ScanPage
from peernode.protocol.limits import SCAN_ITEMS_MAX, SCAN_ROWS_MAX
from peernode.protocol.membership.table import Member, MemberState
from peernode.protocol.replica.entry import PackedCollectionEntry
from peernode.protocol.replica.store import corrupt_row_error
from peernode.protocol.types import NodeId

from ..api.api import Api
from ..api.display_names import version_of
from ..api.rpc_types import EmptyResponse, NoParams, Params, Responder
from ..features.leaves import claims as leaves
from ..features.leaves.rules import stays_at_site
from ..features.sharding.local_shards import LagTotals
from ..features.surveys import survey_stores, with_indirect_peers
from ..responses import SyncPeer, SyncStatus
from .diagnostics.member_reports import metered_names
from .diagnostics.transfers import NamedBlob, TransferReport, own_transfers, survey_peers

HeldBlobs = dict[NodeId, set[NamedBlob]]
"""The blobs that each peer has confirmed to hold in full."""


class SyncStatusParams(Params, frozen=True):
    """Parameters of `sync.status`.

    With `passive`, no member is surveyed if that would use a metered link, or keep relayed links open.
    """

    passive: bool = False


class SyncKeys(Params, frozen=True):
    prefix: bytes = b""
    after: bytes | None = None
    limit: Annotated[int, msgspec.Meta(ge=1)] = SCAN_ITEMS_MAX
    keyspace: str = DEFAULT_KEYSPACE


class KeySyncState(TypedDict):
    """The replication state of one key. `missing` names the members that lack this version of it.

    `holders` names the other members that have confirmed the version and its blob.
    """

    key: bytes
    version: str
    state: Literal["synced", "syncing", "not synced"]
    missing: list[str]
    holders: list[str]


class SyncKeysResponse(TypedDict):
    items: list[KeySyncState]
    next: bytes | None


def status(api: Api, params: SyncStatusParams, respond: Responder[SyncStatus]) -> None:
    """Report how many writes this node is behind and ahead of each member, including superseded writes."""

    async def ask_member() -> None:
        report_lag(api, respond, api.node.survey_without_peers(), standing=await leaves.ask_member(api))
        api.runtime.flush_clients()

    if api.node.config.is_leaf and not params.passive:
        api.runtime.start_task(ask_member)
    elif params.passive and (api.node.indirect_peers or metered_names(api)):
        is_metered, members = api.node.record.is_metered, api.node.members.values()
        unasked = {it.node for it in members if is_metered or it.record.is_metered}
        report_lag(api, respond, api.node.survey_without_peers(), unasked)
    else:
        survey_stores(api, partial(report_lag, api, respond))


def unconfirmed_peers(api: Api) -> set[NodeId]:
    """Return the alive peers on metered links that have not confirmed all writes.

    Such peers rarely confirm writes unless they are asked.
    """
    return {
        node
        for node, member in api.node.members.items()
        if (member.record.is_metered or api.node.record.is_metered)
        and member.state is MemberState.ALIVE
        and api.store.queries.lag(node).ahead
    }


def report_lag(
    api: Api,
    respond: Responder[SyncStatus],
    survey: Survey,
    unasked: Collection[NodeId] = (),
    standing: Standing | None = leaves.UNASKED,
) -> None:
    others = [
        member for _, member in sorted(api.node.members.items()) if member.state is not MemberState.LEFT
    ]
    in_shards, reasons = LagTotals(api), api.node.claims.sync_problems(survey)
    uncompared = ({*survey.unreached} & {*api.node.indirect_peers}) | (unconfirmed_peers(api) & {*unasked})
    views = {it.node: peer_view(api, it, in_shards, is_compared=it.node not in uncompared) for it in others}
    own, has_blobs = own_transfers(api.runtime), api.runtime.blobs.progress().blobs > 0

    # The peers are asked after the lag was read, so their reports cover every write that the lag credits them with.
    def respond_with(reports: dict[NodeId, TransferReport]) -> None:
        for member in others:
            if has_blobs and not member.record.witness and member.node not in uncompared:
                add_transfers(views[member.node], reports.get(member.node))
        lacks_blobs = own.is_receiving or any(it.get("pending_blobs", 0) != 0 for it in views.values())
        response: SyncStatus = {
            "in_sync": not (reasons or lacks_blobs),
            "peers": sorted(views.values(), key=lambda peer: peer["name"]),
            "reasons": reasons,
            "pending_blobs": own.pending_blobs,
            "bytes_done": own.bytes_done,
            "bytes_remaining": own.bytes_remaining,
        }
        respond(leaves.amend_sync_status(api, response, standing))

    if has_blobs:
        survey_peers(api, (), respond_with, skipped={*uncompared, *unasked})
    else:
        respond_with({})


def add_transfers(view: SyncPeer, report: TransferReport | None) -> None:
    view["pending_blobs"] = None if report is None else report.pending_blobs
    if report is not None:
        view["bytes_done"], view["bytes_remaining"] = report.bytes_done, report.bytes_remaining


def peer_view(api: Api, member: Member, shard_lag: LagTotals, *, is_compared: bool) -> SyncPeer:
    lag = api.store.queries.lag(member.node)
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


def keys(api: Api, params: SyncKeys, respond: Responder[SyncKeysResponse]) -> None:
    """Report for a page of keys whether all members have each key, based on their advertised progress.

    A member has a key that names a blob only if it confirms that it holds the whole blob.
    """

    def scan() -> ScanPage | RequestError:
        return api.store.queries.scan(params.keyspace, params.prefix, params.after, params.limit, api.now())

    def find_holders() -> None:
        page = scan() if api.runtime.blobs.progress().blobs else None
        entries = page.items if isinstance(page, ScanPage) else ()
        blobs = list({blob for entry in entries for blob in blobs_of(entry)})

        def respond_with(reports: dict[NodeId, TransferReport]) -> None:
            held = {
                node: {blob for position, blob in enumerate(blobs) if position in report.complete}
                for node, report in reports.items()
            }
            respond(lambda: read(held))

        if blobs:
            survey_peers(api, blobs, respond_with)
        else:
            respond_with({})

    def read(held: HeldBlobs) -> SyncKeysResponse | RequestError:
        page = scan()
        if not isinstance(page, ScanPage):
            return page
        if page.corrupt:
            return corrupt_row_error(page.corrupt[0])
        members = (it for _, it in sorted(api.node.members.items()) if not it.record.witness)
        others = [member for member in members if member.state is not MemberState.LEFT]
        records = [
            key_sync_view(api, entry, others, held, SCAN_ROWS_MAX // len(page.items)) for entry in page.items
        ]
        if api.node.config.is_leaf:
            records = [with_upload_state(api, params.keyspace, it) for it in records]
        return {"items": records, "next": page.next}

    if unconfirmed_peers(api):
        survey_stores(api, lambda _: api.when_durable(find_holders))
    else:
        with_indirect_peers(api, partial(api.when_durable, find_holders))


def with_upload_state(api: Api, keyspace: str, record: KeySyncState) -> KeySyncState:
    """On a leaf, return a key's sync state with the leaf's member added as a holder or as missing the key.

    A key is synced once a member holds it. A key that is never uploaded is therefore never synced.
    """
    assert api.node.uplink is not None
    keyspace, uplink = api.node.canonical_keyspace_name(keyspace), api.node.uplink
    is_local, member = stays_at_site(keyspace, record["key"]), leaves.member_name(api)
    if not is_local and uplink.is_uploaded(keyspace, [record["key"]]):
        # A member takes a row only with its blob, but may have received another member's row without it.
        return {**record, "holders": [] if record["missing"] else [member]}
    state: Literal["syncing", "not synced"] = "not synced" if is_local or uplink.member is None else "syncing"
    return {**record, "state": state, "missing": [*record["missing"], member]}


def blobs_of(entry: Entry) -> set[NamedBlob]:
    writes = entry.siblings if isinstance(entry, MergedEntry) else (entry,)
    return {(entry.keyspace, ref) for write in writes if (ref := reference_in(write.value)) is not None}


def key_sync_view(
    api: Api, entry: Entry, peers: list[Member], held: HeldBlobs, rows_max: int
) -> KeySyncState:
    """Describe the replication state of a key: which of `peers` lack its current version.

    A collection with more than `rows_max` rows is not checked row by row. It is reported as missing on every peer
    that lacks any write that this node has.
    """
    writes: Sequence[Entry] | None = entry.siblings if isinstance(entry, MergedEntry) else (entry,)
    if isinstance(entry, PackedCollectionEntry):
        writes = api.store.queries.collections.stored_entries((entry.keyspace, entry.key), rows_max)
    holds = api.store.queries.has_acked
    if writes is None:
        missing = [it for it in peers if not holds(it.node, entry) or api.store.queries.lag(it.node).ahead]
    else:
        missing = [member for member in peers if not all(holds(member.node, write) for write in writes)]
    blobs = blobs_of(entry)
    missing += [it for it in peers if not blobs <= held.get(it.node, set()) and it not in missing]
    names = [api.node.label_of(member.node) for member in missing]
    if not all(api.runtime.blobs.is_complete(*blob) for blob in blobs):
        names.append(api.node.config.name)
    all_missing_alive = all(member.state is MemberState.ALIVE for member in missing)
    return {
        "key": entry.key,
        "version": version_of(api, entry),
        "state": "synced" if not names else "syncing" if all_missing_alive else "not synced",
        "missing": sorted(names),
        "holders": sorted(api.node.label_of(it.node) for it in peers if it not in missing),
    }


def skip(api: Api, _: NoParams, respond: Responder[EmptyResponse]) -> None:
    """Stop waiting for the initial sync and for interrupted syncs, and proceed with the data that this node has.

    This has no effect if the node is not waiting.
    """

    def on_outcome(outcome: Outcome) -> None:
        if isinstance(outcome, RequestError):
            respond(outcome)
            return
        api.runtime.first_sync.set()
        respond({})

    api.dispatch(SkipFirstSync(on_outcome))
