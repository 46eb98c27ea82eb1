"""Replicates remote-client tickets to all members, so a client can start while its ticket's issuer is down.

A ticket is an entry in the system keyspace. Each use is a separate entry, so uses on two members never overwrite
each other. Each member counts the uses that have been replicated to it. During a network partition, the sides may
therefore together admit more clients than the ticket allows, and a member that has missed a ticket's revocation
accepts the ticket until it expires.

Uses outlive their ticket, because a client keeps its access, and an operator needs its id to revoke it.
"""

import msgspec

from ..clock import timestamp_ms
from ..core.rows import Entry
from ..core.turn import Turn
from ..errors import try_decode
from ..identity.tickets import ClientTicketRow
from ..keyspaces.definitions import INTERNAL_KEY_PREFIX, SYSTEM_KEYSPACE
from ..membership.admission.revocation import Revocations
from ..replica.replica import Replica
from ..replica.store import Store
from ..types import NodeId, Validity

KEY_PREFIX = INTERNAL_KEY_PREFIX + b"ticket"
ID_BYTES = 8
EXPIRY_BYTES = 6


class ClientTickets:
    """Reads and writes the replicated tickets of remote clients."""

    def __init__(self, replica: Replica, store: Store, revocations: Revocations) -> None:
        self._replica = replica
        self._store = store
        self._revocations = revocations

    def find(self, ticket_id: bytes) -> ClientTicketRow | None:
        """Return a ticket without its recorded uses, or None if it is missing or its issuer was revoked."""
        entry = self._entries(ticket_id).get(b"")
        if entry is None or self._revocations.find(entry.origin[0]) is not None:
            return None
        return _decode(entry)

    def write_times(self) -> dict[Validity, int]:
        """Return when each ticket's entry was written, according to its timestamp."""
        return {
            Validity(row.ticket_id, row.expires_ms): timestamp_ms(entry.hlc)
            for suffix, entry in self._entries(b"").items()
            if len(suffix) == ID_BYTES and (row := _decode(entry)) is not None
        }

    def is_dropped(self, ticket_id: bytes) -> bool:
        entry = self._replica.newest((SYSTEM_KEYSPACE, KEY_PREFIX + ticket_id))
        return entry is not None and entry.value is None

    def users(self, ticket_id: bytes) -> list[NodeId]:
        """Return the ids of the clients that are known to have used a ticket."""
        return sorted(NodeId(client) for client in self._entries(ticket_id) if client)

    def ids(self) -> list[bytes]:
        return [suffix for suffix in self._entries(b"") if len(suffix) == ID_BYTES]

    def has_live(self, time_ms: int) -> bool:
        rows = map(self.find, self.ids())
        return any(row is not None and time_ms < row.expires_ms for row in rows)

    def share(self, turn: Turn, row: ClientTicketRow) -> Entry:
        return self._put(turn, row.ticket_id, msgspec.msgpack.encode(row))

    def used(self) -> list[ClientTicketRow]:
        """Return what the recorded uses tell of their tickets, including deleted ones: the clients and the expiry."""
        uses: dict[bytes, dict[bytes, int]] = {}
        for key, entry in sorted(self._entries(b"").items()):
            if client := key[ID_BYTES:]:
                uses.setdefault(key[:ID_BYTES], {})[client] = int.from_bytes(
                    (entry.value or b"")[:EXPIRY_BYTES]
                )
        return [
            ClientTicketRow(ticket_id, b"", max(used_ms.values()), 0, tuple(used_ms))
            for ticket_id, used_ms in uses.items()
        ]

    def record_use(self, turn: Turn, row: ClientTicketRow, client: bytes) -> Entry:
        """Record a use together with the ticket's expiry, unless that was done before. Return its entry."""
        key, value = row.ticket_id + client, row.expires_ms.to_bytes(EXPIRY_BYTES)
        entry = self._entries(key).get(b"")
        return entry if entry is not None and entry.value == value else self._put(turn, key, value)

    def drop(self, turn: Turn, ticket_id: bytes) -> Entry:
        """Delete a ticket on all members, and return its tombstone. Its uses are kept."""
        return self._put(turn, ticket_id, None)

    def _put(self, turn: Turn, key: bytes, value: bytes | None) -> Entry:
        return self._replica.put(turn, (SYSTEM_KEYSPACE, KEY_PREFIX + key), value, 0)

    def _entries(self, id_prefix: bytes) -> dict[bytes, Entry]:
        """Return the non-deleted ticket entries under a key prefix, staged or stored, by key suffix."""
        prefix = KEY_PREFIX + id_prefix
        stored = self._store.scan(SYSTEM_KEYSPACE, prefix, None, corrupt=[])
        entries = (*stored, *self._replica.staged_in(SYSTEM_KEYSPACE))
        newest = {entry.key[len(prefix) :]: entry for entry in entries if entry.key.startswith(prefix)}
        return {suffix: entry for suffix, entry in newest.items() if entry.value is not None}


def _decode(entry: Entry) -> ClientTicketRow | None:
    return try_decode(entry.value, ClientTicketRow)
