"""Receipts: replicated rows that say how far the members have received each leaf's writes.

A leaf uploads only the writes that follow the recorded position. It thus repeats no write that may have been deleted
since, and it repeats every write that a member has lost. Each member writes its own receipt, in the same commit as
the uploaded rows.

A receipt has its writer's version vector, and counts only on a member that has all those writes. Until then, a member
refuses the leaf, unless the missing writes are lost. In that case the leaf sends its rows again, as it does to a
member that was restored from a backup.

When a leaf loses access, each member deletes its receipts and connection records for that leaf. When a member has
gone, the others merge its receipts into their own, and then delete them.
"""

from collections.abc import Callable

from ....clock import timestamp_ms
from ....core.rows import Entry
from ....core.turn import Turn
from ....errors import try_decode
from ....keyspaces.definitions import SYSTEM_KEYSPACE
from ....replica.messages import as_heads, as_vector
from ....replica.store import Origin
from ....store_wiring import StoreComponents
from ....types import FullKey, NodeId
from ....wire.fields import Head
from ..messages import LINEAGES_KEPT, Message, Progress, encode

RECEIPT_PREFIX = b"\0leaf-receipt"


class Receipt(Message, frozen=True):
    """The replicated record of how far one member has received a leaf's writes.

    `progress` has the received sequence numbers for each writer id of the leaf, with the most recent id last. It
    holds only on a member that has all writes in the version vector `vector`. `adopted` has the timestamps of the
    departed members' records that were merged into this one. `uploaded_ms` is the time of the last upload, if that
    was not when this record was written.
    """

    progress: Progress
    vector: list[Head]
    adopted: tuple[int, ...] = ()
    uploaded_ms: int = 0


class Receipts:
    """Reads and writes the receipts: replicated records of how far each member has received each leaf's writes."""

    def __init__(self, root: StoreComponents) -> None:
        self._root, self._replica = root, root.replica

    def progress_of(self, client: NodeId) -> Progress | None:
        """Return how far this member has received a leaf's writes.

        Returns None while another member has recorded uploads that have not been replicated here yet, but still may
        be.
        """
        receipt = self._combined(client)
        return None if receipt is None else receipt.progress

    def retire(self, turn: Turn, client: NodeId, members: set[NodeId]) -> None:
        """Take one step towards deleting the records of a leaf's upload progress that former members have written.

        Each of the current `members` first merges those records into its own. They are deleted once all have done so,
        so that no member depends on the order in which it receives another's writes.
        """
        stored = {NodeId(entry.key[-32:]): entry for entry in self._stored(client) if entry.value}
        former = [entry for member, entry in stored.items() if member not in members]
        timestamps = {entry.hlc for entry in former}
        lacking = {
            member for member in members if not timestamps.issubset(_decode(stored.get(member)).adopted)
        }
        if not lacking:
            for entry in filter(self._replica.is_newest, former):
                self._replica.put(turn, (SYSTEM_KEYSPACE, entry.key), None, 0)
        elif self._replica.origin[0] in lacking and (receipt := self._combined(client)) is not None:
            uploaded_ms = max(map(_uploaded_ms, stored.values()))
            receipt = Receipt(receipt.progress, receipt.vector, tuple(sorted(timestamps)), uploaded_ms)
            self._replica.put(turn, self._own_key(client), encode(receipt), 0)

    def write(self, turn: Turn, client: NodeId, progress: Progress) -> None:
        """Record how far this member has received a leaf's writes.

        The record keeps what another link with the same leaf id has uploaded.
        """
        versions, full_key = self._replica.versions, self._own_key(client)
        old = _decode(self._replica.newest(full_key))
        if _missing(
            old, lambda origin: max(versions.staged_head(origin), versions.checkpoints.head_of(origin))
        ):
            old = Receipt({}, [])
        receipt = Receipt(merged(old.progress, progress), as_heads(versions.staged_heads()), old.adopted)
        self._replica.put(turn, full_key, encode(receipt), 0)

    def last_uploads_ms(self) -> dict[bytes, int]:
        """Return the time of each leaf's latest upload, by its id."""
        uploads = sorted((_uploaded_ms(entry), entry.key) for entry in self._stored(b"") if entry.value)
        return {key[len(RECEIPT_PREFIX) : -32]: time_ms for time_ms, key in uploads}

    def has_ended(self, origin: Origin) -> bool:
        """Return whether the writes that this member lacks from one writer (origin) are lost for good."""
        (node, lineage) = origin
        cluster = self._root.cluster
        sync = self._root.sync_receiver
        if sync.is_catching_up:
            return False
        if node == self._replica.origin[0] or cluster.has_left(node):
            return True
        if node not in cluster.remaining_peers():  # it was forgotten, unless it has joined beyond a partition
            return all(map(cluster.is_alive, cluster.remaining_peers()))
        has_restarted = any(later > lineage for later, _ in self._replica.versions.max_seqs_of(node))
        return has_restarted and node in sync.peers.compared and not sync.lag(node).behind

    def _combined(self, client: NodeId) -> Receipt | None:
        """Merge the members' records of a leaf's upload progress, using only those whose writes this member has.

        Returns None if the writes that another record confirms may still arrive.
        """
        if self._replica.is_staged(self._own_key(client)):
            return None
        progress: Progress = {}
        vector: dict[Origin, int] = {}
        for entry in sorted(self._stored(client), key=lambda entry: entry.hlc):
            receipt = _decode(entry)
            missing = _missing(receipt, self._replica.versions.checkpoints.head_of)
            if not missing:
                progress = merged(progress, receipt.progress)
                vector |= {
                    origin: max(head, vector.get(origin, 0))
                    for origin, head in as_vector(receipt.vector).items()
                }
            elif not all(map(self.has_ended, missing)):
                return None
        return Receipt(progress, as_heads(vector))

    def _stored(self, client: bytes) -> list[Entry]:
        return list(self._root.store.scan(SYSTEM_KEYSPACE, RECEIPT_PREFIX + client, None, corrupt=[]))

    def _own_key(self, client: NodeId) -> FullKey:
        return SYSTEM_KEYSPACE, RECEIPT_PREFIX + client + self._replica.origin[0]


def merged(earlier: Progress, later: Progress) -> Progress:
    """Combine two records of a leaf's uploads by taking the higher sequence numbers of each writer id (lineage).

    Beyond `LINEAGES_KEPT`, the least recently used lineages are dropped, because a higher one need not be newer.
    """
    progress = dict(earlier)
    for lineage, (reached, drained) in later.items():
        old_reached, old_drained = progress.pop(lineage, (0, 0))
        progress[lineage] = max(reached, old_reached), max(drained, old_drained)
    return dict(list(progress.items())[-LINEAGES_KEPT:])


def _missing(receipt: Receipt, head_of: Callable[[Origin], int]) -> list[Origin]:
    return [origin for origin, head in as_vector(receipt.vector).items() if head_of(origin) < head]


def _uploaded_ms(entry: Entry) -> int:
    return _decode(entry).uploaded_ms or timestamp_ms(entry.hlc)


def _decode(entry: Entry | None) -> Receipt:
    return try_decode(entry.value if entry else None, Receipt) or Receipt({}, [])
