"""Logs in a remote client whose certificate names a user's ticket.

The certificate holds neither the user nor grants. Both come from the access rows, at each connection.
"""

from msgspec.structs import replace

from peernode.protocol.errors import RequestError
from peernode.protocol.identity.certificates import ClientIdentity

from ...api.access.control import ACCESS, ClientOrigin, Login
from ...api.api import Api

UNKNOWN_CLIENT = RequestError(
    "unavailable",
    "this member has not received this client's admission yet",
    "try again; if the member that admitted the client is lost, use a new ticket",
    retryable=True,
)
LEAF_AS_CLIENT = RequestError(
    "not_allowed",
    "this certificate belongs to a leaf, which may not connect as a remote client",
    "create another ticket for the client: peernode invite --client --user NAME",
)


def log_in_client(api: Api, client: ClientIdentity, origin: ClientOrigin) -> Login | RequestError | None:
    """Return the login of a client that has proved its certificate, or None if its ticket belongs to no user."""
    if client.ticket_id is None:
        return None
    access, directory = ACCESS.get(api), api.node.users
    if (error := access.check_available(origin)) is not None:
        return error
    ticket, user = directory.find_ticket(client.ticket_id), directory.owner_of(client.ticket_id)
    if ticket is None or (user is not None and not directory.has_seen_credential(client.id)):
        access.refusals[origin.frontend, "unavailable"] += 1
        return UNKNOWN_CLIENT
    credential = user.credentials.get(client.id) if user is not None else None
    if user is not None and credential is not None and credential.ticket == client.ticket_id:
        # A thief would otherwise have the grants that a leaf lacks, such as sending requests to other sites.
        if origin.frontend != "leaf" and api.node.is_known_leaf(client.id):
            access.refuse_login(origin, "leaf", ticket.user)
            return LEAF_AS_CLIENT
        return access.log_in(user, credential, origin)
    return replace(
        access.refuse_login(origin, "expired", ticket.user),
        message="this client no longer has access to the cluster: it or its ticket was revoked, or its user removed",
        hint=f"create a new ticket on any member: peernode invite --client --user {ticket.user}",
    )
