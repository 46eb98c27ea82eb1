"""Methods that change cluster membership: `cluster.join`, `leave`, `forget` and `revoke`.

With a ticket, a node can also switch to a different cluster, provided that its own cluster was never used. The
unused cluster is discarded at daemon startup (see `daemon/bootstrap.py`), so such a join restarts the daemon. The
cluster key passed to `revoke` is not stored.
"""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NotRequired, TypedDict

import trio
from cryptography.exceptions import UnsupportedAlgorithm
from msgspec.msgpack import decode
from msgspec.structs import replace

from peernode.protocol.core.effects import Shutdown
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.features.sharding.placement.departure import CancelHandoff, HandOffShards
from peernode.protocol.identity.certificates import cluster_id_of
from peernode.protocol.identity.keys import NodeKey
from peernode.protocol.identity.tickets import parse
from peernode.protocol.inputs import SetVoters
from peernode.protocol.lifecycle.drain import Leave
from peernode.protocol.lifecycle.known_peers import Join
from peernode.protocol.lifecycle.removal import ForgetMember, PreparedRevocation, Revoke
from peernode.protocol.limits import SEEDS_MAX
from peernode.protocol.membership.admission.revocation import DOMAIN, BanStatement, Revocation
from peernode.protocol.outcomes import Done, MemberForgotten
from peernode.protocol.types import node_text

from ..api.api import Api
from ..api.findings import bridge_prefix
from ..api.rpc_types import EmptyResponse, Params, Responder, Seeds
from ..features.access.replication import confirm_revocations
from ..features.access.user import WaitMs
from ..features.blobs.service import blob_service
from ..features.leaves.rules import NOT_UPLOADED
from ..features.surveys import settled_survey
from ..features.writer_handover import WRITER_HANDOVER
from ..limits import CLOSE_WAIT_S, LEAVE_DRAIN_S, SEED_PROBE_S, USER_CHANGE_WAIT_MS
from ..net.address import STREAM_ERRORS, DialError, connect, join_address, split_address
from ..net.tls_stream import TlsStream
from ..runtime.data_dir import DataDirError, read_key
from ..runtime.outbound import ForeignListener, identify_foreign_listener
from .claims.bridges import ask_bridges
from .keyspace import replace_voters

ONLY_STOPPED = RequestError(
    "unavailable",
    "the daemon has stopped before it could tell the other members that it leaves",
    "start it and run `peernode leave` again, or run on another member: peernode forget NAME",
)


class ClusterLeave(Params, frozen=True):
    """Parameters of `cluster.leave`.

    With `force`, the node leaves even if shards are left with too few replicas, or if writes or blobs have no other
    copy. `wait` delays the response until this node has left and has told the members. With `cancel`, the node does
    not leave, and aborts a handoff of its data that is in progress.
    """

    force: bool = False
    wait: bool = False
    cancel: bool = False


class ClusterForget(Params, frozen=True):
    name: str


class ClusterRevoke(Params, frozen=True):
    """Parameters of `cluster.revoke`.

    `key` is the content of the cluster key file, or None to read the file from this node's data directory.
    `with_invited` also excludes the members, leaves and remote clients that the revoked member admitted.
    """

    name: str
    key: bytes | None = None
    with_invited: bool = False
    wait_ms: WaitMs = USER_CHANGE_WAIT_MS


class ClusterJoin(Params, frozen=True):
    seeds: Seeds = ()
    ticket: str | None = None


class JoinResponse(TypedDict):
    """Response to `cluster.join`.

    `seeds` lists the addresses being dialed. `cluster_id` is present only if the node restarts to join a different
    cluster, and identifies that cluster.
    """

    seeds: list[str]
    cluster_id: NotRequired[str]


class ForgetResponse(TypedDict):
    """Response to `cluster.forget`. `only_copies`, if present, describes the shards that only this member holds."""

    name: str
    id: str
    only_copies: NotRequired[list[str]]


