"""Creates, redeems and revokes join tickets. Each change is durable before the response is sent.

A ticket's secret is never stored. Tickets are replicated, so any member can redeem, list and revoke them. The
response to a change also waits briefly for the connected members, so that the change outlives this node.
"""

from collections.abc import Callable, Mapping
from hashlib import sha256

import msgspec

from ..antientropy.write_readiness import Readiness
from ..clock import ClusterTime
from ..core.component import Component, InputHandler
from ..core.rows import Entry, RecordRow
from ..core.turn import Turn
from ..errors import Outcome, RequestError
from ..identity.certificates import PathTooLong
from ..identity.tickets import (
    NOT_READY,
    TICKET_ENDED,
    ClientTicketRow,
    JoinGranted,
    JoinRequest,
    SharedTicketRow,
    Ticket,
    TicketRow,
    UserTicketRow,
    check_join_request,
    grant_proof,
)
from ..inputs import Input
from ..kv.writes import KeyWriter
from ..limits import TICKET_ADDRESSES_MAX, TICKET_TTL_MS_MAX, TICKET_USES_MAX, TICKETS_MAX
from ..membership.admission.revocation import Revocations
from ..membership.cluster_view import ClusterView
from ..outcomes import Done, TicketCreated, TicketRedeemed
from ..types import CertificateChains, Keys, NodeId, Validity
from .client_tickets import ClientTickets
from .lifetimes import CredentialLifetimes
from .node_tickets import NodeTickets
from .user_tickets import UserTickets

TICKET_RECORD, CLIENT_TICKET_RECORD = "ticket", "program-ticket"
"""The record kinds under which node tickets and client tickets are stored."""


class CreateTicket(Input, frozen=True):
    """A request to create a join ticket. The response is `TicketCreated` or `RequestError`.

    `addresses` are additional addresses of this node. With `for_client`, the ticket admits a remote client, which
    may call members but is not one. With `is_local`, a node's ticket is not replicated.
    """

    ref: object
    ticket_id: bytes
    secret: bytes
    ttl_ms: int
    uses: int
    addresses: tuple[str, ...] = ()
    for_client: bool = False
    is_local: bool = False


class RevokeTicket(Input, frozen=True):
    """A request to revoke a join ticket. The response is `Done` or `RequestError`."""

    ref: object
    ticket_id: bytes


class RedeemTicket(Input, frozen=True):
    """A request to redeem a joiner's ticket. The response is `TicketRedeemed` or `RequestError`.

    `nonce` is the challenge that this node sent, and that `request` answers. `own_certificate` is the certificate
    that this node presented to the joiner, which a renewal may have replaced since. A request that succeeds must be
    repeated with `is_recheck` before the certificates are sent, because another member may have given the last use
    away meanwhile.
    """

    ref: object
    request: JoinRequest
    nonce: bytes
    own_certificate: bytes
    is_recheck: bool = False


