"""Checks that a member does not leave, and that voters are not replaced, with the only copies of a blob.

Every member fetches the blobs that its entries name, so a handoff only has to wait. A blob that the departing members
do not hold either is no reason to keep them.

Only linked members count as holders, and the last member of a cluster may leave. A leaving node reports no blobs, so
two members cannot leave by counting on each other.
"""

from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from itertools import compress

import trio

from peernode.protocol.core.blob_format import BLOB_BYTES_MAX, unpack_reference
from peernode.protocol.errors import RequestError
from peernode.protocol.features.blobs.catalog import Blob
from peernode.protocol.features.blobs.messages import FindBlobs
from peernode.protocol.limits import BLOB_BATCH_MAX
from peernode.protocol.types import NodeId

from ...net.bulk_connection import BulkError
from ...text.progress import size_text
from .context import BlobContext, batches
from .limits import BLOB_HANDOFF_S, BLOB_KEEP_WAIT_S, BLOB_LINK_WAIT_S
from .promises import Promises
from .uploads import Uploads


class Handoff:
    """Asks other members which blobs they hold, before a leave or a change of voters."""

    def __init__(self, context: BlobContext, uploads: Uploads, promises: Promises) -> None:
        self._context = context
        self._uploads = uploads
        self._promises = promises
        self.is_checked = False
        """Whether the blobs have been compared with the disk since startup."""
        context.serve(FindBlobs, self._serve_find)

    def begin_leave(self) -> None:
        """Refuse new blobs, and report none as held, so that two members cannot leave by counting on each other."""
        self._context.departures += 1

    async def wait_for_copies(self) -> RequestError | None:
        """Wait briefly until other members hold this node's blobs. Return why it cannot leave otherwise."""
        if not (blobs := await _wait_for_none(self._only_here)):
            return None
        return RequestError(
            "not_allowed",
            f"this node cannot leave yet: no reachable member has a copy of {_describe(blobs)}",
            "wait for the transfers (peernode sync status), or leave without them: peernode leave --force",
            retryable=True,
        )

    async def sole_copies(self) -> str:
        """Describe the blobs that no reachable member holds besides this node, or return an empty string."""
        return _describe(blobs) if (blobs := await self._only_here()) else ""

    def cancel_leave(self) -> None:
        self._context.departures -= 1

    async def check_new_voters(self, keyspace: int, new: Collection[NodeId]) -> RequestError | None:
        """Wait briefly until each blob of the replaced voters is held by one of `new`. Return an error otherwise."""
        replaced = [
            voter.node for voter in self._context.owner.node.voters(keyspace) if voter.node not in new
        ]

        async def only_on_replaced() -> list[Blob]:
            named = [blob for blob in self._context.catalog[keyspace].blobs.values() if blob.entries]
            lacking = await self._held_by_none(new, keyspace, named)
            nowhere = set(await self._held_by_none(replaced, keyspace, lacking))
            return [blob for blob in lacking if blob not in nowhere]

        if not (blobs := await _wait_for_none(only_on_replaced)):
            return None
        text = f"the voters cannot be replaced yet: none of the new voters has a copy of {_describe(blobs)}"
        return RequestError(
            "unavailable", text, "wait for the transfers: peernode sync status", retryable=True
        )

    async def _only_here(self) -> list[Blob]:
        context, result = self._context, list[Blob]()
        if not context.rules.data_peers():
            return []  # the last member keeps its data directory, as it does for its entries
        unfinished = {*self._uploads.writes, *(blob.blob for blob in self._promises.held.values())}
        for keyspace, space in list(context.catalog.items()):
            pending = context.rules.staged_references(keyspace) | context.rules.prepared_references(keyspace)
            unfinished.update(filter(None, (context.catalog.find(keyspace, ref) for ref in pending)))
            blobs = [
                blob
                for blob in space.blobs.values()
                if (blob.entries or blob in unfinished) and (blob.bytes_held or not self.is_checked)
            ]
            result += await self._held_by_none(context.sources(), keyspace, blobs)
        return result

    async def _held_by_none(
        self, members: Collection[NodeId], keyspace: int, blobs: list[Blob]
    ) -> list[Blob]:
        """Return the blobs that none of the members confirms to hold."""
        lacking = dict.fromkeys(blobs)

        async def ask(member: NodeId) -> None:
            with suppress(BulkError), trio.CancelScope() as scope:
                for batch in batches((blob for blob in blobs if blob in lacking), BLOB_BATCH_MAX):
                    scope.deadline = trio.current_time() + BLOB_LINK_WAIT_S
                    is_me = member == self._context.owner.node.node_id
                    find = self._serve_find if is_me else self._context.link_and_ask
                    found = await find(member, FindBlobs(keyspace, [blob.packed for blob in batch]))
                    for blob in compress(batch, found):
                        lacking.pop(blob, None)
            if not lacking:
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for member in members:
                nursery.start_soon(ask, member)
        return list(lacking)

    async def _serve_find(self, _: NodeId, request: FindBlobs) -> bytes:
        if self._context.is_leaving:
            raise BulkError("it is leaving the cluster")
        blobs = (self._context.catalog.find(request.keyspace, unpack_reference(ref)) for ref in request.refs)
        return bytes(blob is not None and blob.is_complete and blob.entries > 0 for blob in blobs)


async def _wait_for_none(find: Callable[[], Awaitable[list[Blob]]]) -> list[Blob]:
    deadline_s = trio.current_time() + BLOB_HANDOFF_S
    while (blobs := await find()) and trio.current_time() < deadline_s:  # noqa: ASYNC110 (polls the members)
        await trio.sleep(BLOB_KEEP_WAIT_S)
    return blobs


def _describe(blobs: list[Blob]) -> str:
    size = size_text(sum(min(blob.size, BLOB_BYTES_MAX) for blob in blobs))
    return f"{len(blobs)} {'blob' if len(blobs) == 1 else 'blobs'} ({size})"
