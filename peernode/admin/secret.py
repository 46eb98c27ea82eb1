"""The method `secret.retire`, which stops a cluster secret from admitting new nodes."""

from collections.abc import Iterator
from contextlib import suppress
from typing import TypedDict, cast

from peernode.protocol.errors import RequestError
from peernode.protocol.features.claims.wording import short_list
from peernode.protocol.kv.keyspace_admin import ID_CHARS_MIN
from peernode.protocol.membership.table import MemberState
from peernode.protocol.types import NodeId, node_text, parse_node_id

from ..api.api import Api
from ..api.rpc_types import Params, Responder
from ..features.access.user import WaitMs
from ..features.surveys import dropped_names
from ..limits import USER_CHANGE_WAIT_MS
from .membership_changes import apply_revocations, sign

NODES_NAMED_MAX = 10


class SecretRetire(Params, frozen=True):
    """Parameters of `secret.retire`. `key` is the content of the cluster key file, as for `cluster.revoke`."""

    id: str
    key: bytes | None = None
    force: bool = False
    wait_ms: WaitMs = USER_CHANGE_WAIT_MS


class KeptNode(TypedDict):
    """A node that joined with a secret. `after_ban` names a member that was revoked before that, if any."""

    name: str
    id: str
    address: str
    after_ban: str | None


class RetireResponse(TypedDict):
    """Response to `secret.retire`.

    `kept` describes the nodes that joined with the secret and remain members, and `members` has only their names.
    `unconfirmed` names the members that may still accept the secret, which is an error without `force`.
    """

    id: str
    members: list[str]
    kept: list[KeptNode]
    unconfirmed: list[str]


def retire(api: Api, params: SecretRetire, respond: Responder[RetireResponse]) -> None:
    """Revoke the issuing key of a secret, with an exemption for each node that is known to have used it."""
    secret = find_secret(api, params.id)
    if isinstance(secret, RequestError):
        respond(secret)
        return
    name = f"the secret {node_text(secret)[:ID_CHARS_MIN]}"
    revocation = api.node.prepare_revocation(node_text(secret), api.now(), label=name)
    if isinstance(revocation, RequestError):
        respond(revocation)
        return
    kept = sorted(kept_nodes(api, secret), key=lambda node: node["name"])

    def on_confirmed(error: RequestError | None) -> None:
        if error is not None and not params.force:
            respond(error)
            return
        unconfirmed = [] if error is None else cast("list[str]", dict(error.details)["members"])
        respond(
            {"id": node_text(secret), "members": revocation.invited, "kept": kept, "unconfirmed": unconfirmed}
        )

    if isinstance(signed := sign(api, revocation, params.key), RequestError):
        respond(signed)
    elif revocation.statements and (refusal := check_retirement(api, kept, force=params.force)):
        respond(refusal)
    else:
        apply_revocations(api, signed, params.wait_ms, "accept the secret", respond, on_confirmed)


def kept_nodes(api: Api, secret: NodeId) -> Iterator[KeptNode]:
    for node, banned_name in api.node.bans.admitted_by_secret(secret).items():
        member = api.node.member(node)
        record = api.node.record if node == api.node.node_id else member.record if member else None
        yield {
            "name": record.name if record else node_text(node)[:ID_CHARS_MIN],
            "id": node_text(node),
            "address": record.address if record else "",
            "after_ban": banned_name or None,
        }


def check_retirement(api: Api, kept: list[KeptNode], *, force: bool) -> RequestError | None:
    error = api.node.claims.first_sync_error
    return error if force else error or check_joined_before_bans(kept) or check_all_reachable(api)


def check_joined_before_bans(kept: list[KeptNode]) -> RequestError | None:
    """Return an error if a node that would remain a member may be a banned machine under a new id."""
    if not (late := [node for node in kept if node["after_ban"]]):
        return None
    nodes = "; ".join(
        f"{node['name']} (id {node['id']}, at {node['address'] or '?'}), after {node['after_ban']} was revoked"
        for node in late[:NODES_NAMED_MAX]
    )
    more = f"; and {len(late) - NODES_NAMED_MAX} more" if len(late) > NODES_NAMED_MAX else ""
    return RequestError(
        "conflict",
        f"cannot retire the secret, because a revoked machine may have joined with it again: {nodes}{more}",
        "compare each id with `peernode status` on your own machines, and ban the others with "
        "`peernode revoke ID --with-invited`; to keep them all, add --force",
        details=(("kept", late),),
    )


def find_secret(api: Api, text: str) -> NodeId | RequestError:
    """Resolve the id of a secret. An abbreviation is accepted only for a secret that this node has seen in use."""
    with suppress(ValueError):
        if not api.node.is_known_member(secret := parse_node_id(text)):
            return secret
        return RequestError(
            "invalid", f"{text} is a member, not a secret", "to remove a member: peernode revoke"
        )
    known = api.node.bans.live_secrets()
    matches = [node for node in known if len(text) >= ID_CHARS_MIN and node_text(node).startswith(text)]
    if len(matches) == 1:
        return matches[0]
    in_use = f"; in use: {', '.join(map(node_text, known))}" if known else ""
    return RequestError(
        "not_found",
        f"there is no secret with the id {text!r}",
        f"give the secret's file or its full id{in_use}",
    )


def check_all_reachable(api: Api) -> RequestError | None:
    """Return an error if a member is unreachable, because nodes that only it has met would lose their membership."""
    absent = (member for member in api.node.members.values() if member.state is not MemberState.ALIVE)
    listed = [api.node.label_of(member.node) for member in absent if api.node.may_serve(member)]
    if not (names := sorted(listed + dropped_names(api))):
        return None
    return RequestError(
        "unavailable",
        f"cannot retire the secret while members are unreachable: {short_list(names)}; "
        "new nodes that only they have met would lose their membership",
        "wait until they are back, remove lost ones with `peernode forget NAME`, or add --force",
    )
