"""Replicates the tickets of nodes to all members, so a node can join while its ticket's issuer is down.

A ticket is an entry of the system keyspace. It holds a public key instead of the secret's hash, so a member cannot
use the entry to return after it has been revoked. The issuer signs the entry, so a member cannot leave a ticket of
its own behind under another member's name.

Each use is a separate entry. Uses are ordered by their timestamps, and only the first ones are valid. A member
records a use, waits until its peers have acknowledged it, and checks the order again. By then it has received the
uses that those peers recorded concurrently. During a partition, each side counts only its own uses.
"""

from collections.abc import Iterator
from hashlib import sha256

import msgspec

from ..clock import timestamp_ms
from ..core.rows import Entry, RecordRow
from ..core.turn import Turn
from ..errors import try_decode
from ..identity.tickets import (
    Bytes8,
    Bytes32,
    Chain,
    SharedTicketRow,
    TicketRow,
    grant_key_of,
    signing_key_of,
)
from ..keyspaces.definitions import INTERNAL_KEY_PREFIX, SYSTEM_KEYSPACE
from ..limits import TICKET_TTL_MS_MAX
from ..membership.admission.revocation import Revocations
from ..replica.replica import Replica
from ..replica.store import Store
from ..types import Keys, NodeId, Validity

TICKET_PREFIX, USE_PREFIX = INTERNAL_KEY_PREFIX + b"invite", INTERNAL_KEY_PREFIX + b"joined"
SECRET_HASH_RECORD = "ticket-hash"
"""The record kind under which only the issuer stores a secret's hash, by which it recognizes the joiner's proof."""
DOMAIN = b"peernode/ticket-terms/v1\0"


class Terms(msgspec.Struct, frozen=True, array_like=True):
    """The description of a ticket that its issuer signs. `credential` is the issuer's certificate chain."""

    ticket_id: Bytes8
    public_key: Bytes32
    grant_key: Bytes32
    expires_ms: int
    uses: int
    issuer: Bytes32
    credential: Chain


class SignedTerms(msgspec.Struct, frozen=True, array_like=True):
    terms: Terms
    signature: bytes