class Invitations(Component):
    """Creates, redeems and revokes join tickets.

    - `load_records` returns the stored records of one kind.
    """

    def __init__(
        self,
        keys: Keys,
        load_records: Callable[[str], dict[bytes, bytes]],
        revocations: Revocations,
        cluster: ClusterView,
        client_tickets: ClientTickets,
        *,
        time: ClusterTime,
        readiness: Readiness,
        node_tickets: NodeTickets,
        user_tickets: UserTickets,
        lifetimes: CredentialLifetimes,
        replication: KeyWriter,
    ) -> None:
        self._client_tickets, self._node_tickets = client_tickets, node_tickets
        self._user_tickets, self._lifetimes = user_tickets, lifetimes
        self._replication, self._time = replication, time
        self._keys = keys
        self._load_records = load_records
        self._revocations = revocations
        self._cluster = cluster
        self._readiness = readiness
        self.rows = self._load()

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {CreateTicket: self.create, RevokeTicket: self.revoke, RedeemTicket: self.redeem}

    def has_live(self, time_ms: int) -> bool:
        """Return whether any ticket can still be redeemed. If none can, joiners are turned away."""
        return (
            any(row.is_live(time_ms) for row in self.rows.values())
            or self._node_tickets.has_live(time_ms)
            or self._client_tickets.has_live(time_ms)
            or self._user_tickets.has_live(time_ms)
        )

    def listed(self) -> list[TicketRow]:
        """Return the tickets of all members, in order of expiry.

        A revoked or deleted ticket stays listed, without uses left, while one of its clients has access.
        """
        ids = dict.fromkeys((*self.rows, *self._node_tickets.ids(), *self._client_tickets.ids()))
        local = (msgspec.structs.replace(self._with_all_uses(row), uses_left=0) for row in self.rows.values())
        in_use = filter(self.admitted_clients, (*self._client_tickets.used(), *local))
        valid = filter(None, map(self._find, ids))
        rows = {row.ticket_id: row for row in (*in_use, *valid, *self._user_tickets.listed())}
        shortened = (msgspec.structs.replace(row, expires_ms=self._expiry_ms(row)) for row in rows.values())
        return sorted(shortened, key=lambda row: row.expires_ms)

    def issue_times(self, time_ms: int) -> dict[Validity, int]:
        """Estimate when each ticket that belongs to no user was issued. `time_ms` is the present."""
        local = {Validity(row.ticket_id, row.expires_ms): time_ms for row in self.rows.values()}
        written = local | self._node_tickets.write_times() | self._client_tickets.write_times()
        return {validity: min(written_ms, time_ms) for validity, written_ms in written.items()}

    def admitted_clients(self, row: TicketRow) -> list[NodeId]:
        """Return the remote clients that have redeemed a ticket and have not been revoked by their ids."""
        clients = map(NodeId, row.used_by) if isinstance(row, ClientTicketRow) else ()
        if isinstance(row, UserTicketRow):
            return [node for node in clients if not self._user_tickets.is_revoked(node)]
        return [node for node in clients if self._revocations.find(node) is None]

    def user_addresses(self, extra: tuple[str, ...] = ()) -> tuple[str, ...]:
        """Return the addresses for a user's ticket: this node's, and those of the other serving members."""
        addresses = (*self._cluster.own_addresses(), *extra, *self._cluster.serving_addresses())
        return tuple(self._cluster.hubs_first(dict.fromkeys(addresses)))[:TICKET_ADDRESSES_MAX]

    def issued(self) -> list[TicketRow]:
        """Return the tickets in this node's own records that have not been revoked."""
        return [
            self._with_all_uses(row)
            for row in self.rows.values()
            if not self._client_tickets.is_dropped(row.ticket_id)
        ]

    def create(self, turn: Turn, command: CreateTicket) -> None:
        self._drop_expired(turn)
        if self._own_count() >= TICKETS_MAX:
            error = RequestError(
                "overloaded",
                f"this member already has {TICKETS_MAX} active tickets, which is the limit",
                "wait until some expire, or create one ticket for several machines with --uses",
            )
            turn.reply_after_commit(command.ref, error)
            return
        if (invalid := check_bounds(command.ttl_ms, command.uses)) is not None:
            turn.reply_after_commit(command.ref, invalid)
            return
        row_type = ClientTicketRow if command.for_client else TicketRow
        row = row_type(
            command.ticket_id,
            sha256(command.secret).digest(),
            self._time.time_ms(turn.now) + command.ttl_ms,
            command.uses,
        )
        entry = self._store_new(turn, row, command)
        self._lifetimes.begin(turn, Validity(row.ticket_id, row.expires_ms), command.ttl_ms)
        shared_with = self._cluster.serving_addresses() if entry is not None else ()
        addresses = self._addresses(row, (*command.addresses, *shared_with))
        ticket = Ticket(command.ticket_id, command.secret, self._keys.cluster_key, addresses)
        self._reply(turn, command.ref, TicketCreated(ticket, row.expires_ms), entry)

    def revoke(self, turn: Turn, command: RevokeTicket) -> None:
        ticket_id = command.ticket_id
        is_shared = (self._node_tickets.find(ticket_id) or self._client_tickets.find(ticket_id)) is not None
        has_clients = bool(self._client_tickets.users(ticket_id)) or _has_clients(self.rows.get(ticket_id))
        if not (ticket_id in self.rows or is_shared or has_clients):
            hint = "to list the ids, run: peernode ticket list"
            turn.reply_after_commit(
                command.ref, RequestError("not_found", "no such ticket is known to this member", hint)
            )
        elif (is_shared or has_clients) and not self._readiness.may_write(turn):
            turn.reply_after_commit(command.ref, NOT_READY)
        else:
            self._reply(turn, command.ref, Done(), self.drop(turn, ticket_id))

    def redeem(self, turn: Turn, command: RedeemTicket) -> None:
        request, joiner = command.request, NodeId(command.request.node_id)
        row = self._find(request.ticket_id)
        # The row may be stored again, so the time is moved instead of the row's expiry.
        time_ms = self._time.time_ms(turn.now) + (row.expires_ms - self._expiry_ms(row) if row else 0)
        outcome = check_join_request(row, request, command.nonce, command.own_certificate, time_ms)
        if not self._can_decide(turn, request, row):
            turn.reply_after_commit(command.ref, NOT_READY)
        elif row is None and self._has_received(request.ticket_id):
            turn.reply_after_commit(command.ref, TICKET_ENDED)
        elif isinstance(outcome, RequestError):
            if command.is_recheck and isinstance(row, SharedTicketRow) and row.is_excess(joiner):
                self._node_tickets.withdraw_use(turn, row.ticket_id, joiner)
            turn.reply_after_commit(command.ref, outcome)
        elif isinstance(granted := self._issue_chains(outcome, command), RequestError):
            turn.reply_after_commit(command.ref, granted)
        else:
            use = self._record_use(turn, outcome, joiner, command.nonce)
            self._reply(turn, command.ref, granted, None if command.is_recheck else use)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self.rows = self._load()

    def drop(self, turn: Turn, ticket_id: bytes) -> Entry | None:
        """Delete a ticket locally, and its replicated copy too if this node can write. Return any tombstone."""
        row = self.rows.get(ticket_id) or self._client_tickets.find(ticket_id)
        if isinstance(row, ClientTicketRow) and (clients := self._with_all_uses(row).used_by):
            if not self._readiness.may_write(turn):
                return None  # the local record may hold the only copy of the clients' ids
            for client in clients:
                self._client_tickets.record_use(turn, row, client)
        if (row := self.rows.pop(ticket_id, None)) is not None:
            turn.stage(RecordRow(record_kind(row), ticket_id, None))
        for store in (self._node_tickets, self._client_tickets):
            if store.find(ticket_id) is not None and self._readiness.may_write(turn):
                return store.drop(turn, ticket_id)
        if self._client_tickets.users(ticket_id) and self._readiness.may_write(turn):
            return self._client_tickets.drop(turn, ticket_id)  # its issuer may still hold the ticket
        return None

    def is_leaked(self, row: TicketRow) -> bool:
        """Return whether a revoked node has used the ticket. It knows the secret and could join with a new key."""
        return any(self._revocations.find(NodeId(node)) for node in row.used_by)

    def _expiry_ms(self, row: TicketRow) -> int:
        return self._lifetimes.expiry_ms(Validity(row.ticket_id, row.expires_ms))

    def _own_count(self) -> int:
        return len(self.rows) + sum(map(self._node_tickets.is_own, self._node_tickets.ids()))

    def _store_new(self, turn: Turn, row: TicketRow, command: CreateTicket) -> Entry | None:
        """Store a new ticket. Return its replicated entry, or None if only this node can redeem it."""
        if isinstance(row, ClientTicketRow):
            self._save(turn, row)
            return self._client_tickets.share(turn, row) if self._readiness.may_write(turn) else None
        if command.is_local or not self._readiness.may_write(turn):
            self._save(turn, row)
            return None
        return self._node_tickets.share(turn, row, command.secret)

    def _reply(self, turn: Turn, ref: object, outcome: Outcome, entry: Entry | None) -> None:
        if entry is None:
            turn.reply_after_commit(ref, outcome)
        else:
            self._replication.reply_when_replicated(turn, ref, outcome, entry)

    def _can_decide(self, turn: Turn, request: JoinRequest, row: TicketRow | None) -> bool:
        """Return whether this node is up to date enough to grant or deny a request for the ticket `row`.

        Any member can revoke or redeem a replicated ticket, so its issuer must have caught up too.
        """
        ticket_id = request.ticket_id
        if self._user_tickets.has_received(ticket_id):
            return self._user_tickets.is_complete and self._readiness.is_caught_up(turn)
        if isinstance(row, SharedTicketRow) or self._client_tickets.find(ticket_id) is not None:
            return self._readiness.is_caught_up(turn)
        is_known = row is not None or self._has_received(ticket_id)
        return is_known or request.ticket_signature is None or self._readiness.has_fetched_all(turn)

    def _has_received(self, ticket_id: bytes) -> bool:
        """Return whether a ticket that is not valid here has ended, rather than not arrived yet."""
        return (
            self._node_tickets.is_known(ticket_id)
            or self._client_tickets.is_dropped(ticket_id)
            or self._user_tickets.has_received(ticket_id)
        )

    def _find(self, ticket_id: bytes) -> TicketRow | None:
        row = (
            self.rows.get(ticket_id)
            or self._node_tickets.find(ticket_id)
            or self._client_tickets.find(ticket_id)
            or self._user_tickets.find(ticket_id)
        )
        if row is None or self._client_tickets.is_dropped(ticket_id):
            return None
        row = self._with_all_uses(row)
        return None if self.is_leaked(row) else row

    def _with_all_uses(self, row: TicketRow) -> TicketRow:
        """Return a copy of the ticket's row that also counts the uses recorded by other members."""
        other_users = [node for node in self._client_tickets.users(row.ticket_id) if node not in row.used_by]
        uses_left = max(0, row.uses_left - len(other_users))
        return msgspec.structs.replace(row, uses_left=uses_left, used_by=(*row.used_by, *other_users))

    def _addresses(self, row: TicketRow, extra: tuple[str, ...] = ()) -> tuple[str, ...]:
        peer_addresses = self._cluster.serving_addresses() if isinstance(row, ClientTicketRow) else ()
        addresses = dict.fromkeys((*self._cluster.own_addresses(), *extra, *peer_addresses))
        return tuple(self._cluster.hubs_first(addresses))[:TICKET_ADDRESSES_MAX]

    def _load(self) -> dict[bytes, TicketRow]:
        return _decode_rows(TicketRow, self._load_records(TICKET_RECORD)) | _decode_rows(
            ClientTicketRow, self._load_records(CLIENT_TICKET_RECORD)
        )

    def _issue_chains(self, row: TicketRow, command: RedeemTicket) -> TicketRedeemed | RequestError:
        request, joiner = command.request, NodeId(command.request.node_id)
        if self._revocations.find(joiner) is not None:
            return RequestError(
                "not_allowed",
                "this node was revoked permanently; use a new data directory to join as a new node",
            )
        if isinstance(row, UserTicketRow):
            if (refusal := self._user_tickets.check_client(row, request)) is not None:
                return refusal
            chains = CertificateChains(self._keys.issue_client(joiner, row.ticket_id), ())
        elif isinstance(row, ClientTicketRow):
            chains = CertificateChains(self._keys.issue_client(joiner), ())
        else:
            try:
                chains = self._keys.issue(joiner)
            except PathTooLong as error:
                return RequestError("not_allowed", str(error))
        proof = None
        if isinstance(row, SharedTicketRow) and not row.secret_hash:
            proof = grant_proof(row.grant_key, request, command.nonce, command.own_certificate)
        return TicketRedeemed(JoinGranted(chains.chain, chains.issuing, self._addresses(row), proof))

    def _record_use(self, turn: Turn, row: TicketRow, joiner: NodeId, nonce: bytes) -> Entry | None:
        """Record a use. Return the entry that the connected members should hold before the joiner is admitted."""
        if isinstance(row, SharedTicketRow):
            return self._node_tickets.record_use(turn, row.ticket_id, joiner)
        if isinstance(row, UserTicketRow):
            return self._user_tickets.record_use(turn, row, joiner, nonce, self._time.time_ms(turn.now))
        if self.rows.get(row.ticket_id, row) != row:
            self._save(turn, row)
        if isinstance(row, ClientTicketRow) and self._readiness.may_write(turn):
            return self._client_tickets.record_use(turn, row, joiner)
        return None

    def _save(self, turn: Turn, row: TicketRow) -> None:
        self.rows[row.ticket_id] = row
        turn.stage(RecordRow(record_kind(row), row.ticket_id, msgspec.msgpack.encode(row)))

    def _drop_expired(self, turn: Turn) -> None:
        time_ms = self._time.time_ms(turn.now)
        expired = [row.ticket_id for row in self.rows.values() if row.expires_ms <= time_ms]
        for ticket_id in expired:
            self.drop(turn, ticket_id)
        if self._readiness.may_write(turn):
            self._node_tickets.drop_expired(turn, time_ms)


def check_bounds(ttl_ms: int, uses: int) -> RequestError | None:
    """Return an error unless a ticket may have this lifetime and number of uses."""
    if 0 < ttl_ms <= TICKET_TTL_MS_MAX and 0 < uses <= TICKET_USES_MAX:
        return None
    return RequestError(
        "invalid", f"a ticket must be valid for at most 7 days and allow 1 to {TICKET_USES_MAX} uses"
    )


def record_kind(row: TicketRow) -> str:
    return CLIENT_TICKET_RECORD if isinstance(row, ClientTicketRow) else TICKET_RECORD


def _has_clients(row: TicketRow | None) -> bool:
    return isinstance(row, ClientTicketRow) and bool(row.used_by)


def _decode_rows(row_type: type[TicketRow], stored: dict[bytes, bytes]) -> dict[bytes, TicketRow]:
    decode = msgspec.msgpack.Decoder(row_type).decode
    return {ticket_id: decode(row) for ticket_id, row in stored.items()}
