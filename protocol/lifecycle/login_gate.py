"""Suspends logins while this node may lack a revocation that its peers hold.

If a row that defines users or their access is corrupt or unreadable, logins wait until anti-entropy has replaced it,
or an operator has accepted that no member holds it (features/claims/overrides.py).
With a lost or copied data directory, they wait until the first sync. After a restart, logins wait for a sync, but at
most `Config.write_gate_s` if no peer connects.

Nothing else loses a revocation. Clock repair and the rewriting by a witness keep an entry's key and value. `backup`
and `restore` neither read nor write access rows, and with `--identity` their result is a copied data directory.
"""

from math import inf

from ..access.directory import DAMAGED_USERS
from ..core.component import Component
from ..core.turn import Turn
from ..errors import RequestError
from ..keyspaces.index import Keyspaces
from ..recovery.first_sync import JUST_STARTED, FirstSync
from ..recovery.write_gate import WriteGate


class LoginGate(Component):
    """Decides whether logins can rely on this node's access rows.

    A node accepts clients before its first link is up, and a user may have been revoked, or a password may have
    expired, while it was down. It therefore waits for a sync and for its peers' clocks, but no longer than the write
    gate does, so that it can also start without its peers.
    """

    def __init__(self, keyspaces: Keyspaces, first_sync: FirstSync, write_gate: WriteGate) -> None:
        self._keyspaces = keyspaces
        self._first_sync = first_sync
        self._write_gate = write_gate
        self._is_starting = False

    @property
    def error(self) -> RequestError | None:
        if self._keyspaces.users.damaged:
            return DAMAGED_USERS
        is_early = self._is_starting and (not self._first_sync.is_informed or self._write_gate.awaits_clocks)
        return self._keyspaces.completeness.outdated_error or (JUST_STARTED if is_early else None)

    @property
    def delays(self) -> list[str]:
        """Why users cannot log in yet after a restart. It is empty if they can, or if the cluster has none."""
        if self.error == JUST_STARTED and self._keyspaces.users.rows:
            return ["this node has just started, and refuses logins until it has heard from its peers"]
        return []

    @property
    def deadline_s(self) -> float:
        return self._write_gate.timeout_at_s if self._is_starting else inf

    def tick(self, turn: Turn) -> None:
        is_waiting = turn.now.mono_s < self._write_gate.timeout_at_s
        self._is_starting = is_waiting and bool(self._keyspaces.users.rows)