class RevokeResponse(ForgetResponse):
    """Response to `cluster.revoke`.

    `invited` lists remaining members that the revoked one admitted. `secrets`, if present, lists the ids of cluster
    secrets with which its machine could join again. `kept` and `locked_out`, if present, list user names. They
    concern the leaves and remote clients that the revoked member admitted: those of a user in `kept` keep their
    access, and those of a user in `locked_out` need new tickets.
    """

    invited: list[str]
    secrets: NotRequired[list[str]]
    kept: NotRequired[list[str]]
    locked_out: NotRequired[list[str]]


def join(api: Api, params: ClusterJoin, respond: Responder[JoinResponse]) -> None:
    """Dial the given seeds, or restart the daemon if the ticket belongs to a different cluster."""
    try:
        seeds = tuple(join_address(*split_address(seed)) for seed in params.seeds)
    except ValueError as error:
        respond(RequestError("invalid", str(error)))
        return
    ticket = parse(params.ticket) if params.ticket is not None else None
    if isinstance(ticket, RequestError):
        respond(ticket)
    elif ticket is None or cluster_id_of(ticket.cluster_key) == api.runtime.keys.cluster_id:
        if seeds or ticket is None:
            api.runtime.start_task(partial(dial_seeds, api, seeds, respond))
        else:
            api.dispatch(Join(ticket.addresses))
            respond({"seeds": list(ticket.addresses)})
    elif (
        api.node.members
        or api.store.queries.has_entries
        or api.store.queries.completeness.awaits_first_sync  # the node may have had peers and lost its record of them
    ):
        text = (
            "cannot join another cluster: this node already has a cluster of its own, "
            "with other members or keys"
        )
        respond(
            RequestError("not_allowed", text, "join with a new node: peernode run --name OTHER --ticket T")
        )
    else:
        respond(
            {"seeds": list(seeds or ticket.addresses), "cluster_id": cluster_id_of(ticket.cluster_key).hex()}
        )
        # Unlike arguments, the environment is hidden from other users.
        os.environ["PEERNODE_TICKET"] = ticket.text()
        os.environ["PEERNODE_SEED"] = " ".join(seeds)
        api.runtime.restart()


async def dial_seeds(api: Api, seeds: tuple[str, ...], respond: Responder[JoinResponse]) -> None:
    """Add seeds, except for those that turn out to belong to another cluster. These make the request fail."""
    foreign: list[str] = []

    async def add(seed: str) -> None:
        if await is_other_cluster(api, seed):
            foreign.append(seed)
        else:
            api.dispatch(Join((seed,)))

    async with trio.open_nursery() as nursery:
        for seed in seeds[:SEEDS_MAX]:
            nursery.start_soon(add, seed)
    if foreign:
        text = f"cannot join {', '.join(sorted(foreign))}: another cluster is listening there"
        hint = (
            "to move this node to that cluster, run `peernode invite` on one of its members, "
            "and then here: peernode join --ticket TICKET"
        )
        respond(RequestError("not_allowed", text, hint))
    else:
        respond({"seeds": list(seeds)})


async def is_other_cluster(api: Api, address: str) -> bool:
    """Return whether the listener at `address` presents a certificate of another cluster within `SEED_PROBE_S`."""
    with trio.move_on_after(SEED_PROBE_S):
        try:
            with await connect(address) as sock:
                await TlsStream(sock, api.runtime.links.contexts.dial).do_handshake()
        except (DialError, *STREAM_ERRORS) as error:
            return identify_foreign_listener(error.__cause__ or error) is ForeignListener.CLUSTER
    return False


def leave(api: Api, params: ClusterLeave, respond: Responder[EmptyResponse]) -> None:
    """Check that others hold this node's data, hand off its shard replicas and voter roles, and leave the cluster."""
    if params.cancel:
        api.dispatch(CancelHandoff(lambda outcome: respond({} if isinstance(outcome, Done) else outcome)))
        return
    handoff = blob_service(api.runtime).handoff
    handover = WRITER_HANDOVER.get(api)

    async def prepare() -> None:
        # A leave that is bound to be refused should not restart an application.
        if handover.writers and not params.force and (error := await _data_refusal(api)):
            respond(error)
            return
        await handover.run()  # the last commits may need a new blob, which a leaving node refuses
        handoff.begin_leave()
        if not params.force and (error := _writer_refusal(api) or await _data_refusal(api)):
            _stay(api)
            respond(error)
        else:
            hand_off_shards(api, params, respond)

    api.runtime.start_task(prepare)


