"""Redeems a client ticket for a certificate that every member of the cluster accepts.

The certificate is stored in a directory named after the ticket's id. The same ticket therefore keeps working after
the application restarts, even once it has expired for new clients.
"""

import os
from contextlib import suppress
from pathlib import Path

import trio

from peernode.protocol.errors import RequestError
from peernode.protocol.identity.certificates import (
    client_identity,
    cluster_id_of,
    cluster_of,
    from_pem,
    to_pem,
)
from peernode.protocol.identity.keys import Ed25519Keys, NodeKey
from peernode.protocol.identity.tickets import Ticket, parse
from peernode.protocol.types import CertificateChains

from ...limits import NEXT_MEMBER_S, REACH_S, REMOTE_CLIENT_MEMBERS_MAX
from ...net.address import join_address, split_address
from ...net.advertise_hint import ADVERTISE_HINT
from ...net.join import IssuerNotReady, IssuerUnreachable, JoinResult, TicketRefused, join
from ...net.tls import member_context
from ...system import daemon_registry
from ..errors import NoDaemon, NotAllowed, PeernodeError
from ..transport.confinement import check_ticket_cluster
from .private_files import write_atomically
from .revocations import StoredRevocations

CREDENTIALS_DIR = ".programs"
"""The subdirectory of the peernode home that holds client credentials.

It is not a valid cluster name, so it cannot collide with a cluster's directory.
"""


class Credential:
    """A remote client's certificate and the member addresses to dial. The constructor raises `OSError`.

    `ticket_addresses` are the addresses listed in the ticket. If empty, the credential is pinned to one member.
    """

    def __init__(
        self, directory: Path, addresses: tuple[str, ...], ticket_addresses: tuple[str, ...] = ()
    ) -> None:
        self._directory = directory
        self.addresses = addresses
        self._ticket_addresses = ticket_addresses
        self._saved = {*addresses}
        chain = directory / "chain.pem"
        certificates = from_pem(chain.read_bytes())
        self.cluster = cluster_of(certificates)
        keys = Ed25519Keys(
            NodeKey.from_pem((directory / "key.pem").read_bytes()), CertificateChains(certificates, ())
        )
        self.revocations = StoredRevocations(directory.with_name(f"revoked-{self.cluster.hex()}"), keys)
        identity = client_identity(certificates[0], self.cluster)
        self.has_user = identity is not None and identity.ticket_id is not None
        root = to_pem(certificates[-1:]).decode()
        self.context = member_context(chain, directory / "key.pem", root)
        """The mutual TLS context for connections to members. Both ends present a certificate of the cluster."""

    @classmethod
    def load(cls, directory: Path, ticket_addresses: tuple[str, ...]) -> Credential:
        """Return the credential in `directory`, with the addresses that it has saved."""
        saved = (directory / "members").read_text(errors="replace").split()
        credential = cls(directory, tuple(dict.fromkeys((*saved, *ticket_addresses))), ticket_addresses)
        # Addresses that only the caller has given still have to be saved, because the next start may lack them.
        credential._saved = {*saved}
        return credential

    @property
    def uses_any_member(self) -> bool:
        return bool(self._ticket_addresses)

    def pinned_to(self, address: str) -> Credential:
        """Return a copy of the credential that dials only `address`. Raises `ValueError` if that is malformed."""
        pinned = Credential(self._directory, (join_address(*split_address(address)),))
        pinned.revocations = self.revocations
        return pinned

    def prefer(self, address: str) -> None:
        self.addresses = tuple(dict.fromkeys((address, *self.addresses)))

    def update_members(self, members: list[str]) -> None:
        """Replace the addresses to dial with those of the current `members`, and save them if they changed.

        The last working address and the ticket's addresses are retained, because they may differ from the addresses
        that members advertise.
        """
        addresses = tuple(
            dict.fromkeys((self.addresses[0], *members[:REMOTE_CLIENT_MEMBERS_MAX], *self._ticket_addresses))
        )
        self.addresses = addresses
        if {*addresses} != self._saved:
            self._saved = {*addresses}
            with suppress(OSError):  # the next start uses the older list
                write_atomically(self._directory / "members", "\n".join(addresses).encode())


def read_ticket(text: str) -> Ticket:
    """Parse the text form of a ticket. Raises `PeernodeError` if it is invalid."""
    ticket = parse(text)
    if isinstance(ticket, RequestError):
        raise PeernodeError(ticket.message, code=ticket.code, hint=ticket.hint)
    return ticket


async def credential_for(ticket: Ticket) -> Credential:
    """Load the stored credential for `ticket`, redeeming the ticket first if needed. Raises `PeernodeError`."""
    check_ticket_cluster(cluster_id_of(ticket.cluster_key))
    directory = daemon_registry.home() / CREDENTIALS_DIR / ticket.ticket_id.hex()
    try:
        await redeem_once(ticket, directory, ticket.addresses)
        return Credential.load(directory, ticket.addresses)
    except OSError as error:
        text = f"cannot save the client certificate: {error}"
        raise PeernodeError(
            text, hint="set PEERNODE_HOME to a directory that this user may write to"
        ) from None


async def redeem_once(ticket: Ticket, directory: Path, addresses: tuple[str, ...]) -> None:
    """Exchange `ticket` for a certificate and store that in `directory`, unless it has one.

    Members are tried in order, so that the first one counts all uses of the ticket as long as it is reachable.
    Raises `NotAllowed`, `NoDaemon` or `OSError`.
    """
    daemon_registry.make_private(directory.parent)
    daemon_registry.make_private(directory)
    if (directory / "chain.pem").exists():
        return
    key = _load_or_create_key(directory / "key.pem")
    failures: dict[str, Exception] = {}
    for address in addresses:
        try:
            joined = await _join(ticket, address, key)
        except (IssuerUnreachable, TicketRefused) as failure:
            failures[address] = failure
            if isinstance(failure, TicketRefused) and address == ticket.addresses[0]:
                break
        else:
            members = dict.fromkeys((address, *joined.addresses, *ticket.addresses))
            write_atomically(directory / "members", "\n".join(members).encode())
            write_atomically(directory / "chain.pem", to_pem(joined.chains.chain))
            return
    if rejections := [error for error in failures.values() if isinstance(error, TicketRefused)]:
        hint = "create a new ticket on any member: peernode invite --client"
        raise NotAllowed(f"the ticket was refused: {rejections[0]}", hint=hint)
    raise NoDaemon(
        "; ".join(map(str, failures.values())),
        hint="check that a member is running at that address and accepts connections from this machine; "
        f"{ADVERTISE_HINT}",
    )


async def _join(ticket: Ticket, address: str, key: NodeKey) -> JoinResult:
    deadline_s = trio.current_time() + REACH_S
    while True:
        try:
            return await join(ticket, address, key, os.urandom(16), as_client=True)
        except IssuerNotReady:
            if trio.current_time() > deadline_s:
                raise
        await trio.sleep(NEXT_MEMBER_S)


def _load_or_create_key(path: Path) -> NodeKey:
    """Load the client's private key, creating it if missing. Of concurrent creators, one wins.

    The key is saved before the ticket is redeemed, because after a lost response the request can be repeated only
    with the same key.
    """
    if not path.exists():
        with suppress(FileExistsError):
            write_atomically(path, NodeKey.from_seed(os.urandom(32)).to_pem(), may_overwrite=False)
    return NodeKey.from_pem(path.read_bytes())


def credential_for_sync(text: str) -> Credential:
    """Parse a ticket and return its credential: `credential_for` for threads that do not run trio."""
    return trio.run(credential_for, read_ticket(text))
