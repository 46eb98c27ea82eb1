"""The method `secret.retire`, which stops a cluster secret from admitting new nodes."""

from __future__ import annotations

from contextlib import suppress
from typing import TypedDict

from peernode.protocol.errors import RequestError
from peernode.protocol.kv.keyspace_admin import ID_CHARS_MIN
from peernode.protocol.membership.table import MemberState
from peernode.protocol.types import NodeId, node_text, parse_node_id

from ..api import Api
from ..rpc_types import Params, Responder
from .membership_changes import load_cluster_key, sign_and_apply


class SecretRetire(Params, frozen=True):
    """Parameters of `secret.retire`. `key` is the content of the cluster key file, as for `cluster.revoke`."""

    id: str
    key: bytes | None = None
    force: bool = False


class RetireResponse(TypedDict):
    """Response to `secret.retire`. `members` names the nodes that joined with the secret, and remain members."""

    id: str
    members: list[str]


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
    response: RetireResponse = {"id": node_text(secret), "members": revocation.invited}
    if not revocation.statements:  # it has been retired already
        respond(response)
    elif isinstance(key := load_cluster_key(api, params.key), RequestError):
        respond(key)
    elif error := api.node.claims.first_sync_error or (None if params.force else check_all_reachable(api)):
        respond(error)
    else:
        sign_and_apply(api, key, revocation.statements, response, respond)


def find_secret(api: Api, text: str) -> NodeId | RequestError:
    """Resolve the id of a secret. An abbreviation is accepted only for a secret that this node has seen in use."""
    with suppress(ValueError):
        if not api.node.is_known_member(secret := parse_node_id(text)):
            return secret
        return RequestError(
            "invalid", f"{text} is a member, not a secret", "to remove a member: peernode revoke"
        )
    known = api.node.known_secrets()
    matches = [it for it in known if len(text) >= ID_CHARS_MIN and node_text(it).startswith(text)]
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
    present = (MemberState.ALIVE, MemberState.LEFT)
    names = sorted(api.node.label_of(it.node) for it in api.node.members.values() if it.state not in present)
    if not names:
        return None
    return RequestError(
        "unavailable",
        f"cannot retire the secret while members are unreachable: {', '.join(names)}; "
        "new nodes that only they have met would lose their membership",
        "wait until they are back, remove lost ones with `peernode forget NAME`, or add --force",
    )