def _stay(api: Api) -> None:
    """Undo the preparations for a `leave` that was refused or cancelled."""
    blob_service(api.runtime).handoff.cancel_leave()
    WRITER_HANDOVER.get(api).cancel()


def _writer_refusal(api: Api) -> RequestError | None:
    """Return why `leave` is refused if a failover writer has not finished although it was asked to."""
    if not (writers := WRITER_HANDOVER.get(api).writers):
        return None
    text = bridge_prefix(writers[0].identity.command) + "it has not sent its last commits in time"
    return RequestError("not_allowed", text, "stop that command first, or pass --force")


async def _data_refusal(api: Api) -> RequestError | None:
    """Return why `leave` is refused if this node or its bridges have data that the remaining members lack."""
    if error := await _bridge_refusal(api):
        return error
    refusal = api.node.stop_check.leave_refusal
    own = api.node.own_reports()
    if error := refusal(own, await settled_survey(api, own, refusal)):
        return error
    blobs = blob_service(api.runtime)
    return await blobs.handoff.wait_for_copies() if blobs.is_in_use else None


async def _bridge_refusal(api: Api) -> RequestError | None:
    """Return why `leave` is refused if a `files` or `sql` command has unsent changes, or a leaf has unsent writes."""
    uplink = api.node.uplink
    if reasons := (await ask_bridges(api, counts_stopped=uplink is not None))[0]:
        return RequestError(NOT_UPLOADED.code, reasons[0], "see `peernode ok-to-stop`, or pass --force")
    status = uplink.status() if uplink else None
    return NOT_UPLOADED if status and (status.waiting_rows or status.refused_keys) else None


def hand_off_shards(api: Api, params: ClusterLeave, respond: Responder[EmptyResponse]) -> None:
    """Continue `leave` with the shard replicas."""

    def on_decided(outcome: Outcome) -> None:
        if not isinstance(outcome, Done):
            _stay(api)
            respond(outcome)
        elif not params.wait:
            respond({})

    def on_finished(outcome: Outcome) -> None:
        if isinstance(outcome, Done):
            if params.wait:
                api.runtime.subscribe(Shutdown, on_shutdown)
            transfer_votes_and_leave(api)
        else:
            _stay(api)
            if params.wait:
                respond(outcome)

    def on_shutdown(_: Shutdown) -> None:
        respond({} if api.node.record.departed or not api.node.members else ONLY_STOPPED)

    if api.node.shards.placed:
        api.dispatch(HandOffShards(on_decided, on_finished, params.force))
    else:
        on_decided(Done())
        on_finished(Done())


def transfer_votes_and_leave(api: Api) -> None:
    """Leave the cluster permanently, after transferring this node's voter roles to other members.

    Without the transfer, two departing nodes could leave a keyspace without a majority of its voters.
    """
    replacements = api.node.replacement_voters()
    pending = set(replacements)

    def on_keyspace_done(name: str, _: object = None) -> None:
        """Mark a keyspace's voter change as finished, even if it failed, and leave after the last one."""
        pending.discard(name)
        if not pending:
            api.dispatch(Leave(LEAVE_DRAIN_S, CLOSE_WAIT_S, departs=True))

    for name, nodes in replacements.items():
        request = SetVoters(None, name, tuple(map(node_text, nodes)), is_automatic=True)
        replace_voters(api, request, partial(on_keyspace_done, name))
    if not replacements:
        on_keyspace_done("")


def forget(api: Api, params: ClusterForget, respond: Responder[ForgetResponse]) -> None:
    """Remove a member from the member list without revoking its certificate."""

    def on_outcome(outcome: Outcome) -> None:
        match outcome:
            case MemberForgotten(name, node):
                response: ForgetResponse = {"name": name, "id": node_text(node)}
                if copies := api.node.claims.only_copies(node):
                    response["only_copies"] = copies
                respond(response)
            case _:
                respond(outcome)

    api.dispatch(ForgetMember(on_outcome, params.name))


