"""Tells the connections of remote clients and leaves when a revocation excludes them."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from peernode.protocol.identity.certificates import ClientIdentity
from peernode.protocol.queries import NodeQueries


class RevocationWatch:
    """Checks all watched certificates after each new revocation. A turn without one costs a single comparison."""

    def __init__(self, node: NodeQueries, after_turn: list[Callable[[], None]]) -> None:
        self._node, self._after_turn = node, after_turn
        self._checked_count = 0
        self.listeners: list[Callable[[], None]] = []
        """The functions that are called after each new revocation, once `watching` has first been used."""

    @contextmanager
    def watching(
        self, client: ClientIdentity, credential: tuple[bytes, ...], on_revoked: Callable[[str], None]
    ) -> Iterator[None]:
        """Call `on_revoked` with the reason if the client is revoked already, or as soon as it is."""

        def check() -> None:
            has_user = client.ticket_id is not None
            if reason := self._node.rejection_reason(client.id, credential, has_user=has_user):
                on_revoked(reason)

        if self._check_all not in self._after_turn:
            self._checked_count = self._node.revocation_count
            self._after_turn.insert(0, self._check_all)
        check()
        self.listeners.append(check)
        try:
            yield
        finally:
            self.listeners.remove(check)

    def _check_all(self) -> None:
        if self._node.revocation_count != self._checked_count:
            self._checked_count = self._node.revocation_count
            for listener in self.listeners:
                listener()
