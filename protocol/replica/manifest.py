"""The manifest: the sequence numbers of all entries of a node, for a receiver that is behind its GC horizon.

If the receiver holds an entry that the sender's snapshot covers and the manifest omits, that entry was superseded by
a tombstone that has been purged (see gc_horizon.py). For a key that changed since the snapshot, the manifest must
therefore list both the old and the new entry, as the receiver may hold either. A manifest takes one or two bytes per
entry. That inference relies on recovery/write_gate.py, which keeps an author from skipping a number that it has used
before.

A row that the sender's disk has lost would pass for a deleted one. The sender therefore ends a manifest only if the
sequence numbers that it has read add up to the sum of those that were written (`ManifestCheck`).
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from itertools import accumulate, filterfalse, pairwise

from ..core.rows import Entry
from ..errors import CloseReason, ProtocolViolation
from ..limits import MANIFEST_CHUNK_MAX, MANIFEST_REPLACED_MAX, MANIFEST_SEQS_MAX
from ..types import NodeId
from ..wire.fields import COUNTER_MAX
from .messages import ManifestPart
from .store import Origin, Store

ORIGIN_COST_SEQS = 20
"""The overhead of one origin in a manifest, in time and space, as an equivalent count of sequence numbers."""
SAME_SEQ_MAX = 64
"""An upper bound on the entries that share one sequence number. Each repeat takes a rollback of their writer."""


class ManifestBuilder:
    """Produces the sender's manifest, the sequence numbers of all its entries, a few parts at a time."""

    def __init__(self, origins: Iterable[Origin]) -> None:
        self._origins = sorted(origins, reverse=True)
        self._after_seq = 0
        self._extra_seqs: dict[Origin, array[int]] = {}
        self._extra_count = 0
        self.check: ManifestCheck | None = None
        self._late_origins: set[Origin] = set()
        """The origins that are new since the cut. They are read only for the check, and their parts are empty."""

    def start_check(self, check: ManifestCheck) -> ManifestCheck:
        """Pass all sequence numbers to `check`, and return it. Call this before the first part is read."""
        self.check, self._late_origins = check, check.max_seqs.keys() - self._origins
        self._origins = sorted([*self._origins, *self._late_origins], reverse=True)
        return check

    def on_changed(self, added: Iterable[Entry] = (), removed: Iterable[Entry] = ()) -> None:
        """Exclude the entries that a commit adds or removes from the check, unless the manifest has passed them."""
        if self.check is not None:
            self.check.ignore(filter(self._is_unread, removed), was_stored=True)
            self.check.ignore(filter(self._is_unread, added), was_stored=False)

    def _is_unread(self, entry: Entry) -> bool:
        return bool(self._origins) and (entry.origin, entry.seq) > (self._origins[-1], self._after_seq)

    def include(self, entry: Entry) -> bool:
        """Add an entry to the manifest that may not be on disk when the scan reaches it.

        Return False if too many entries have been added this way.
        """
        self._extra_seqs.setdefault(entry.origin, array("q")).append(entry.seq)
        self._extra_count += 1
        return self._extra_count <= MANIFEST_REPLACED_MAX

    @property
    def has_more(self) -> bool:
        return bool(self._origins or self._extra_seqs)

    def next_parts(self, store: Store, seqs_max: int) -> tuple[ManifestPart, ...]:
        """Return the manifest parts for the next chunk, or an empty tuple if all have been returned."""
        parts: list[ManifestPart] = []
        while seqs_max > 0 and self.has_more:
            if self._origins:
                origin, seqs = self._next_stored(store, seqs_max)
                listed = [] if origin in self._late_origins else seqs
            else:
                origin, seqs = self._next_extra(seqs_max)
                listed = seqs
            parts.append(ManifestPart(*origin, [later - seq for seq, later in pairwise([0, *listed])]))
            seqs_max -= len(seqs) + ORIGIN_COST_SEQS
        return tuple(parts)

    def _next_stored(self, store: Store, limit: int) -> tuple[Origin, list[int]]:
        origin = self._origins[-1]
        seqs = store.seqs(origin, self._after_seq, limit)
        self._after_seq = seqs[-1] if len(seqs) == limit else 0
        if self.check is not None:
            self.check.count(origin, _with_repeats(store, origin, seqs) if self._after_seq else seqs)
        if not self._after_seq:
            self._origins.pop()
        return origin, seqs

    def _next_extra(self, limit: int) -> tuple[Origin, list[int]]:
        origin, seqs = self._extra_seqs.popitem()
        if len(seqs) > limit:
            self._extra_seqs[origin] = seqs[limit:]
        return origin, sorted(seqs[:limit])