def revoke(api: Api, params: ClusterRevoke, respond: Responder[RevokeResponse]) -> None:
    """Remove a member permanently, and wait until all other members have stored that."""
    revocation = api.node.prepare_revocation(params.name, api.now(), with_invited=params.with_invited)
    if isinstance(revocation, RequestError):
        respond(revocation)
        return
    response: RevokeResponse = {
        "name": revocation.name,
        "id": node_text(revocation.node),
        "invited": revocation.invited,
    }
    if copies := api.node.claims.only_copies(revocation.node):
        response["only_copies"] = copies
    if secrets := api.node.bans.live_secrets():
        response["secrets"] = list(map(node_text, secrets))
    signed = sign(api, revocation, params.key)
    if isinstance(signed, RequestError):
        respond(signed)
        return
    kept, locked_out = users_of_admitted_clients(api, signed)
    if kept:
        response["kept"] = kept
    if locked_out:
        response["locked_out"] = locked_out

    def on_confirmed(error: RequestError | None) -> None:
        respond(
            response if error is None else replace(error, details=(*error.details, ("revoked", response)))
        )

    apply_revocations(api, signed, params.wait_ms, f"trust {revocation.name}", respond, on_confirmed)


def users_of_admitted_clients(api: Api, revocations: list[Revocation]) -> tuple[list[str], list[str]]:
    """Return two lists of the users whose leaves or remote clients were admitted by the revoked members.

    The first names the users with a client that keeps its access, and the second those with one that is locked out.
    """
    bans = [decode(revocation.statement, type=BanStatement) for revocation in revocations]
    listed = {client for ban in bans for client in ban.clients}
    kept = set[str]()
    locked_out = set[str]()
    for ban in bans:
        for client, user in api.node.users.clients_admitted_by(ban.node, ban.name).items():
            (kept if client in listed else locked_out).add(user)
    return sorted(kept), sorted(locked_out)


def sign(api: Api, revocation: PreparedRevocation, pem: bytes | None) -> list[Revocation] | RequestError:
    """Return the target's earlier revocations and its new ones. Only new ones need the cluster key."""
    earlier: list[Revocation] = [*api.node.bans.revocations_of(revocation.node)]
    if not revocation.statements:
        return earlier
    if isinstance(key := load_cluster_key(api, pem), RequestError):
        return key
    return [
        *earlier,
        *(Revocation(statement, key.sign(DOMAIN + statement)) for statement in revocation.statements),
    ]


def apply_revocations(
    api: Api,
    revocations: list[Revocation],
    wait_ms: int,
    risk: str,
    on_failure: Callable[[Outcome], None],
    on_confirmed: Callable[[RequestError | None], None],
) -> None:
    """Store and gossip revocations, including known ones, and then run `confirm_revocations`."""
    outcomes: list[Outcome] = []

    async def confirm() -> None:
        on_confirmed(await confirm_revocations(api, revocations, wait_ms, risk))
        api.runtime.flush_clients()

    def on_outcome(outcome: Outcome) -> None:
        outcomes.append(outcome)
        if len(outcomes) < len(revocations):
            return
        if failures := [failure for failure in outcomes if not isinstance(failure, Done)]:
            on_failure(failures[0])
        else:
            api.runtime.start_task(confirm)

    for revocation in revocations:
        api.dispatch(Revoke(on_outcome, revocation.statement, revocation.signature))


def load_cluster_key(api: Api, pem: bytes | None) -> NodeKey | RequestError:
    """Parse the cluster's private key from `pem`, or read it from the data directory if `pem` is None."""
    try:
        return (
            NodeKey.from_pem(pem) if pem is not None else read_key(Path(api.shared.data_dir) / "cluster.key")
        )
    except FileNotFoundError:
        text = "this operation requires the cluster key, which is not in this node's data directory"
        hint = (
            "the cluster's first node created the key as cluster.key, unless `secret create --new-key` did; "
            "pass that file, for example: peernode revoke NAME --key FILE"
        )
        return RequestError("not_allowed", text, hint)
    except DataDirError as error:
        return RequestError("not_allowed", str(error))
    except ValueError, TypeError, UnsupportedAlgorithm:
        return RequestError(
            "not_allowed", "invalid cluster key: it must be an Ed25519 key in PEM format, without a password"
        )
