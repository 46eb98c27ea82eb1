"""Removes the obsolete writes of a `files` or `sql` command from a leaf's keyspace `local/refused`.

A leaf keeps there the writes that no member has accepted. The leaf itself removes a key that is written again. Only
the command can tell that a version has a successor from another machine, or that a new base image (a full copy) has
replaced a log. Until they are gone, the leaf counts them as unsent.
"""

import re
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice

from ..client import Conflict, Item, NotAllowed, NotFound
from ..limits import BRIDGE_BATCH_KEYS_MAX
from .forgotten_deletes import HORIZON_KEY
from .main_loop import Bridge
from .version_store import VersionStore

REFUSED_KEYSPACE = "local/refused"
SIBLING_SUFFIX = re.compile(rb"(?<=.)/\d+$")
"""The suffix of the key under which `local/refused` shows each concurrent version of a key but the latest."""
SWEEP_INTERVAL_S, SWEEP_REST = 2.0, 30
"""The minimum interval between two searches for obsolete refused writes.

`SWEEP_INTERVAL_S` is in seconds, and `SWEEP_REST` is a multiple of the last search's duration. The longer applies.
"""


class RefusedWrites:
    """The writes of a `files` or `sql` command that the members have refused from this leaf.

    They are kept in the keyspace `local/refused`. A member has none.
    """

    def __init__(self, bridge: Bridge) -> None:
        self._bridge, self._prefix = bridge, bridge.keyspace.encode() + b"/"
        self._due_s = 0.0

    def give_up(self, select: Callable[[list[Item]], Iterable[Item]]) -> None:
        """Delete the entries of `local/refused` that `select` picks from each batch of this command's refused writes.

        The keys that `select` receives lack the leading `KEYSPACE/`. On a member, this method does nothing.
        """
        if not self._bridge.is_on_leaf:
            return
        node, prefix = self._bridge.node, self._prefix
        with suppress(NotAllowed):  # the bridge's user leaves them to the operator
            refused = node.scan(prefix, keyspace=REFUSED_KEYSPACE, damaged=[])
            items = (
                item._replace(key=item.key.removeprefix(prefix)) for item in refused if item.key != prefix
            )
            while batch := list(islice(items, BRIDGE_BATCH_KEYS_MAX)):
                for item in select(batch):
                    with suppress(Conflict, NotFound):
                        node.delete(prefix + item.key, keyspace=REFUSED_KEYSPACE, if_version=item.version)

    def give_up_superseded(self, store: VersionStore) -> None:
        """Delete the leaf's refused file or row versions that `store` has, or has replaced. This is rate-limited."""
        if (began_s := time.monotonic()) >= self._due_s:
            self.give_up(lambda batch: _superseded(store, batch))
            self._due_s = began_s + max(SWEEP_INTERVAL_S, SWEEP_REST * (time.monotonic() - began_s))


def _superseded(store: VersionStore, batch: list[Item]) -> Iterable[Item]:
    """Yield the refused writes in `batch` that are obsolete, because `store` has that version or a successor.

    A refused write of `HORIZON_KEY`, the time of the newest removed delete record, always counts as obsolete.
    """
    owners = {item: {item.key, SIBLING_SUFFIX.sub(b"", item.key)} for item in batch}
    stored = store.read({key for keys in owners.values() for key in keys})
    for item, keys in owners.items():
        version = store.parse(item.value)
        if item.key == HORIZON_KEY or (version and any(stored[key].includes(version) for key in keys)):
            yield item
