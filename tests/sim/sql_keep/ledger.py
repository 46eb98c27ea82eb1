"""The invariant `kept`: what has reached an office is never lost without a word.

A state is *included* in itself, and in each state that an application has made from it. Each state that an office has
held in any whole edition must be included in one of these:

- the cluster's current version,
- a version that a sender has saved,
- a state that was in no office's editions any more when a sender reported a loss,
- a state that the operator has destroyed by deleting one of its records.

Neither a copy's history nor the file of a replaced sender counts, because both may be gone.
"""

from peernode.bridges.sql_keep.shared.sent_format import IMAGE_PREFIX
from peernode.bridges.sql_keep.shared.sent_store import SentStore

from .nodes import KEYSPACE


class Ledger:
    """Follows the versions on the `hubs`. `origins` has the predecessor of each state."""

    def __init__(self, hubs, origins):
        self._stores, self._origins = {it: SentStore(it, KEYSPACE) for it in hubs}, origins
        self.states = {}
        """The state with each file checksum that a sender has read."""
        self.is_image_deleted_by_hand = False
        self._held, self._accounted, self._changed = set(), set(), set()
        self._saved_files, self._deleted_by_hand = set(), set()

    def before_row(self, node, key, row):
        if node not in self._stores or key not in node.rows or not node.rows[key].value:
            return
        if (key, row.timestamp) in self._deleted_by_hand:
            self._note_destroyed(node, key)
        elif node in self._changed:
            self.whole_editions(node)
        self._forget_logs(node)

    def after_arrival(self, node):
        self._changed.add(node)

    def note_deleted_by_hand(self, node, key):
        self._deleted_by_hand.add((key, (node.clock + 1, node.name)))
        self.is_image_deleted_by_hand |= key.startswith(IMAGE_PREFIX)
        self._note_destroyed(node, key)
        self._forget_logs(node)

    def note_saved(self, path, read):
        if (identity := (path, hash(path.read_bytes()))) not in self._saved_files:
            self._saved_files.add(identity)
            self._accounted |= self._included(read(path))

    def note_problems(self, problems):
        """Only a problem that admits a loss counts, and not one that names a rival or a saved version."""
        if any("could not be saved" in it for it in problems):
            stored = self._stored()
            self._accounted |= self._held - stored

    def current(self, node):
        """Return the state that `sql recover` would write on an office, or None."""
        return next((self.states.get(it.head.total) for it in self.whole_editions(node)), None)

    def check(self, *, is_disputed=False):
        """Check the offices, which are in sync. While a rival is reported, its versions need only be stored."""
        kept = self._stored() if is_disputed else self._included(*map(self.current, self._stores))
        lost = self._held - kept - self._accounted
        assert not lost, f"kept: the transactions {sorted(it[0] for it in lost)} are lost without a report"

    def _forget_logs(self, node):
        """A store would not notice that a record in the middle of a known log has changed."""
        self._stores[node] = SentStore(node, KEYSPACE)

    def _note_destroyed(self, node, key):
        for edition in self.whole_editions(node):
            if key in (IMAGE_PREFIX + edition.id, *map(edition.key, range(edition.records))):
                self._accounted |= self._included(self.states[edition.head.total])

    def _stored(self):
        editions = (edition for node in self._stores for edition in self.whole_editions(node))
        return self._included(*(self.states.get(it.head.total) for it in editions))

    def whole_editions(self, node):
        store = self._stores[node]
        editions = [it for it in store.editions() if store.has_image(it)]
        self._held.update(self.states[it.head.total] for it in editions if it.head.total in self.states)
        self._changed.discard(node)
        return editions

    def _included(self, *states):
        found = set()
        for state in states:
            while state is not None and state not in found:
                found.add(state)
                state = self._origins.get(state, [None])[0]
        return found
