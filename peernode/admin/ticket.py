"""Methods that create, list and revoke tickets, the credentials with which nodes and clients join."""

from collections.abc import Callable
from hashlib import sha256
from typing import NotRequired, TypedDict

from peernode.protocol.access.rows import AccessRow, CredentialKind, UserCredential
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.identity.tickets import ClientTicketRow, Ticket, UserTicketRow, id_of
from peernode.protocol.inputs import WaitUntilWritable
from peernode.protocol.lifecycle.invitations import CreateTicket, RevokeTicket, check_bounds
from peernode.protocol.lifecycle.users import AccessChanged
from peernode.protocol.membership.aliases import host_of, is_private
from peernode.protocol.outcomes import Done, TicketCreated
from peernode.protocol.recovery.first_sync import NOT_FORMED
from peernode.protocol.types import node_text

from ..api.api import Api
from ..api.rpc_types import NoParams, Params, Responder, Seeds
from ..api.subscriptions import NotificationSink
from ..features.access.replication import caller_uid, store_change
from ..features.access.user import WaitMs, check_user_name
from ..limits import ECHOED_CHARS_MAX, USER_CHANGE_WAIT_MS
from ..net.address import join_address, split_address
from ..net.advertise_hint import private_address_hint
from ..net.local_addresses import WILDCARD_HOSTS, external_hosts, reaches_listener

LOOPBACK = "127.0.0.1"
TICKET_TTL_MS = 15 * 60 * 1000


class TicketCreate(Params, frozen=True):
    """Parameters of `ticket.create`.

    If `seeds` is given, the ticket is created only if one of the seeds is an address of this cluster. Such a
    ticket is for a node that joins right away, so it is not replicated. `client` requests
    a ticket for a remote client instead of a new member. `user` does so too, and gives the client only that user's
    rights.
    """

    ttl_ms: int = TICKET_TTL_MS
    uses: int = 1
    seeds: Seeds = ()
    client: bool = False
    user: str | None = None


class TicketRevoke(Params, frozen=True):
    """Parameters of `ticket.revoke`. `wait_ms` applies to the ticket of a user."""

    id: str
    wait_ms: WaitMs = USER_CHANGE_WAIT_MS


class TicketCreateResponse(TypedDict):
    id: str
    ticket: str
    expires_ms: int
    addresses: list[str]
    hint: str
    """What to do if the ticket must work from another network, or empty."""


class TicketListItem(TypedDict):
    id: str
    expires_ms: int
    uses_left: int
    used_by: list[str]
    client: bool
    state: str
    user: str | None
    admitted: list[str]


class TicketRevokeResponse(TypedDict):
    """`admitted` lists the clients that keep their access. The ticket of a `user` leaves none."""

    id: str
    admitted: NotRequired[list[str]]
    user: NotRequired[str]


def create(
    api: Api, params: TicketCreate, respond: Responder[TicketCreateResponse], sink: NotificationSink
) -> None:
    if params.seeds and not any(is_cluster_address(api, seed) for seed in params.seeds):
        respond(
            RequestError(
                "not_allowed",
                f"{', '.join(params.seeds)[:ECHOED_CHARS_MAX]} is not an address of this cluster",
                "on any member of the cluster that you want to join, run: peernode invite",
            )
        )
        return
    if api.node.record.forming:  # the invited node would pass for a member of an existing cluster
        respond(NOT_FORMED)
        return
    secret = api.runtime.environment.entropy(16)

    def on_outcome(outcome: Outcome) -> None:
        if not isinstance(outcome, TicketCreated):
            respond(outcome)
            return
        ticket = outcome.ticket
        respond(
            {
                "id": ticket.ticket_id.hex(),
                "ticket": ticket.text(),
                "expires_ms": outcome.expires_ms,
                "addresses": list(ticket.addresses),
                "hint": "" if api.node.members else private_address_hint(api.node.record.address),
            }
        )

    if params.user is not None:
        create_for_user(api, params.user, params, secret, caller_uid(sink), on_outcome)
        return
    addresses = extra_addresses(api)
    ticket_id = id_of(secret, api.runtime.keys.node_id)
    is_local = bool(params.seeds) and not params.client
    request = CreateTicket(
        on_outcome, ticket_id, secret, params.ttl_ms, params.uses, addresses, params.client, is_local
    )
    if is_local:
        api.dispatch(request)
    else:
        dispatch_when_writable(api, request)