class ManifestCheck:
    """Compares the sequence numbers that a manifest reads from the disk with those that were written.

    `seq_sum` is their sum, including that of the `staged` entries, and `max_seqs` has the highest of each origin.
    Entries that change before they are read count on neither side, because a read may precede or follow the commit.
    """

    def __init__(self, seq_sum: int, max_seqs: dict[Origin, int], staged: Iterable[Entry]) -> None:
        self.missing_sum = seq_sum - sum(entry.seq for entry in staged)
        """The sum of the numbers that have not been read. It is negative if unexpected ones have been."""
        self.max_seqs = max_seqs
        self._ignored: dict[Origin, set[int]] = {}

    def ignore(self, entries: Iterable[Entry], *, was_stored: bool) -> None:
        for entry in entries:
            ignored = self._ignored.setdefault(entry.origin, set())
            if entry.seq <= self.max_seqs.get(entry.origin, 0) and entry.seq not in ignored:
                ignored.add(entry.seq)
                self.missing_sum -= entry.seq if was_stored else 0

    def count(self, origin: Origin, seqs: list[int]) -> None:
        expected = seqs[: bisect_right(seqs, self.max_seqs.get(origin, 0))]
        self.missing_sum -= sum(filterfalse(self._ignored.get(origin, set()).__contains__, expected))


def _with_repeats(store: Store, origin: Origin, seqs: list[int]) -> list[int]:
    """Return the page `seqs`, extended by all further entries that have the same sequence number as its last one.

    The next page starts after that number, and would miss them.
    """
    last = seqs[-1]
    following = store.seqs(origin, last - 1, SAME_SEQ_MAX)
    return seqs[: bisect_left(seqs, last)] + following[: bisect_right(following, last)]


class Manifest:
    """A received manifest: the sequence numbers of all entries that a peer holds, by origin.

    It makes no claim about an origin that it does not mention.
    """

    def __init__(self) -> None:
        self._seqs: dict[Origin, array[int]] = {}
        self._unordered_seqs: dict[Origin, set[int]] = {}
        """The sequence numbers that arrived out of ascending order, by origin."""
        self._size = 0

    @property
    def origins(self) -> list[Origin]:
        return list(self._seqs)

    def add_parts(self, parts: Iterable[ManifestPart]) -> None:
        """Add received parts to the manifest.

        Raises `ProtocolViolation` if a sequence number is out of range or the manifest is too large.
        """
        for part in parts:
            self._add_part(part)

    def _add_part(self, part: ManifestPart) -> None:
        origin, seqs = (NodeId(part.node), part.lineage), list(accumulate(part.deltas))
        listed = self._seqs.setdefault(origin, array("q"))
        is_in_order = not (listed and seqs) or seqs[0] > listed[-1]
        self._size += ORIGIN_COST_SEQS + len(seqs) * (1 if is_in_order else ORIGIN_COST_SEQS // 2)
        if seqs and seqs[-1] > COUNTER_MAX:
            raise ProtocolViolation(
                CloseReason.MALFORMED,
                "the peer's list of stored entries contains a sequence number that is out of range",
            )
        if self._size > MANIFEST_SEQS_MAX:
            raise ProtocolViolation(
                CloseReason.QUOTA,
                f"the peer's list of stored entries has more than {MANIFEST_SEQS_MAX} sequence numbers",
            )
        if is_in_order:
            listed.extend(seqs)
        else:
            self._unordered_seqs.setdefault(origin, set()).update(seqs)

    def lists(self, origin: Origin, seq: int) -> bool:
        return not self.unlisted(origin, [seq]) and origin in self._seqs

    def unlisted(self, origin: Origin, seqs: list[int]) -> list[int]:
        """Return those of the ascending `seqs` that the manifest omits for `origin`.

        The result is empty if the manifest does not mention the origin.
        """
        listed = self._seqs.get(origin)
        if listed is None or not seqs:
            return []
        first, end = bisect_left(listed, seqs[0]), bisect_right(listed, seqs[-1])
        if end - first == len(seqs) and listed[first:end].tolist() == seqs:
            return []
        if end - first > MANIFEST_CHUNK_MAX * 4:  # for a few numbers in a huge range, search each one
            return [seq for seq in seqs if self.unlisted(origin, [seq])]
        return sorted(set(seqs).difference(listed[first:end]) - self._unordered_seqs.get(origin, set()))
