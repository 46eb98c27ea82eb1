"""Executes requests without letting their writes take effect, and stages those writes later.

A draft is executed like any write, and then rolled back to a savepoint. Its entries keep their timestamps when they
are staged, but get new dots, because the node has gone on writing. To the writes of that time they are concurrent,
just as the uploads of a leaf are, and the data types repair the result in the same way.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import blake2b

import msgspec
from msgspec.structs import replace

from ...collections.layout import owner_of
from ...core.rows import Entry
from ...core.turn import Turn
from ...keyspaces.definitions import COUNTERS_KEYSPACE, INTERNAL_KEYSPACES, MEMBERS_KEYSPACE
from ...kv.counters.layout import counter_of
from ...replica.draft import Draft
from ...replica.merge import supersedes
from ...replica.messages import Batch
from ...replica.observers import AdoptedKey, MergeObservers
from ...replica.write_provenance import TAG_BYTES, pack_source
from ...savepoint import Savepoint
from ...store_wiring import StoreComponents
from ...types import FullKey, NodeId
from .messages import View


class Drafts:
    """Makes drafts on the root store, and stages them."""

    def __init__(self, root: StoreComponents) -> None:
        self._root, self._replica = root, root.replica
        self._no_observers = MergeObservers()

    @contextmanager
    def record(self, turn: Turn, view: View) -> Iterator[Draft]:
        """Move the writes and replies of a block from the turn into a draft."""
        replica, (node, lineage) = self._replica, self._replica.origin
        alias = node, int.from_bytes(blake2b(msgspec.msgpack.encode((lineage, view)), digest_size=7).digest())
        draft = replica.draft = Draft(alias, replica.versions.next_seq, self._root.time.steps.frame_ms)
        observers, scans = replica.observers, replica.scans
        replica.observers, replica.scans = self._no_observers, {}  # they learn of the entries that are staged
        savepoint, was_urgent = Savepoint(turn, replica), turn.is_urgent
        effect_count, reply_count = len(turn.effects), len(turn.after_commit)
        yield draft
        draft.replies = turn.after_commit[reply_count:]
        del turn.after_commit[reply_count:]
        if replica.versions.next_seq != draft.first_seq:
            effects = turn.effects[effect_count:]
            newest = {(entry.keyspace, entry.key): entry for entry in savepoint.roll_back()}
            draft.entries = sorted(newest.values(), key=lambda entry: entry.seq)
            turn.effects += effects
            turn.is_urgent, turn.expects_commit = was_urgent, True
        replica.observers, replica.scans = observers, scans
        replica.draft = None

    def try_stage(self, turn: Turn, draft: Draft) -> bool:
        """Stage a draft of this node, and respond to its requests after the commit.

        Return False, and stage nothing, if time has stepped since. That would change the length of its TTLs.
        """
        replica = self._replica
        if draft.entries and draft.frame_ms != self._root.time.steps.frame_ms:
            return False
        seqs = self._stage(turn, draft.entries, draft.first_seq)
        turn.after_commit += draft.replies
        head = replica.versions.staged_head(
            replica.origin
        )  # stands in for an entry that is already superseded
        for respond, entries in draft.responders:
            respond(turn, tuple(replace(entry, seq=seqs.get(entry.seq, head)) for entry in entries))
        return True

    def recover(self, turn: Turn, author: NodeId, batches: list[Batch]) -> None:
        """Stage copies of the entries in a replaced decider's draft, unless their originals have arrived."""
        entries = [entry for batch in batches for entry in batch.entries(author)]
        missing = [entry for entry in entries if not self._has_arrived(entry)]
        self._stage(turn, [*map(self._as_copy, missing)], batches[0].first)

    def _has_arrived(self, entry: Entry) -> bool:
        current = self._replica.newest((entry.keyspace, entry.key))
        return current is not None and (current.node, current.hlc) == (entry.node, entry.hlc)

    def _as_copy(self, entry: Entry) -> Entry:
        """Make the copy of a value outrank its original, so that the key's version stays if that arrives after all.

        See `Entry.is_recovered`.
        """
        is_plain = entry.value is not None and not (entry.refreshes or entry.is_counter or entry.is_versioned)
        return (
            replace(entry, hlc=entry.hlc + 1, refreshes=entry.hlc)
            if is_plain and is_user_key(entry)
            else entry
        )

    def _stage(self, turn: Turn, entries: list[Entry], first_seq: int) -> dict[int, int]:
        """Merge drafted entries as writes of this node, and return their new sequence numbers by the old ones."""
        replica, seqs = self._replica, dict[int, int]()
        rows_by_key = defaultdict[FullKey, list[Entry]](list)
        for drafted in replica.progress.track(entries):
            entry, current = (
                self._as_own(drafted, first_seq, seqs),
                replica.newest((drafted.keyspace, drafted.key)),
            )
            if current is None or supersedes(replica, turn, entry, current):
                replica.rewrite(turn, entry)
                seqs[drafted.seq] = entry.seq
            else:
                for observer in replica.observers.outranked:
                    observer.on_outranked(entry, current)
            if full_key := user_key_of(entry) or (current and user_key_of(current)):
                rows_by_key[full_key].append(entry)
        for full_key, rows in rows_by_key.items():
            adopted = AdoptedKey(full_key, replica.keyspaces.sibling_tag_of(full_key[0]), rows)
            for repair in self._root.repairs:
                repair.on_adopted(turn, adopted)
        for repair in self._root.repairs if entries else ():
            repair.finish_adoption(turn)
        return seqs

    def _as_own(self, drafted: Entry, first_seq: int, seqs: dict[int, int]) -> Entry:
        """Return an entry with this node's next dot. A source within the draft is renumbered too."""
        origin, seq = self._replica.origin, self._replica.versions.next_seq
        source = drafted.source
        if source and source.startswith(pack_source(drafted.origin, 0)):
            source_seq = int.from_bytes(source[TAG_BYTES:])
            if first_seq <= source_seq <= drafted.seq:
                source = pack_source(origin, seqs.get(source_seq, seq))
        return replace(drafted, node=origin[0], lineage=origin[1], seq=seq, source=source)


def is_user_key(entry: Entry) -> bool:
    return entry.keyspace not in INTERNAL_KEYSPACES


def user_key_of(entry: Entry) -> FullKey | None:
    """Return the key that an entry or a row belongs to. A sibling's row has none, but comes with its placeholder."""
    if entry.keyspace == MEMBERS_KEYSPACE:
        return owner_of(entry)
    if entry.keyspace == COUNTERS_KEYSPACE and (counter := counter_of(entry)):
        return counter.keyspace, counter.key
    return (entry.keyspace, entry.key) if is_user_key(entry) else None
