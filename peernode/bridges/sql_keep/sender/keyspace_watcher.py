"""Tells `sql keep --send-only` whether its keyspace may have changed, without a request to the daemon."""

from ....client import Changes, PeernodeError
from ...main_loop import Bridge

CHANGES_READ_MAX = 1000
"""The most changes that one call reads from the watch, so that another writer cannot keep the sender busy."""


class KeyspaceWatcher:
    """A watch on the keyspace of `sql keep`, which is opened at its first use, and again after an error."""

    def __init__(self, bridge: Bridge) -> None:
        self._bridge, self._connections = bridge, bridge.state.connections
        self._changes: Changes | None = None

    def close(self) -> None:
        if self._changes is not None:
            self._changes.close()
        self._changes = None

    def has_changed(self) -> bool:
        """Return whether a key has changed since the last call. Without a working watch, the answer is True.

        It is also True after a restart of the daemon, which may have lost rows without reporting a change.
        """
        bridge, before = self._bridge, self._connections
        self._connections = bridge.state.connections
        try:
            if self._changes is None:
                self._changes = bridge.node.watch(keyspace=bridge.keyspace, changes_only=True)
                return True
            count = 0
            while count < CHANGES_READ_MAX and self._changes.hear(0) is not None:
                count += 1
        except PeernodeError:  # the caller reads the keyspace, and meets the error there if it lasts
            self.close()
            return True
        return count > 0 or self._connections != before
