"""Replication status methods.

`sync.status` and `sync.keys` report replication lag per member and per key. `sync.skip` stops waiting for the
initial sync when no peer is left to sync from.
"""

from functools import partial
from typing import Annotated, NotRequired, TypedDict

import msgspec

from peernode.protocol.core.blob_format import reference_in
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.inputs import SkipFirstSync
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE, KeyspaceDefinition
from peernode.protocol.keyspaces.policies import LWW
from peernode.protocol.kv.conflicts.siblings import MergedEntry
from peernode.protocol.kv.reads import ScanPage
from peernode.protocol.limits import SCAN_ITEMS_MAX, SCAN_ROWS_MAX
from peernode.protocol.replica.store import corrupt_row_error
from peernode.protocol.types import NodeId

from ..api.api import Api
from ..api.display_names import version_of
from ..api.rpc_types import EmptyResponse, NoParams, Params, Responder
from ..features.blobs.service import blob_service
from ..features.surveys import dead_dropped_names, survey_stores, unconfirmed_peers, with_indirect_peers
from ..limits import DROPPED_NAMED_MAX
from ..responses import SyncPeer, SyncStatus
from .claims.bridges import ask_bridges
from .claims.interface import Comparison, KeyCopies
from .claims.methods import CLAIMS
from .diagnostics.transfers import NamedBlob, TransferReport, own_transfers, survey_peers

HeldBlobs = dict[NodeId, set[NamedBlob]]
"""The blobs that each peer has confirmed to hold in full."""


class SyncStatusParams(Params, frozen=True):
    """Parameters of `sync.status`.

    With `passive`, no member is queried if that would use a metered link, or keep relayed links open. With `bridges`,
    a leaf first asks its `files` and `sql` commands whether they have unsent changes.
    """

    passive: bool = False
    bridges: bool = False


class SyncKeys(Params, frozen=True):
    prefix: bytes = b""
    after: bytes | None = None
    limit: Annotated[int, msgspec.Meta(ge=1)] = SCAN_ITEMS_MAX
    keyspace: str = DEFAULT_KEYSPACE


class KeySyncState(KeyCopies):
    """The replication state of one key."""

    key: bytes
    version: str


class SyncKeysResponse(TypedDict):
    items: list[KeySyncState]
    next: bytes | None
    deleted: NotRequired[str]
    """The version of the tombstone, if the prefix itself is a deleted key."""


def status(api: Api, params: SyncStatusParams, respond: Responder[SyncStatus]) -> None:
    """Report how many writes this node is behind and ahead of each member, including superseded writes."""

    unsent: list[str] = []

    def report(comparison: Comparison) -> None:
        own, has_blobs = own_transfers(api.runtime), blob_service(api.runtime).progress().blobs > 0
        views, reasons = comparison.peers, comparison.reasons + unsent
        holders = [
            node
            for node, view in views.items()
            if node is not None and view.get("compared", True) and not api.node.members[node].record.witness
        ]

        # The peers are asked after the lag was read, so their reports cover every write that it credits them with.
        def respond_with(reports: dict[NodeId, TransferReport]) -> None:
            for node in holders if has_blobs else ():
                add_transfers(views[node], reports.get(node))
            lacks_blobs = own.is_receiving or any(
                peer.get("pending_blobs", 0) != 0 for peer in views.values()
            )
            respond(
                {
                    "in_sync": not (reasons or lacks_blobs),
                    "peers": sorted(views.values(), key=lambda peer: peer["name"]),
                    "reasons": reasons,
                    "pending_blobs": own.pending_blobs,
                    "bytes_done": own.bytes_done,
                    "bytes_remaining": own.bytes_remaining,
                }
            )

        if has_blobs:
            survey_peers(api, (), respond_with, skipped=comparison.unasked)
        else:
            respond_with({})

    async def ask_and_compare() -> None:
        unsent.extend((await ask_bridges(api))[0])
        CLAIMS.get(api).compare(report, is_passive=params.passive)
        api.runtime.flush_clients()

    if params.bridges and api.node.config.is_leaf:
        api.runtime.start_task(ask_and_compare)
    else:
        CLAIMS.get(api).compare(report, is_passive=params.passive)


def add_transfers(view: SyncPeer, report: TransferReport | None) -> None:
    view["pending_blobs"] = None if report is None else report.pending_blobs
    if report is not None:
        view["bytes_done"], view["bytes_remaining"] = report.bytes_done, report.bytes_remaining


def keys(api: Api, params: SyncKeys, respond: Responder[SyncKeysResponse]) -> None:
    """Report for a page of keys whether all members have each key, based on their advertised progress.

    A member has a key that names a blob only if it confirms that it holds the whole blob.
    """

    def scan() -> ScanPage | RequestError:
        return api.store.queries.scan(params.keyspace, params.prefix, params.after, params.limit, api.now())

    def find_holders() -> None:
        page = scan() if blob_service(api.runtime).progress().blobs else None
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
        records = [
            key_sync_view(api, params.keyspace, entry, held, SCAN_ROWS_MAX // len(page.items))
            for entry in page.items
        ]
        if dropped := dead_dropped_names(api)[:DROPPED_NAMED_MAX]:
            for record in records:
                record["state"], record["missing"] = "not synced", sorted(record["missing"] + dropped)
        response: SyncKeysResponse = {"items": records, "next": page.next}
        keyspace = api.store.queries.resolve_locally(params.keyspace)
        if isinstance(keyspace, KeyspaceDefinition) and keyspace.policy == LWW:
            entry = api.store.queries.newest(keyspace.id, params.prefix)
            if entry and entry.value is None and entry.key not in (entry.key for entry in page.items):
                response["deleted"] = version_of(api, entry)
        return response

    if unconfirmed_peers(api):
        survey_stores(api, lambda _: api.when_durable(find_holders))
    else:
        with_indirect_peers(api, partial(api.when_durable, find_holders))


def blobs_of(entry: Entry) -> set[NamedBlob]:
    writes = entry.siblings if isinstance(entry, MergedEntry) else (entry,)
    return {(entry.keyspace, ref) for write in writes if (ref := reference_in(write.value)) is not None}


def key_sync_view(api: Api, keyspace: str, entry: Entry, held: HeldBlobs, rows_max: int) -> KeySyncState:
    holders = None
    if blobs := blobs_of(entry):
        holders = [node for node, confirmed in held.items() if blobs <= confirmed]
        holders += [api.node.node_id] * all(blob_service(api.runtime).is_complete(*blob) for blob in blobs)
    copies = CLAIMS.get(api).copies_of(keyspace, entry, holders, rows_max)
    return {"key": entry.key, "version": version_of(api, entry), **copies}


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
