"""A scripted cluster with siblings of one key."""

from peernode.protocol.keyspaces.policies import MANUAL

from ..mutation import noop
from .checks import require
from .scripted import CALM_S, ScriptedCluster
from .sibling_purge_runs import KEYS, PurgeChecker, PurgeClients
from .tombstone_runs import GC_AGE_S

KEY = KEYS[0]
PURGE_S = 3 * GC_AGE_S


class Script(ScriptedCluster):
    """Three nodes with a keyspace, on which `clients` write only when they are told to."""

    def __init__(self, policy: str = MANUAL, **changes: int) -> None:
        super().__init__(3, **changes)
        self.clients = self.watchers = PurgeClients(self, policy)
        self.clients.step = noop
        history, self.checks = self.checks._history, PurgeChecker(self, self.clients)
        self.checks._history = history  # the running nodes are instrumented by the first checker
        self.advance(CALM_S)
        self.write_everywhere()

    def write(self, host, found=None) -> None:
        self.clients.put(host, KEY, found)
        self.advance(0.3)

    def remove(self, host) -> None:
        self.clients.delete(host, KEY)
        self.advance(0.3)

    def remove_without_erasing(self, host) -> None:
        """Delete the key as version 0.4 does, which leaves the deleted value in its row."""
        eraser = host.node.components.value_eraser
        eraser.erase = noop
        self.remove(host)
        del eraser.erase

    def await_purge(self, host) -> None:
        self.advance(PURGE_S)
        require(not self.clients.rows(host, KEY), f"G3: {host.name} keeps the rows of a deleted key")

    def finish(self) -> None:
        self.heal()
        self.advance(PURGE_S)
        self.clients.at_quiet()