class NodeTickets:
    """Reads and writes the replicated tickets of nodes."""

    def __init__(self, keys: Keys, replica: Replica, store: Store, revocations: Revocations) -> None:
        self._keys = keys
        self._replica = replica
        self._store = store
        self._revocations = revocations

    def find(self, ticket_id: bytes) -> SharedTicketRow | None:
        """Return a ticket with its uses, earliest first, or None if it is missing or has no valid issuer."""
        signed = _decode(self._entry(ticket_id))
        if signed is None or not self._is_authentic(signed):
            return None
        terms = signed.terms
        uses = sorted(self._entries(USE_PREFIX + ticket_id), key=lambda entry: (entry.hlc, entry.key))
        return SharedTicketRow(
            ticket_id,
            self._store.records(SECRET_HASH_RECORD).get(ticket_id, b""),
            terms.expires_ms,
            max(0, terms.uses - len(uses)),
            tuple(entry.key.removeprefix(USE_PREFIX + ticket_id) for entry in uses),
            uses=terms.uses,
            public_key=terms.public_key,
            grant_key=terms.grant_key,
        )

    def ids(self) -> list[bytes]:
        return [terms.ticket_id for terms in self._all_terms()]

    def write_times(self) -> dict[Validity, int]:
        """Return when each ticket's entry was written, according to its timestamp."""
        return {
            Validity(signed.terms.ticket_id, signed.terms.expires_ms): timestamp_ms(entry.hlc)
            for entry in self._entries(TICKET_PREFIX)
            if (signed := _decode(entry)) is not None
        }

    def is_known(self, ticket_id: bytes) -> bool:
        """Return whether this node has received a ticket or its deletion."""
        return self._entry(ticket_id) is not None

    def is_own(self, ticket_id: bytes) -> bool:
        signed = _decode(self._entry(ticket_id))
        return signed is not None and signed.terms.issuer == self._keys.node_id

    def has_live(self, time_ms: int) -> bool:
        """Return whether a ticket is unexpired. Anyone can trigger this check, so it verifies no signatures."""
        return any(time_ms < terms.expires_ms for terms in self._all_terms())

    def share(self, turn: Turn, row: TicketRow, secret: bytes) -> Entry:
        keys = self._keys
        derived = signing_key_of(secret).node_id, grant_key_of(secret)
        terms = Terms(row.ticket_id, *derived, row.expires_ms, row.uses_left, keys.node_id, keys.credential)
        signed = SignedTerms(terms, keys.sign(DOMAIN + msgspec.msgpack.encode(terms)))
        turn.stage(RecordRow(SECRET_HASH_RECORD, row.ticket_id, sha256(secret).digest()))
        return self._put(turn, TICKET_PREFIX + row.ticket_id, msgspec.msgpack.encode(signed))

    def record_use(self, turn: Turn, ticket_id: bytes, joiner: NodeId) -> Entry:
        """Record a use and return its entry. A use that is recorded already keeps its entry, and so its position."""
        key = USE_PREFIX + ticket_id + joiner
        return next(iter(self._entries(key)), None) or self._put(turn, key, b"\1")

    def withdraw_use(self, turn: Turn, ticket_id: bytes, joiner: NodeId) -> None:
        self._put(turn, USE_PREFIX + ticket_id + joiner, None)

    def drop(self, turn: Turn, ticket_id: bytes) -> Entry:
        """Delete a ticket and its uses on all members, and return the ticket's tombstone."""
        tombstone = self._put(turn, TICKET_PREFIX + ticket_id, None)
        for use in self._entries(USE_PREFIX + ticket_id):
            self._put(turn, use.key, None)
        return tombstone

    def drop_expired(self, turn: Turn, time_ms: int) -> None:
        """Delete expired tickets. Those of other members get a grace period, because this clock may be ahead."""
        for terms in self._all_terms():
            grace_ms = 0 if terms.issuer == self._keys.node_id else TICKET_TTL_MS_MAX
            if terms.expires_ms + grace_ms <= time_ms:
                self.drop(turn, terms.ticket_id)
        for ticket_id in sorted(self._store.records(SECRET_HASH_RECORD).keys() - self.ids()):
            turn.stage(RecordRow(SECRET_HASH_RECORD, ticket_id, None))

    def _is_authentic(self, signed: SignedTerms) -> bool:
        issuer, credential = NodeId(signed.terms.issuer), signed.terms.credential
        return (
            self._keys.proves_membership(issuer, credential)
            and self._keys.verify(issuer, signed.signature, DOMAIN + msgspec.msgpack.encode(signed.terms))
            and not self._revocations.rejection_reason(issuer, credential)
        )

    def _all_terms(self) -> Iterator[Terms]:
        return (signed.terms for signed in map(_decode, self._entries(TICKET_PREFIX)) if signed is not None)

    def _entry(self, ticket_id: bytes) -> Entry | None:
        return self._replica.newest((SYSTEM_KEYSPACE, TICKET_PREFIX + ticket_id))

    def _entries(self, prefix: bytes) -> list[Entry]:
        """Return the entries under a key prefix that are not deleted, whether staged or stored."""
        stored = self._store.scan(SYSTEM_KEYSPACE, prefix, None, corrupt=[])
        newest = {entry.key: entry for entry in (*stored, *self._replica.staged_in(SYSTEM_KEYSPACE))}
        return [
            entry for entry in newest.values() if entry.key.startswith(prefix) and entry.value is not None
        ]

    def _put(self, turn: Turn, key: bytes, value: bytes | None) -> Entry:
        return self._replica.put(turn, (SYSTEM_KEYSPACE, key), value, 0)


def _decode(entry: Entry | None) -> SignedTerms | None:
    if entry is None or (signed := try_decode(entry.value, SignedTerms)) is None:
        return None
    return signed if entry.key == TICKET_PREFIX + signed.terms.ticket_id else None
