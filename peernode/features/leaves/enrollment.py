"""Enrolls a leaf: redeems the ticket of a user, and stores the resulting credential in the data directory.

Each ticket gets a subdirectory of `uplink` with a new key and its certificate, and the file `leaf` names the one in
use. So enrolling again is atomic, and an earlier ticket that is still in a unit file is recognized and ignored.
"""

import shutil

import trio

from peernode.protocol.identity.certificates import issue_first_chains
from peernode.protocol.identity.keys import NodeKey
from peernode.protocol.identity.tickets import Ticket
from peernode.protocol.network_profile import HUB_REDIAL_S

from ...client.errors import NoDaemon, NotAllowed
from ...client.tunnel.client_certificate import Credential, redeem_once
from ...log import Log
from ...runtime.data_dir import DataDir, DataDirError
from ...runtime.time_and_random import Environment
from .limits import LEAF_REDIAL_S
from .phrases import is_ticket_for_node


class TicketWithoutUser(Exception):
    """Raised if a leaf is given a ticket that names no user: one for a node, or for a client with all rights."""


async def enroll(
    data_dir: DataDir, ticket: Ticket, seeds: tuple[str, ...], environment: Environment, log: Log
) -> None:
    """Redeem a ticket unless this leaf has used it before, waiting for a member if necessary.

    Raises `TicketWithoutUser`, or `NotAllowed` if the ticket is refused.
    """
    name = ticket.ticket_id.hex()
    if name in data_dir.leaf_tickets():
        return
    directory = data_dir.uplink_directory(name)
    addresses = tuple(dict.fromkeys((*seeds, *ticket.addresses)))
    backoff_s, random = LEAF_REDIAL_S, environment.random()
    while True:
        try:
            await redeem_once(ticket, directory, addresses)
            break
        except NoDaemon as error:
            log.repeated("join.waiting", why=error.message, hint=error.hint)
        except NotAllowed as refusal:
            raise TicketWithoutUser if is_ticket_for_node(refusal.message) else refusal from None
        await trio.sleep(random.uniform(backoff_s / 2, backoff_s))
        backoff_s = min(2 * backoff_s, HUB_REDIAL_S)
    if not Credential(directory, addresses).has_user:
        shutil.rmtree(directory)  # a site must not keep a certificate with all rights
        raise TicketWithoutUser
    data_dir.save_leaf_ticket(name, addresses)
    log.event("uplink.enrolled", ticket=name)


def open_leaf(data_dir: DataDir, seeds: tuple[str, ...], environment: Environment) -> Credential:
    """Return the credential of an enrolled leaf, and create its local identity if it has none. Raises `DataDirError`.

    Locally a leaf is a cluster of one node. That cluster's key is discarded, so no other node can ever join it.
    """
    if not data_dir.chain_file.exists():
        node_key = data_dir.node_key(environment.entropy(32))
        cluster_key = NodeKey.from_seed(environment.entropy(32))
        data_dir.save_leaf_chain(issue_first_chains(cluster_key.private, node_key.node_id).chain)
    try:
        *earlier, (name, addresses) = data_dir.leaf_tickets().items()
        # Delete the private keys from earlier tickets. They may still be valid for another user, for example if this
        # disk is a copy of another site's disk.
        for used, _ in earlier:
            shutil.rmtree(data_dir.uplink_directory(used), ignore_errors=True)
        return Credential.load(data_dir.uplink_directory(name), (*seeds, *addresses))
    except (OSError, ValueError) as error:
        raise DataDirError(
            f"the leaf's certificate in {data_dir.path} is missing or damaged ({error}); "
            "start the leaf with a new --ticket"
        ) from None
