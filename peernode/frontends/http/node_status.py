"""HTTP routes for operators: liveness and readiness probes, status, health, members and service discovery."""

from typing import Annotated

from peernode.protocol.access.directory import DAMAGED_USERS
from peernode.protocol.errors import RequestError
from peernode.protocol.membership.table import MemberState
from peernode.protocol.network_profile import Network
from peernode.protocol.types import node_text

from ...admin.claims.methods import CLAIMS
from ...admin.members import members_view
from ...api.api import Api
from ...api.reachability import is_reachable_here
from ...net.address import is_own_machine, join_address, split_address
from ...responses import Health, Member, RosterMember, Status
from ..dispatch import WITNESS_ERROR
from .api_adapter import call_for
from .catalog_routes import TargetGroup
from .config import DEFAULT_PORT, SCHEME_TAG, TAG
from .messages import TEXT, HttpError, HttpRequest, HttpResponse, encode_json

LIVE = HttpResponse(b"ok\n", TEXT)


def response_without_node(path: str, activity: str) -> HttpResponse:
    """Answer /livez while the node starts, stops or is repaired. Raises `HttpError` (503) for other paths."""
    if path != "/livez":
        raise not_ready([f"this node {activity}: see its log"])
    return LIVE


def not_ready(reasons: list[str]) -> HttpError:
    return HttpError(RequestError("unavailable", reasons[0], retryable=True, details=(("reasons", reasons),)))


async def livez(api: Api, request: HttpRequest) -> HttpResponse:
    """Liveness probe. Succeeds while the process is running, regardless of other nodes and the disk."""
    return LIVE


async def readyz(api: Api, request: HttpRequest) -> HttpResponse:
    """Readiness probe. Succeeds if this node has its cluster's data and accepts writes, even during a network
    partition. Otherwise returns 503 with `reasons`. With the flag `reads`, a full disk does not fail the probe, but
    anything that makes reads fail does, such as a damaged store."""
    node = api.node
    errors = [WITNESS_ERROR] if node.config.is_witness else []
    errors += filter(None, [api.store.queries.new_origin_error])
    if node.config.requires_user and node.users.damaged:
        errors.append(DAMAGED_USERS)
    reasons = [f"{error.message}; {error.hint}" for error in errors] + CLAIMS.get(api).unready_reasons()
    if node.config.requires_user:
        reasons += node.login_delays
    if "reads" in request.query:
        reasons += node.claims.unreadable_reasons(has_started=api.runtime.disk.committer is not None)
    elif full_reason := api.runtime.disk.measure().full_reason:
        reasons.append(f"the database cannot accept writes, or accepts only small ones: {full_reason}")
    reasons += ["this node is leaving the cluster"] if node.is_leaving else []
    return not_ready(reasons).response() if reasons else LIVE


async def status(api: Api, request: HttpRequest) -> Annotated[HttpResponse, Status]:
    """Return the status of this node, in the format of `peernode status --json`."""
    return HttpResponse(encode_json(await call_for(api, request, "node.status", {})))


async def health(api: Api, request: HttpRequest) -> Annotated[HttpResponse, Health]:
    """Return the problems of this node and its cluster, in the format of `peernode health --json`."""
    return HttpResponse(encode_json(await call_for(api, request, "node.health", {})))


async def members(api: Api, request: HttpRequest) -> Annotated[HttpResponse, list[Member]]:
    """List all members, starting with this node, in the format of `peernode members --json`."""
    return HttpResponse(encode_json(await call_for(api, request, "members.list", {})))


async def roster(api: Api, request: HttpRequest) -> Annotated[HttpResponse, list[RosterMember]]:
    """List all members that are present or expected back, with how long each has been away."""
    return HttpResponse(encode_json(await call_for(api, request, "members.roster", {})))


async def targets(api: Api, request: HttpRequest) -> Annotated[HttpResponse, list[TargetGroup]]:
    """List the members that serve HTTP, for Prometheus service discovery (`http_sd_configs`). Dead members are
    included, so that Prometheus reports them as down. Other metered members are left out, unless `ask` names them."""
    asked = request.query.get("ask", b"").decode(errors="replace").split(",")
    all_members, groups = members_view(api), []
    hidden = {node_text(node) for node in api.node.members if not is_reachable_here(api, node)}
    for member in all_members:
        if member["network"] == Network.METERED and not (member["self"] or member["name"] in asked):
            continue
        is_hidden = member["id"] in hidden
        target = scrape_target(
            member["tags"].get(TAG, ""), member["address"], all_members[0]["address"], is_hidden=is_hidden
        )
        if target is not None and member["state"] != MemberState.LEFT.value:
            scheme = {"__scheme__": "https"} if member["tags"].get(SCHEME_TAG) == "https" else {}
            groups.append({"targets": [target], "labels": {"node": member["name"], **scheme}})
    return HttpResponse(encode_json(groups))


def scrape_target(tag: str, address: str, own_address: str, *, is_hidden: bool = False) -> str | None:
    """Return the `host:port` at which a member serves HTTP, given its `http` tag and its peer address.

    Return None if it does not serve HTTP, or does so only on the loopback address of another machine. The address
    of a member that `is_hidden` behind NAT is of no use, and may belong to another device in this network.
    """
    try:
        host, own_host = (split_address(named)[0] for named in (address, own_address))
        http_host, port = (host, int(tag[1:])) if tag.startswith(":") else split_address(tag, DEFAULT_PORT)
    except ValueError:
        return None
    if is_hidden and http_host == host:
        return None
    is_same_machine = (host == own_host and not is_hidden) or is_own_machine(host)
    return join_address(http_host, port) if is_same_machine or not is_own_machine(http_host) else None
