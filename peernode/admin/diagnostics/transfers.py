"""Reports the blobs and snapshots that this node and its peers have yet to receive.

An entry arrives before the blob that it names, so equal version vectors do not show that two nodes have the same
data. Only a node itself knows which chunks it lacks. `sync status` therefore asks each peer over the bulk connection.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated

import msgspec
import trio

from peernode.protocol.core.blob_format import BlobRef, reference_in
from peernode.protocol.errors import DECODE_ERRORS
from peernode.protocol.membership.table import MemberState
from peernode.protocol.types import NodeId
from peernode.protocol.wire.fields import COUNTER_MAX

from ...api.api import Api, FeatureState
from ...features.blobs.service import blob_service
from ...limits import TRANSFER_SURVEY_BLOBS_MAX, TRANSFER_SURVEY_S, TRANSFER_SURVEYS_MAX
from ...net.bulk_connection import BulkError, decode_body
from ...runtime.runtime import Runtime

REQUEST_KIND = "transfers"
SURVEY_SLOTS = FeatureState(lambda _: trio.CapacityLimiter(TRANSFER_SURVEYS_MAX))

Count = Annotated[int, msgspec.Meta(ge=0, le=COUNTER_MAX)]
NamedBlob = tuple[int, BlobRef]
"""A keyspace id, and a blob in that keyspace."""


class TransferQuery(msgspec.Struct, frozen=True):
    """Asks a peer for its `TransferReport`. `blobs` has the keyspace id and the packed reference of each blob."""

    blobs: Annotated[list[tuple[Count, bytes]], msgspec.Meta(max_length=TRANSFER_SURVEY_BLOBS_MAX)]


class TransferReport(msgspec.Struct, frozen=True):
    """What one node is receiving. The bytes are those of its incomplete blobs and its running snapshots."""

    bytes_done: Count
    bytes_remaining: Count
    pending_blobs: Count
    complete: frozenset[int] = frozenset()
    """The positions, among the blobs that were asked about, of those that the node holds in full."""

    @property
    def is_receiving(self) -> bool:
        return bool(self.bytes_remaining or self.pending_blobs)


def own_transfers(runtime: Runtime, blobs: Sequence[NamedBlob] = ()) -> TransferReport:
    progress, (done, remaining) = blob_service(runtime).progress(), runtime.snapshots.progress()
    return TransferReport(
        min(progress.bytes_done + done, COUNTER_MAX),
        min(progress.bytes_remaining + remaining, COUNTER_MAX),
        progress.blobs_incomplete,
        frozenset(
            position for position, blob in enumerate(blobs) if blob_service(runtime).is_complete(*blob)
        ),
    )


def survey_peers(
    api: Api,
    blobs: Sequence[NamedBlob],
    on_reports: Callable[[dict[NodeId, TransferReport]], None],
    skipped: Collection[NodeId] = (),
) -> None:
    """Ask the live peers about their transfers and about `blobs`. Pass on the reports that arrive in time."""
    asked = [(keyspace, ref.packed) for keyspace, ref in blobs[:TRANSFER_SURVEY_BLOBS_MAX]]
    body = msgspec.msgpack.encode(TransferQuery(asked))
    reports: dict[NodeId, TransferReport] = {}

    async def ask(node: NodeId) -> None:
        with suppress(BulkError, *DECODE_ERRORS):  # the missing report is shown as such
            response = await api.runtime.links.bulk.request(node, REQUEST_KIND, body)
            reports[node] = msgspec.msgpack.decode(response, type=TransferReport)

    async def ask_all() -> None:
        with trio.move_on_after(TRANSFER_SURVEY_S):
            async with SURVEY_SLOTS.get(api), trio.open_nursery() as nursery:
                for member in api.node.members.values():
                    if (
                        member.state is MemberState.ALIVE
                        and not member.record.witness
                        and member.node not in skipped
                    ):
                        nursery.start_soon(ask, member.node)
        on_reports(reports)

    api.runtime.start_task(ask_all)


def answer_surveys(runtime: Runtime) -> None:
    runtime.links.bulk.serve(REQUEST_KIND, partial(_answer, runtime))


async def _answer(runtime: Runtime, _: NodeId, body: bytes) -> bytes:
    query = decode_body(body, TransferQuery)
    blobs = [(keyspace, ref) for keyspace, packed in query.blobs if (ref := reference_in(packed)) is not None]
    if len(blobs) < len(query.blobs):
        raise BulkError("the request has an invalid blob reference")
    return msgspec.msgpack.encode(own_transfers(runtime, blobs))