def create_for_user(
    api: Api, name: str, params: TicketCreate, secret: bytes, uid: int, on_outcome: Callable[[Outcome], None]
) -> None:
    """Store a ticket as a credential of a user, and report `TicketCreated` or an error."""
    keys, expires_ms = api.runtime.keys, api.node.time_ms(api.now()) + params.ttl_ms
    ticket_id = id_of(secret, keys.node_id)

    def on_stored(outcome: Outcome) -> None:
        ticket = Ticket(
            ticket_id, secret, keys.cluster_key, api.node.user_ticket_addresses(extra_addresses(api))
        )
        on_outcome(TicketCreated(ticket, expires_ms) if isinstance(outcome, AccessChanged) else outcome)

    if error := check_user_name(name) or check_bounds(params.ttl_ms, params.uses):
        on_outcome(error)
        return
    credential = UserCredential(
        CredentialKind.TICKET, ticket_id, sha256(secret).digest(), expires_ms, params.uses
    )
    store_change(api, AccessRow(name, credential=credential), uid, on_stored)


def dispatch_when_writable(api: Api, request: CreateTicket | RevokeTicket) -> None:
    """Dispatch a request once it can be replicated, which takes a moment after the node has started."""
    api.dispatch(WaitUntilWritable(lambda _: api.dispatch(request)))


def is_cluster_address(api: Api, address: str) -> bool:
    """Return whether `address` is the advertised address of a member or reaches this daemon's listener."""
    try:
        normalized = join_address(*split_address(address))
    except ValueError:
        return False
    member_addresses = (member.record.address.lower() for member in api.node.members.values())
    return (
        normalized == api.node.record.address
        or normalized.lower() in member_addresses
        or reaches_listener(normalized, join_address(*api.shared.listen))
    )


def extra_addresses(api: Api) -> tuple[str, ...]:
    """Return addresses other than the advertised one at which a joining node may reach this daemon.

    Loopback serves nodes on the same machine. A node without peers also lists its outward-facing interfaces,
    because it cannot know yet which network its peers will use. A dual-stack node lists both versions of IP.
    """
    host, port = api.shared.listen
    other_version = 4 if ":" in host_of(api.node.record.address) else 6
    hosts = sorted(external_hosts(other_version), key=is_private)[:1] if host == "::" else []
    hosts += external_hosts() if not api.node.members and host in WILDCARD_HOSTS else []
    hosts += [LOOPBACK] if host in (*WILDCARD_HOSTS, LOOPBACK) else []
    return tuple(join_address(host, port) for host in hosts)


def list_all(api: Api, _: NoParams, respond: Responder[list[TicketListItem]]) -> None:
    time_ms = api.node.time_ms(api.now())
    respond(
        [
            {
                "id": row.ticket_id.hex(),
                "expires_ms": row.expires_ms,
                "uses_left": row.uses_left,
                "used_by": [node_text(node) for node in row.used_by],
                "client": isinstance(row, ClientTicketRow),
                "state": "live" if time_ms < row.expires_ms and row.uses_left else "over",
                "user": row.user if isinstance(row, UserTicketRow) else None,
                "admitted": list(map(node_text, api.node.admitted_clients(row))),
            }
            for row in api.node.tickets
        ]
    )


def revoke(
    api: Api, params: TicketRevoke, respond: Responder[TicketRevokeResponse], sink: NotificationSink
) -> None:
    response: TicketRevokeResponse = {"id": params.id}

    def on_outcome(outcome: Outcome) -> None:
        rows = (row for row in api.node.tickets if row.ticket_id == ticket_id)
        if admitted := [node_text(node) for row in rows for node in api.node.admitted_clients(row)]:
            response["admitted"] = admitted
        respond(response if isinstance(outcome, Done | AccessChanged) else outcome)

    try:
        ticket_id = bytes.fromhex(params.id)
    except ValueError:
        respond(
            RequestError(
                "invalid",
                f"{params.id!r} is not a valid ticket id",
                "to list the ids, run: peernode ticket list",
            )
        )
        return
    if (added := api.node.users.find_ticket(ticket_id)) is None:
        dispatch_when_writable(api, RevokeTicket(on_outcome, ticket_id))
        return
    response["user"] = added.user
    removal = AccessRow(
        added.user, is_removal=True, credential=UserCredential(CredentialKind.TICKET, ticket_id)
    )
    store_change(api, removal, caller_uid(sink), on_outcome, params.wait_ms)
