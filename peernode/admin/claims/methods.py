"""The methods `node.ok_to_stop` and `sync.wait`, and the choice between a member's and a leaf's `NodeClaims`."""

from typing import Annotated

import msgspec
import trio

from ...api.api import Api, FeatureState
from ...api.rpc_types import NoParams, Params, Responder
from ...api.session_tokens import encode_token
from ...api.subscriptions import NotificationSink
from ...features.blobs.service import blob_service
from ...features.sharding.sync_wait import wait_for_shards
from ...limits import SYNC_WAIT_MS_MAX
from ...responses import CaughtUp, MissingData, OkToStop
from .bridges import ask_bridges
from .interface import NodeClaims
from .member import MemberClaims
lazy from .leaf import LeafClaims

CLAIMS = FeatureState[NodeClaims](
    lambda api: MemberClaims(api) if api.node.uplink is None else LeafClaims(api, api.node.uplink)
)


class SyncWait(Params, frozen=True):
    """Parameters of `sync.wait`. `keyspaces` names the sharded keyspaces to include; by default, all are."""

    keyspaces: tuple[str, ...] | None = None
    timeout_ms: Annotated[int, msgspec.Meta(ge=0, le=SYNC_WAIT_MS_MAX)] = 1000


def ok_to_stop(api: Api, _: NoParams, respond: Responder[OkToStop], sink: NotificationSink) -> None:
    """Report whether everything stays available without this node, with all writes that were acknowledged so far."""

    async def judge() -> None:
        # The bridges come first, because their changes become writes of this node.
        reasons, warnings = await ask_bridges(api, stopper=sink)
        verdict = await CLAIMS.get(api).stop_verdict(api.node.own_reports())
        reasons, warnings = verdict.reasons + reasons, verdict.warnings + warnings
        if (
            not reasons
            and blob_service(api.runtime).is_in_use
            and (blobs := await blob_service(api.runtime).handoff.sole_copies())
        ):
            reasons.append(f"no reachable member has a copy of {blobs}")
        respond({"ok": not reasons, "reasons": reasons, "warnings": warnings})
        api.runtime.flush_clients()

    api.runtime.start_task(judge)


def wait(api: Api, params: SyncWait, respond: Responder[CaughtUp]) -> None:
    """Wait until reads through this node see all that the reachable members hold now, and report what they do not."""

    async def catch_up() -> None:
        deadline_s = trio.current_time() + params.timeout_ms / 1000
        stored = api.runtime.write_trace.stored_count
        claims = CLAIMS.get(api)
        caught_up = await claims.catch_up(deadline_s)
        missing: list[MissingData] = [
            {"state": "rolled_back" if incident.is_rollback else "lost", "reason": incident.line}
            for incident in api.runtime.losses.incidents
        ]
        if error := api.node.root_store.vanished_rows_error:
            missing.append({"state": "lost", "reason": error.message})
        missing += ({"state": "behind", "reason": reason} for reason in caught_up.reasons)
        heads, missing_shards = await wait_for_shards(api, params.keyspaces, caught_up.survey)
        missing += missing_shards
        response: CaughtUp = {
            "token": encode_token(api, heads),
            "unreachable": caught_up.unreachable,
            "missing": sorted(
                missing, key=lambda missing: (missing.get("keyspace", ""), missing.get("shard", 0))
            ),
            "has_progress": caught_up.is_behind and api.runtime.write_trace.stored_count > stored,
        }
        if uplink := claims.uplink_status():
            response["leaf_of"], response["is_answered"] = uplink["user"], caught_up.is_answered
        respond(response)
        api.runtime.flush_clients()

    if error := api.store.queries.filling_error:
        respond(error)
    else:
        api.runtime.start_task(catch_up)
